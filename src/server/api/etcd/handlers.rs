//! The state of a call. Each service adds its handlers as methods.

use std::net::SocketAddr;
use std::sync::Arc;

use metcd_setup::config::Config;

use super::{gzip, idle, read_ahead};
use crate::api::{Api, Caller, ClaimedUser};

/// The handlers of etcd's services, for one caller.
#[derive(Clone)]
pub(super) struct Handlers {
    pub(super) api: Api,
    pub(super) config: Arc<Config>,
    pub(super) caller: Caller,
    /// Client address, if known.
    pub(super) address: Option<SocketAddr>,
    /// Receives the user name of `Authenticate` for the audit log.
    pub(super) claimed_user: Option<ClaimedUser>,
    pub(super) shared: Arc<Resources>,
}

/// Resources that all calls of a member share.
#[derive(Default)]
pub(super) struct Resources {
    pub(super) idle_streams: idle::IdleStreams,
    pub(super) read_ahead: read_ahead::ReadAhead,
    pub(super) gzip: gzip::Gzip,
}
