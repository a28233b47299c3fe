//! `POST /v1/txn`: evaluates comparisons and runs one of two branches atomically.

mod lists;
mod response;

use std::sync::Arc;

use axum::extract::State;
use http::StatusCode;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer};

pub(super) use self::lists::parse;
use self::response::Shape;
use super::error::{ApiError, Reply};
use super::extract::{FromQuery, Idempotency, Query, RawBody, Requester, Unconditional};
use super::json::{bytes_of, invalid, optional_bytes};
use super::list::{DEFAULT_LIMIT, MAX_LIMIT};
use super::lock;
use super::params::{Params, lease_id};
use super::respond;
use super::span;
use super::state::App;
use crate::api::{self, Compare, CompareOp, CompareTarget, DeleteRange, Fence, KeySpan, LockError, Put, SortBy, TxnGet};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareJson {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    target: CompareTarget,
    op: CompareOp,
    value: Option<ScalarJson>,
    value_base64: Option<String>,
}

/// Revisions are numbers, values are strings, and lease IDs can be either.
enum ScalarJson {
    Number(u64),
    Text(String),
}

/// An untagged enum would first copy a value of another type, however large it is.
impl<'de> Deserialize<'de> for ScalarJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ScalarJson, D::Error> {
        struct Scalar;
        impl Visitor<'_> for Scalar {
            type Value = ScalarJson;
            fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str("a string or a non-negative number")
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<ScalarJson, E> {
                Ok(ScalarJson::Number(number))
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<ScalarJson, E> {
                Ok(ScalarJson::Text(text.to_owned()))
            }
        }
        deserializer.deserialize_any(Scalar)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutJson {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    lease: Option<ScalarJson>,
    prev: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetJson {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    limit: Option<u64>,
    order: Option<OrderJson>,
    sort_by: Option<SortBy>,
    revision: Option<u64>,
    keys_only: Option<bool>,
    count_only: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteJson {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    prev: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OrderJson {
    Asc,
    Desc,
}

pub(crate) struct TxnOptions {
    fence: Option<Fence>,
}

impl FromQuery for TxnOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(TxnOptions {
            fence: lock::fence(params)?,
        })
    }
}

/// `POST /v1/txn`
pub(crate) async fn txn(
    State(app): State<Arc<App>>,
    caller: Requester,
    Query(TxnOptions { fence }): Query<TxnOptions>,
    _: Unconditional,
    idempotency: Idempotency,
    RawBody(body): RawBody,
) -> Reply {
    let (api, mut context) = (&app.api, caller.context());
    let mut turn = api.txn_turn(&mut context, count_objects(&body)).await?;
    let txn = parse(&body, app.config.limits.max_txn_ops)?;
    // The response then reports that the key was ignored.
    let idempotency = if api::only_reads(&txn) {
        None
    } else {
        idempotency.key_for(None, &body)
    };
    api::changes_each_key_once(&txn)?;
    let shape = Shape::of(&txn);
    turn.begin(api, &txn)?;
    let applied = match &fence {
        None => api.txn(&context, txn, idempotency).await.map_err(LockError::Failed),
        Some(fence) => Box::pin(api.fenced_txn(&context, fence, txn, idempotency)).await,
    };
    turn.end(match &applied {
        Err(LockError::Failed(failed)) => Some(&failed.rejection),
        Ok(_) | Err(_) => None,
    });
    let applied = applied?;
    let body = response::encode(applied.revision, &applied.result, &shape);
    Ok(respond::applied(&applied, respond::with_body(StatusCode::OK, respond::JSON, body)))
}

/// Returns an upper bound of the objects in JSON. A brace before a backslash belongs to a value that is JSON itself.
fn count_objects(json: &[u8]) -> usize {
    memchr::memchr_iter(b'{', json)
        .filter(|at| json.get(at + 1) != Some(&b'\\'))
        .count()
}

fn key_of(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    let key = bytes_of("key", text, base64)?;
    api::check_key(&key)?;
    Ok(key)
}

fn compare(compare: CompareJson) -> Result<Compare, ApiError> {
    let prefix = optional_bytes("prefix", compare.prefix, compare.prefix_base64)?;
    let start = optional_bytes("start", compare.start, compare.start_base64)?;
    let end = optional_bytes("end", compare.end, compare.end_base64)?;
    let (key, span) = match span::from_bounds(prefix, start, end)? {
        None => (key_of(compare.key, compare.key_base64)?, None),
        Some(_) if compare.key.is_some() || compare.key_base64.is_some() => return Err(key_and_range()),
        Some(span) => (Vec::new(), Some(span)),
    };
    let (target, lease) = (compare.target, compare.target == CompareTarget::Lease);
    let (number, value) = match (target, compare.value, compare.value_base64) {
        (CompareTarget::Value, Some(ScalarJson::Text(text)), None) => (0, text.into_bytes()),
        (CompareTarget::Value, None, base64 @ Some(_)) => (0, bytes_of("value", None, base64)?),
        (CompareTarget::Value, _, _) => {
            return Err(invalid("exactly one of `value` (a string) and `value_base64` is required"));
        }
        (_, Some(scalar), None) => (number_of("value", &scalar, lease)?, Vec::new()),
        _ => return Err(invalid("`value` must be a number")),
    };
    Ok(Compare {
        key: key.into(),
        target: target as i32,
        op: compare.op as i32,
        number,
        value: value.into(),
        span,
        is_negative: false,
    })
}

/// Returns a number. A lease ID can also be a string, as in responses.
fn number_of(name: &str, scalar: &ScalarJson, lease: bool) -> Result<u64, ApiError> {
    match scalar {
        ScalarJson::Number(number) => Ok(*number),
        ScalarJson::Text(text) if lease => lease_id(text.as_bytes()).ok_or_else(|| invalid(format!("`{name}` must be a decimal lease ID"))),
        ScalarJson::Text(_) => Err(invalid(format!("`{name}` must be a number"))),
    }
}

fn put(put: PutJson) -> Result<Put, ApiError> {
    let value = bytes_of("value", put.value, put.value_base64)?;
    let lease = match put.lease {
        None => 0,
        Some(lease) => match number_of("lease", &lease, true)? {
            0 => return Err(invalid("`lease` must be a lease ID; omit it for a key without a lease")),
            id => id,
        },
    };
    let key = key_of(put.key, put.key_base64)?.into();
    Ok(Put {
        key,
        value: value.into(),
        lease,
        want_prev: put.prev.unwrap_or_default(),
        ..Put::default()
    })
}

fn get(get: GetJson) -> Result<TxnGet, ApiError> {
    if get.limit.is_some_and(|limit| !(1..=MAX_LIMIT).contains(&limit)) {
        return Err(invalid(format!("`limit` must be 1 to {MAX_LIMIT}")));
    }
    let prefix = optional_bytes("prefix", get.prefix, get.prefix_base64)?;
    let start = optional_bytes("start", get.start, get.start_base64)?;
    let end = optional_bytes("end", get.end, get.end_base64)?;
    let key = optional_bytes("key", get.key, get.key_base64)?;
    let (span, single) = key_or_range(key, span::from_bounds(prefix, start, end)?)?;
    Ok(TxnGet {
        span,
        limit: get.limit.unwrap_or(DEFAULT_LIMIT),
        descending: get.order == Some(OrderJson::Desc),
        keys_only: get.keys_only.unwrap_or_default(),
        count_only: get.count_only.unwrap_or_default(),
        single,
        sort_by: get.sort_by.unwrap_or(SortBy::Key) as i32,
        revision: get.revision,
        ..TxnGet::default()
    })
}

fn delete(delete: DeleteJson) -> Result<DeleteRange, ApiError> {
    let prefix = optional_bytes("prefix", delete.prefix, delete.prefix_base64)?;
    let start = optional_bytes("start", delete.start, delete.start_base64)?;
    let end = optional_bytes("end", delete.end, delete.end_base64)?;
    span::reject_bare_start(start.as_deref(), end.as_deref())?;
    let key = optional_bytes("key", delete.key, delete.key_base64)?;
    let (span, _single) = key_or_range(key, span::from_bounds(prefix, start, end)?)?;
    Ok(DeleteRange {
        span,
        want_prev: delete.prev.unwrap_or_default(),
        ..DeleteRange::default()
    })
}

/// Returns the key range and whether it is a single key.
fn key_or_range(key: Option<Vec<u8>>, range: Option<KeySpan>) -> Result<(KeySpan, bool), ApiError> {
    match (key, range) {
        (Some(key), None) => {
            api::check_key(&key)?;
            Ok((KeySpan::single(&key), true))
        }
        (None, Some(span)) => Ok((span, false)),
        (Some(_), Some(_)) => Err(key_and_range()),
        (None, None) => Err(invalid("`key`, `prefix`, `start` or `end` is required")),
    }
}

fn key_and_range() -> ApiError {
    invalid("`key` and a range exclude each other")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::{Txn, TxnOpBody};

    fn parse(body: &Value) -> Result<Txn, String> {
        super::parse(body.to_string().as_bytes(), 128).map_err(|error| error.problem.detail())
    }

    fn refused(body: Value, named: &str) {
        let detail = parse(&body).expect_err(&body.to_string());
        assert!(detail.contains(named), "{body}: {detail}");
    }

    #[test]
    fn a_typical_transaction_parses() {
        let txn = parse(&json!({
            "compare": [{"key": "a", "target": "mod_revision", "op": "=", "value": 3},
                        {"key_base64": "/w==", "target": "value", "op": "!=", "value_base64": "AA=="},
                        {"key": "l", "target": "lease", "op": ">", "value": "17"}],
            "then": [{"put": {"key": "a", "value": "x", "lease": "17"}}, {"get": {"prefix": "a/"}}, {"delete": {"prefix": "b/"}}],
            "else": [{"get": {"key": "a"}}],
        }))
        .unwrap();
        assert_eq!((txn.compare[0].number, txn.compare[2].number), (3, 17));
        assert_eq!((&txn.compare[1].key[..], &txn.compare[1].value[..]), (&b"\xff"[..], &b"\0"[..]));
        assert!(matches!(&txn.then[0].body, Some(TxnOpBody::Put(put)) if put.lease == 17));
        assert!(matches!(&txn.or_else[0].body, Some(TxnOpBody::Get(get)) if get.single && get.span == KeySpan::single(b"a")));
        parse(&json!({})).unwrap();
    }

    #[test]
    fn range_comparisons_historical_reads_and_nested_transactions_parse() {
        let txn = parse(&json!({
            "compare": [{"prefix": "a/", "target": "create_revision", "op": "=", "value": 0}],
            "then": [{"put": {"key": "a/1", "value": "", "prev": true}}, {"delete": {"key": "b", "prev": true}}],
            "else": [{"txn": {"then": [{"get": {"prefix": "a/", "sort_by": "create_revision", "limit": 1, "revision": 7}}]}}],
        }))
        .unwrap();
        assert_eq!(txn.compare[0].span, Some(KeySpan::prefix(b"a/")));
        assert!(matches!(&txn.then[0].body, Some(TxnOpBody::Put(put)) if put.want_prev));
        assert!(matches!(&txn.then[1].body, Some(TxnOpBody::Delete(delete)) if delete.want_prev));
        let Some(TxnOpBody::Txn(inner)) = &txn.or_else[0].body else {
            panic!("{txn:?}")
        };
        let Some(TxnOpBody::Get(get)) = &inner.then[0].body else {
            panic!("{inner:?}")
        };
        assert_eq!((get.sort_by(), get.revision, get.limit), (SortBy::CreateRevision, Some(7), 1));
    }

    #[test]
    fn null_means_absent() {
        let with_nulls = json!({"compare": null, "else": null, "then": [
            {"put": {"key": "a", "value": "", "lease": null, "prev": null}, "get": null, "delete": null, "txn": null},
            {"get": {"key": "a", "prefix": null, "limit": null, "order": null, "keys_only": null, "count_only": null}},
            {"delete": {"key": "b", "end": null, "prev": null}},
            {"txn": {"compare": null, "then": null}},
        ]});
        let without = json!({"then": [{"put": {"key": "a", "value": ""}}, {"get": {"key": "a"}}, {"delete": {"key": "b"}}, {"txn": {}}]});
        assert_eq!(parse(&with_nulls).unwrap(), parse(&without).unwrap());
    }

    #[test]
    fn errors_name_the_invalid_field() {
        refused(json!({"thn": []}), "thn");
        refused(json!({"then": 7}), "`then`: invalid type: integer `7`, expected an array");
        refused(json!({"then": [[]]}), "`then[0]`: an array, expected an object");
        refused(json!({"then": [{"txn": null}]}), "then[0]: exactly one");
        for twice in [r#"{"else":[],"else":[]}"#, r#"{"then":[{"txn":null,"txn":{}}]}"#] {
            let detail = super::parse(twice.as_bytes(), 128).unwrap_err().problem.detail();
            assert!(detail.contains("duplicate field"), "{detail}");
        }
        refused(json!({"then": [{"put": {"key": "a", "value": "", "ttl": 3}}]}), "ttl");
        refused(json!({"then": [{"put": {"key": "a"}}]}), "then[0]: put: ");
        refused(json!({"then": [{"put": {"key": "", "value": ""}}]}), "then[0]: put: ");
        refused(
            json!({"then": [{"put": {"key": "a", "value": ""}, "get": {"key": "a"}}]}),
            "then[0]",
        );
        refused(json!({"then": [{"move": {}}]}), "move");
        refused(
            json!({"then": [{"txn": {"else": [{"put": {"key": ""}}]}}]}),
            "then[0]: txn: else[0]: put: ",
        );
        refused(
            json!({"compare": [{"key": "a", "prefix": "a", "target": "version", "op": "=", "value": 3}]}),
            "exclude",
        );
        refused(json!({"then": [{"get": {"prefix": "a", "limit": 0}}]}), "limit");
        refused(json!({"else": [{"delete": {}}]}), "else[0]: delete: ");
        refused(json!({"else": [{"get": {"key": "a", "prefix": "b"}}]}), "exclude");
        refused(
            json!({"compare": [{"key": "a", "target": "version", "op": "=", "value": "3"}]}),
            "compare[0]",
        );
        refused(
            json!({"compare": [{"key": "a", "target": "value", "op": "=", "value": 3}]}),
            "compare[0]",
        );
        refused(
            json!({"compare": [{"key": "a", "target": "version", "op": "==", "value": 3}]}),
            "==",
        );
        refused(
            json!({"compare": [{"key": "a", "target": "version", "op": "=", "value": -1}]}),
            "number",
        );
    }
}
