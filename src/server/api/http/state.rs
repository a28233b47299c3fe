//! The state of the handlers: [`App`] for all requests, and [`RequestState`] for one.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRef;
use metcd_setup::config::Config;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::body::Measurements;
use super::params::Params;
use super::route::Target;
use crate::api::{Api, Caller, Consistency, Context};
use crate::telemetry::LogHandle;

/// The state shared by all requests.
pub(crate) struct App {
    pub(crate) api: Api,
    pub(crate) config: Arc<Config>,
    /// Without a handle, `/debug/log` returns 404.
    pub(crate) log: Option<Arc<LogHandle>>,
}

/// The results of routing and authentication. A handler gets them only through extractors.
///
/// axum's `Router` passes such results in the extensions of the request, which cost a hash map per request.
pub(crate) struct RequestState {
    pub(crate) app: Arc<App>,
    pub(crate) target: Target,
    /// Each extractor marks the parameters that it has read.
    pub(crate) params: Mutex<Params>,
    pub(crate) caller: Caller,
    pub(crate) address: Option<IpAddr>,
    pub(crate) deadline: Instant,
    pub(crate) measurements: Arc<Measurements>,
}

impl RequestState {
    /// Returns the context of a linearizable operation.
    pub(super) fn context(&self) -> Context<'_> {
        Context {
            caller: self.caller.clone(),
            address: self.address,
            deadline: self.deadline,
            consistency: Consistency::default(),
            stages: &self.measurements.stages,
        }
    }
}

/// The state type of all handlers. They extract `State<Api>`, or `State<Arc<App>>` for the configuration.
#[derive(Clone)]
pub(crate) struct HandlerState(pub(crate) Arc<RequestState>);

impl FromRef<HandlerState> for Api {
    fn from_ref(HandlerState(state): &HandlerState) -> Api {
        state.app.api.clone()
    }
}

impl FromRef<HandlerState> for Arc<App> {
    fn from_ref(HandlerState(state): &HandlerState) -> Arc<App> {
        state.app.clone()
    }
}
