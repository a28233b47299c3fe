//! Extractors for the placeholder of the path.

use axum::extract::FromRequestParts;
use bytes::Bytes;
use http::request::Parts;

use crate::api::check_key;
use crate::api::http::error::ApiError;
use crate::api::http::json::invalid;
use crate::api::http::params::{decimal, lease_id};
use crate::api::http::state::HandlerState;

/// The decoded placeholder, without validation. It is empty if the route has none.
pub(crate) struct Placeholder(pub(crate) Bytes);

impl FromRequestParts<HandlerState> for Placeholder {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        Ok(Placeholder(state.target.argument.clone()))
    }
}

/// A valid key.
pub(crate) struct Key(pub(crate) Bytes);

impl FromRequestParts<HandlerState> for Key {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        check_key(&state.target.argument)?;
        Ok(Key(state.target.argument.clone()))
    }
}

/// The name of a user or role.
pub(crate) struct Name(pub(crate) String);

impl FromRequestParts<HandlerState> for Name {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let name = String::from_utf8(state.target.argument.to_vec()).map_err(|_| invalid("the name is not valid UTF-8"))?;
        Ok(Name(name))
    }
}

pub(crate) struct LeaseId(pub(crate) u64);

impl FromRequestParts<HandlerState> for LeaseId {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        match lease_id(&state.target.argument) {
            None | Some(0) => Err(invalid("a lease ID must be a decimal number other than 0")),
            Some(id) => Ok(LeaseId(id)),
        }
    }
}

pub(crate) struct MemberId(pub(crate) u64);

impl FromRequestParts<HandlerState> for MemberId {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        match decimal(&state.target.argument) {
            None | Some(0) => Err(invalid(
                "a member ID must be a positive decimal number; for keys that start with `members/`, use `/v1/kv/members/…`",
            )),
            Some(id) => Ok(MemberId(id)),
        }
    }
}

pub(crate) struct TokenId(pub(crate) u64);

impl FromRequestParts<HandlerState> for TokenId {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        match decimal(&state.target.argument) {
            None => Err(invalid("a token ID must be a decimal number: the digits after `mct_`")),
            Some(id) => Ok(TokenId(id)),
        }
    }
}
