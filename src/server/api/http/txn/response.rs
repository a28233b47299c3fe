//! Encodes the result of a transaction as JSON.

use super::super::json;
use crate::api::{Txn, TxnOp, TxnOpBody, TxnResponse, TxnResult};

/// The output options of each operation, which the results do not contain.
pub(super) struct Shape {
    then: Vec<Wanted>,
    or_else: Vec<Wanted>,
}

enum Wanted {
    /// If set, `prev` is included even if the key did not exist.
    Prev(bool),
    KeysOnly(bool),
    Txn(Shape),
}

impl Shape {
    pub(super) fn of(txn: &Txn) -> Shape {
        let each = |ops: &[TxnOp]| ops.iter().filter_map(|op| op.body.as_ref()).map(Wanted::of).collect();
        Shape {
            then: each(&txn.then),
            or_else: each(&txn.or_else),
        }
    }
}

impl Wanted {
    fn of(body: &TxnOpBody) -> Wanted {
        match body {
            TxnOpBody::Put(put) => Wanted::Prev(put.want_prev),
            TxnOpBody::Delete(delete) => Wanted::Prev(delete.want_prev),
            TxnOpBody::Get(get) => Wanted::KeysOnly(get.keys_only),
            TxnOpBody::Txn(txn) => Wanted::Txn(Shape::of(txn)),
        }
    }

    fn is_set(&self) -> bool {
        matches!(self, Wanted::Prev(true) | Wanted::KeysOnly(true))
    }
}

pub(super) fn encode(revision: u64, result: &TxnResult, shape: &Shape) -> Vec<u8> {
    let mut body = Vec::with_capacity(256);
    json::write_number(&mut body, "{\"revision\":", revision);
    body.push(b',');
    write_result(&mut body, result.succeeded, &result.responses, shape);
    body.push(b'}');
    body
}

fn write_result(body: &mut Vec<u8>, succeeded: bool, responses: &[TxnResponse], shape: &Shape) {
    write_flag(body, "\"succeeded\":", succeeded);
    let wanted = if succeeded { &shape.then } else { &shape.or_else };
    json::write_list(body, ",\"responses\":", responses.iter().zip(wanted), |body, (response, wanted)| {
        write_response(body, response, wanted);
    });
}

fn write_response(body: &mut Vec<u8>, response: &TxnResponse, wanted: &Wanted) {
    match response {
        TxnResponse::Put { created, prev } => {
            write_flag(body, "{\"put\":{\"created\":", *created);
            match prev {
                Some(prev) => {
                    body.extend_from_slice(b",\"prev\":");
                    json::write_kv(body, prev, true);
                }
                None if wanted.is_set() => body.extend_from_slice(b",\"prev\":null"),
                None => {}
            }
        }
        TxnResponse::Get { kvs, count, more } => {
            json::write_kvs(body, "{\"get\":{\"kvs\":", kvs, !wanted.is_set());
            json::write_number(body, ",\"count\":", *count);
            write_flag(body, ",\"more\":", *more);
        }
        TxnResponse::Delete { deleted, prev } => {
            json::write_number(body, "{\"delete\":{\"deleted\":", *deleted);
            if wanted.is_set() {
                json::write_kvs(body, ",\"prev\":", prev, true);
            }
        }
        TxnResponse::Txn { succeeded, responses } => {
            body.extend_from_slice(b"{\"txn\":{");
            if let Wanted::Txn(shape) = wanted {
                write_result(body, *succeeded, responses, shape);
            }
        }
    }
    body.extend_from_slice(b"}}");
}

fn write_flag(body: &mut Vec<u8>, name: &str, flag: bool) {
    body.extend_from_slice(name.as_bytes());
    body.extend_from_slice(if flag { b"true" } else { b"false" });
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::KeyValue;

    #[test]
    fn one_response_per_operation() {
        let kv = KeyValue {
            key: "a".into(),
            value: "x".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: 0,
        };
        let get = TxnResponse::Get {
            kvs: vec![kv.clone()],
            count: 1,
            more: false,
        };
        let put = |prev| TxnResponse::Put { created: true, prev };
        let delete = |prev| TxnResponse::Delete { deleted: 1, prev };
        let inner = TxnResponse::Txn {
            succeeded: false,
            responses: vec![get.clone()],
        };
        let result = TxnResult {
            succeeded: true,
            responses: vec![put(None), put(None), get, delete(Vec::new()), delete(vec![kv]), inner],
        };
        let shape = Shape {
            then: vec![
                Wanted::Prev(false),
                Wanted::Prev(true),
                Wanted::KeysOnly(true),
                Wanted::Prev(false),
                Wanted::Prev(true),
                Wanted::Txn(Shape {
                    then: Vec::new(),
                    or_else: vec![Wanted::KeysOnly(true)],
                }),
            ],
            or_else: Vec::new(),
        };
        let body: Value = serde_json::from_slice(&encode(9, &result, &shape)).unwrap();
        let bare = json!({"key": "a", "create_revision": 2, "mod_revision": 3, "version": 2});
        let whole = json!({"key": "a", "value": "x", "create_revision": 2, "mod_revision": 3, "version": 2});
        let got = json!({"get": {"kvs": [bare], "count": 1, "more": false}});
        assert_eq!(
            body,
            json!({"revision": 9, "succeeded": true, "responses": [
                {"put": {"created": true}},
                {"put": {"created": true, "prev": null}},
                got,
                {"delete": {"deleted": 1}},
                {"delete": {"deleted": 1, "prev": [whole]}},
                {"txn": {"succeeded": false, "responses": [got]}},
            ]})
        );
    }
}
