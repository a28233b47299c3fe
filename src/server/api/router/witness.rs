//! The routes of a witness. It has no keys and no users, so it serves only its status, metrics and probes.

use crate::api::http::error::ApiError;
use crate::api::http::route::Route;
use crate::api::{RequestError, Unavailable};

/// Rejects all other routes with 503, after which clients retry on another member.
pub(super) fn check(route: Route) -> Result<(), ApiError> {
    use Route::{Health, Livez, LivezCheck, Metrics, Readyz, ReadyzCheck, Status, Version};
    if matches!(
        route,
        Health | Livez | LivezCheck | Metrics | Readyz | ReadyzCheck | Status | Version
    ) {
        return Ok(());
    }
    Err(RequestError::Unavailable(Unavailable::of_witness()).into())
}
