//! Leases: `/v1/leases`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use serde_json::{Value, json};

use super::call::{HttpCall, Reply};
use super::error::ApiError;
use super::json::invalid;
use super::params::decimal;
use super::respond;
use crate::api::{LeaseGrant, LeaseInfo, Leases, MAX_TTL};
use crate::config::units::read_duration_or_seconds;
use crate::v1::{Deleted, Grant, Lease, LeaseId, LeaseList, Ttl, seconds};

/// Returns the requested ID, or 0 if the cluster assigns it.
fn requested_id(grant: &Grant) -> Result<u64, ApiError> {
    let id = match &grant.id {
        None => return Ok(0),
        Some(LeaseId::Number(id)) => Some(*id),
        Some(LeaseId::Text(text)) => decimal(text.as_bytes()),
    };
    id.filter(|&id| id > 0)
        .ok_or_else(|| invalid("`id` must be a positive decimal number; omit it to let the cluster assign an ID"))
}

/// `POST /v1/leases`
pub(super) async fn grant(call: &mut HttpCall<'_>) -> Reply {
    let (context, grant, idempotency) = call.read_command::<Grant>().await?;
    let (id, ttl_ms) = (requested_id(&grant)?, ttl_ms(grant.ttl)?);
    let granted = call.app.api.grant_lease(&context, LeaseGrant { ttl_ms, id }, idempotency).await?;
    let lease = granted.result;
    let mut response = respond::json(StatusCode::CREATED, &Lease::new(lease.id, lease.ttl_ms));
    if let Ok(location) = http::HeaderValue::try_from(format!("/v1/leases/{}", lease.id)) {
        response.headers_mut().insert(http::header::LOCATION, location);
    }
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
pub(super) async fn list(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    let Leases { revision, leases } = call.app.api.leases(&context).await?;
    let leases = leases.iter().map(describe).collect();
    let response = respond::ok(&LeaseList { revision, leases });
    Ok(respond::at_revision(response, revision))
}

fn describe(lease: &LeaseInfo) -> Value {
    let mut described = json!(Lease::new(lease.id, lease.ttl_ms));
    if lease.owned {
        // The lease was created by `?ttl=` and is deleted with its key.
        described["owned"] = true.into();
    }
    described
}

/// `GET /v1/leases/{id}`
pub(super) async fn show(call: &mut HttpCall<'_>) -> Reply {
    let id = lease_id(call)?;
    let context = call.finish_read_params()?;
    let lease = call.app.api.lease(&context, id, true).await?;
    let mut described = describe(&lease.info);
    if let Some(remaining_ms) = lease.remaining_ms {
        described["remaining"] = seconds(remaining_ms).into();
    }
    let (mut texts, mut others) = (Vec::new(), Vec::new());
    for key in &lease.keys {
        match std::str::from_utf8(key) {
            Ok(text) => texts.push(Value::from(text)),
            Err(_) => others.push(Value::from(STANDARD.encode(key))),
        }
    }
    described["keys"] = texts.into();
    if !others.is_empty() {
        described["keys_base64"] = others.into();
    }
    Ok(respond::at_revision(respond::ok(&described), lease.revision))
}

/// `POST /v1/leases/{id}/keepalive`
pub(super) async fn keep_alive(call: &mut HttpCall<'_>) -> Reply {
    let id = lease_id(call)?;
    let context = call.context()?;
    let left = call.params.duration("remaining", false, MAX_TTL)?;
    call.params.finish()?;
    call.read_nothing(context.deadline).await?;
    let left_ms = left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
    let ttl_ms = call.app.api.keep_lease_alive(&context, id, left_ms).await?;
    Ok(respond::ok(&Lease::new(id, ttl_ms)))
}

/// `DELETE /v1/leases/{id}`
pub(super) async fn revoke(call: &mut HttpCall<'_>) -> Reply {
    let id = lease_id(call)?;
    let context = call.finish_params()?;
    call.reject_conditions()?;
    let idempotency = call.idempotency(None, b"")?;
    let applied = call.app.api.revoke_lease(&context, id, idempotency).await?;
    let body = Deleted {
        revision: applied.revision,
        deleted: applied.result,
    };
    Ok(respond::applied(&applied, respond::ok(&body)))
}

fn lease_id(call: &HttpCall<'_>) -> Result<u64, ApiError> {
    decimal(&call.argument)
        .filter(|&id| id > 0)
        .ok_or_else(|| invalid("a lease ID must be a positive decimal number"))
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
        assert_eq!(id(r#"{"ttl":30,"id":7}"#).unwrap(), 7);
        for bad in ["0", "-1", "1.5", "\"0\"", "\"\"", "\"a\"", "\"-1\"", "\"18446744073709551616\""] {
            assert!(id(&format!(r#"{{"ttl":30,"id":{bad}}}"#)).is_err(), "{bad}");
        }
    }
}
