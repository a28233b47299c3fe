//! Extractors for the caller and the query parameters.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;

use crate::api::http::error::ApiError;
use crate::api::http::json::invalid;
use crate::api::http::params::Params;
use crate::api::http::state::{HandlerState, RequestState};
use crate::api::{Caller, Consistency, Context};

/// The caller, with the deadline from `?timeout=`.
pub(crate) struct Requester(Arc<RequestState>);

impl Requester {
    /// Returns the first argument of an operation.
    pub(crate) fn context(&self) -> Context<'_> {
        self.0.context()
    }

    pub(crate) fn identity(&self) -> &Caller {
        &self.0.caller
    }
}

impl FromRequestParts<HandlerState> for Requester {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        // The deadline already includes a valid timeout.
        state.params.lock().timeout(state.app.config.limits.max_timeout)?;
        Ok(Requester(state.clone()))
    }
}

/// Like [`Requester`], with `?consistency=` and `?min_revision=`.
pub(crate) struct Reader {
    state: Arc<RequestState>,
    consistency: Consistency,
}

impl Reader {
    /// Returns the first argument of an operation.
    pub(crate) fn context(&self) -> Context<'_> {
        Context {
            consistency: self.consistency,
            ..self.state.context()
        }
    }
}

impl FromRequestParts<HandlerState> for Reader {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let mut params = state.params.lock();
        params.timeout(state.app.config.limits.max_timeout)?;
        let serializable = match params.bytes("consistency").as_deref() {
            None | Some(b"linearizable") => false,
            Some(b"serializable") => true,
            Some(_) => return Err(invalid("`consistency` must be `linearizable` or `serializable`")),
        };
        let min_revision = params.number("min_revision")?.unwrap_or(0);
        Ok(Reader {
            state: state.clone(),
            consistency: Consistency {
                serializable,
                min_revision,
            },
        })
    }
}

/// The query parameters of a route.
pub(crate) trait FromQuery: Sized {
    /// Reads each parameter. A check for a missing parameter or for a combination follows a call of [`Params::finish`], so that a typo is
    /// reported as a typo.
    fn from_query(params: &mut Params) -> Result<Self, ApiError>;
}

/// The parameters of a route. Rejects all others.
pub(crate) struct Query<T>(pub(crate) T);

impl<T: FromQuery> FromRequestParts<HandlerState> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        let mut params = state.params.lock();
        let query = T::from_query(&mut params)?;
        params.finish()?;
        Ok(Query(query))
    }
}

/// Like [`Query`], for a route without parameters of its own.
pub(crate) struct NoQuery;

impl FromRequestParts<HandlerState> for NoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, HandlerState(state): &HandlerState) -> Result<Self, ApiError> {
        state.params.lock().finish()?;
        Ok(NoQuery)
    }
}
