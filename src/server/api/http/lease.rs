//! Leases: `/v1/leases`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use metcd_client::v1::{self, Deleted, Grant, Lease, LeaseList, Ttl, seconds};
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::error::{ApiError, Reply};
use super::extract::{Command, EmptyBody, FromQuery, Idempotency, LeaseId, NoQuery, Query, Reader, Requester, Unconditional};
use super::json::invalid;
use super::params::{Params, lease_id};
use super::respond;
use crate::api::{Api, LeaseGrant, LeaseInfo, Leases, MAX_TTL, read_duration_or_seconds};

/// Returns the requested ID, or 0 if the cluster assigns it.
fn requested_id(grant: &Grant) -> Result<u64, ApiError> {
    let id = match &grant.id {
        None => return Ok(0),
        Some(v1::LeaseId::Number(id)) => Some(*id),
        Some(v1::LeaseId::Text(text)) => lease_id(text.as_bytes()),
    };
    id.filter(|&id| id > 0)
        .ok_or_else(|| invalid("`id` must be a decimal number other than 0; omit it to let the cluster assign an ID"))
}

/// `POST /v1/leases`
pub(crate) async fn grant(State(api): State<Api>, caller: Requester, _: NoQuery, Command(grant, idempotency): Command<Grant>) -> Reply {
    let grant = LeaseGrant {
        id: requested_id(&grant)?,
        ttl_ms: ttl_ms(grant.ttl)?,
    };
    let granted = api.grant_lease(&caller.context(), grant, idempotency).await?;
    let lease = granted.result;
    let location = [(http::header::LOCATION, format!("/v1/leases/{}", lease.id))];
    let response = (StatusCode::CREATED, location, Json(Lease::new(lease.id, lease.ttl_ms)));
    Ok(respond::applied(&granted, response))
}

/// Converts a TTL to milliseconds. The valid range is 1 ms to [`MAX_TTL`].
pub(super) fn ttl_ms(ttl: Ttl) -> Result<u64, ApiError> {
    let ttl_seconds = match ttl {
        Ttl::Seconds(seconds) => seconds,
        Ttl::Duration(text) => read_duration_or_seconds(&text)
            .ok_or_else(|| invalid("`ttl` must be a number of seconds or a duration such as `30s`, `500ms` or `1h`"))?
            .as_secs_f64(),
    };
    let range = 0.001..=MAX_TTL.as_secs_f64();
    if !range.contains(&ttl_seconds) {
        return Err(invalid(format!("`ttl` must be 0.001 to {} seconds", MAX_TTL.as_secs())));
    }
    Ok((ttl_seconds * 1000.0).round() as u64)
}

/// `GET /v1/leases`
pub(crate) async fn list(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply {
    let Leases { revision, leases } = api.leases(&caller.context()).await?;
    let leases = leases.into_iter().map(Described).collect();
    let response = Json(LeaseList { revision, leases });
    Ok(respond::at_revision(response, revision))
}

/// A lease without its keys. Its text exists only while it is written, because a list can have millions.
struct Described(LeaseInfo);

impl Serialize for Described {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Fields {
            #[serde(flatten)]
            lease: Lease,
            /// The lease was created by `?ttl=` and is deleted with its key.
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            owned: bool,
        }
        let lease = Lease::new(self.0.id, self.0.ttl_ms);
        Fields {
            lease,
            owned: self.0.owned,
        }
        .serialize(serializer)
    }
}

#[derive(Serialize)]
struct WithKeys<'a> {
    #[serde(flatten)]
    lease: Described,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<Value>,
    keys: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys_base64: Vec<String>,
}

/// `GET /v1/leases/{id}`
pub(crate) async fn show(State(api): State<Api>, LeaseId(id): LeaseId, caller: Reader, _: NoQuery) -> Reply {
    let lease = api.lease(&caller.context(), id, true).await?;
    let mut described = WithKeys {
        lease: Described(lease.info),
        remaining: lease.remaining_ms.map(|remaining_ms| seconds(remaining_ms).into()),
        keys: Vec::new(),
        keys_base64: Vec::new(),
    };
    for key in &lease.keys {
        match std::str::from_utf8(key) {
            Ok(text) => described.keys.push(text),
            Err(_) => described.keys_base64.push(STANDARD.encode(key)),
        }
    }
    Ok(respond::at_revision(Json(described), lease.revision))
}

pub(crate) struct KeepAliveOptions {
    remaining: Option<Duration>,
}

impl FromQuery for KeepAliveOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(KeepAliveOptions {
            remaining: params.duration("remaining", false, MAX_TTL)?,
        })
    }
}

/// `POST /v1/leases/{id}/keepalive`
pub(crate) async fn keep_alive(
    State(api): State<Api>,
    LeaseId(id): LeaseId,
    caller: Requester,
    Query(options): Query<KeepAliveOptions>,
    _: EmptyBody,
) -> Reply<Json<Lease>> {
    let left_ms = options.remaining.map(|left| left.as_millis() as u64);
    let ttl_ms = api.keep_lease_alive(&caller.context(), id, left_ms).await?;
    Ok(Json(Lease::new(id, ttl_ms)))
}

/// `DELETE /v1/leases/{id}`
pub(crate) async fn revoke(
    State(api): State<Api>,
    LeaseId(id): LeaseId,
    caller: Requester,
    _: NoQuery,
    _: Unconditional,
    idempotency: Idempotency,
) -> Reply {
    let applied = api.revoke_lease(&caller.context(), id, idempotency.key()).await?;
    let body = Deleted {
        revision: applied.revision,
        deleted: applied.result,
    };
    Ok(respond::applied(&applied, Json(body)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::http::json::parse;

    #[test]
    fn a_ttl_is_in_seconds_or_a_duration_and_bounded() {
        let ms = |ttl: &str| parse::<Grant>(format!(r#"{{"ttl":{ttl}}}"#).as_bytes()).and_then(|grant| ttl_ms(grant.ttl));
        for (ttl, expected) in [
            ("30", 30_000),
            ("0.25", 250),
            (r#""30""#, 30_000),
            (r#""1m30s""#, 90_000),
            (r#""1001ms""#, 1001),
        ] {
            assert_eq!(ms(ttl).unwrap(), expected, "{ttl}");
        }
        for bad in [r#""0s""#, r#""-1s""#, r#""""#, r#""soon""#, r#""200000d""#, "true", "null", "[]"] {
            assert!(ms(bad).unwrap_err().problem.detail().contains("ttl"), "{bad}");
        }
        for bad in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e10] {
            assert!(ttl_ms(Ttl::Seconds(bad)).is_err(), "{bad}");
        }
        assert!(parse::<Grant>(br#"{"ttl":30,"tll":1}"#).is_err());
    }

    #[test]
    fn an_id_is_decimal_and_optional() {
        let id = |body: &str| parse::<Grant>(body.as_bytes()).and_then(|grant| requested_id(&grant));
        assert_eq!(id(r#"{"ttl":30}"#).unwrap(), 0);
        assert_eq!(id(r#"{"ttl":30,"id":"18446744073709551615"}"#).unwrap(), u64::MAX);
        assert_eq!(id(r#"{"ttl":30,"id":"-1"}"#).unwrap(), u64::MAX);
        assert_eq!(id(r#"{"ttl":30,"id":7}"#).unwrap(), 7);
        for bad in [
            "0",
            "-1",
            "1.5",
            "\"0\"",
            "\"\"",
            "\"a\"",
            "\"-0\"",
            "\"-9223372036854775809\"",
            "\"18446744073709551616\"",
        ] {
            assert!(id(&format!(r#"{{"ttl":30,"id":{bad}}}"#)).is_err(), "{bad}");
        }
    }
}
