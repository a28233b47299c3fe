//! The JSON bodies and the URL encoding of the HTTP API, shared by the server and the client.
//!
//! Invariants:
//! - Fields are serialized in the order of their declaration, which is the order in `openapi.json`.
//! - Requests reject unknown fields. Responses accept them, so that a client works with a newer server.
//! - The types that the crate root exports are the released API. A new field would break struct literals and patterns in applications.
//!
//! The server writes keys, values and events directly into a buffer for speed (`api/http/json.rs`). The server also has its own types for
//! transactions, permissions and the status.

mod auth;
mod kv;
mod lease;
mod member;
pub mod percent;
pub mod usage;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serializer;
use serde_json::{Number, Value};

pub use self::auth::{Access, AuthStatus, CreatedToken, EnableAuth, Login, RoleUpdate, Roles, TokenRequest, Tokens, UserUpdate, Users};
pub use self::auth::{NewToken, Role, Token, User};
pub use self::kv::Compact;
pub use self::kv::{Changes, Deleted, Event, EventKind, KeyValue, Page, PastChange};
pub use self::lease::{Grant, LeaseId, LeaseList, Ttl};
pub use self::lease::{Lease, LeaseDetail};
pub use self::member::{AddMember, AddedMember, ListedMember, MemberList, MemberRole, ReplaceMember, Transfer, UpdateMember};
pub use self::member::{Leader, Member, Members, NewMember};

/// Sets the field `name` of an object if the bytes are UTF-8. Otherwise sets `name_base64`.
#[inline]
pub fn set_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
    }
}

/// Returns whether the part of a key after `NAME/` identifies an entry of a lock. Older releases of `metcd lock` write the lease ID in decimal, and
/// etcd's Go client writes a sign.
#[inline]
pub fn is_entry_id(id: &[u8]) -> bool {
    let digits = id.strip_prefix(b"-").unwrap_or(id);
    (1..=20).contains(&digits.len()) && digits.iter().all(u8::is_ascii_hexdigit)
}

/// Converts milliseconds to seconds, as an integer if possible.
#[inline]
pub fn seconds(ms: u64) -> Number {
    if ms.is_multiple_of(1000) {
        return (ms / 1000).into();
    }
    Number::from_f64(ms as f64 / 1000.0).unwrap_or_else(|| (ms / 1000).into())
}

/// Serializes integral values without a fraction: `30`, not `30.0`.
fn number<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    // An f64 represents integers exactly up to 2^53, which exceeds any TTL.
    if number.fract() == 0.0 && number.abs() < 9e15 {
        serializer.serialize_i64(*number as i64)
    } else {
        serializer.serialize_f64(*number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_integers_if_possible() {
        assert_eq!(seconds(30_000).to_string(), "30");
        assert_eq!(seconds(1_500).to_string(), "1.5");
    }

    #[test]
    fn a_lease_has_the_same_ttl_as_other_responses() {
        for ms in [1, 250, 1001, 30_000, 9_000_000_000_000] {
            let lease = serde_json::to_string(&Lease::new(7, ms)).unwrap();
            assert_eq!(lease, format!(r#"{{"id":"7","ttl":{}}}"#, seconds(ms)));
        }
    }
}
