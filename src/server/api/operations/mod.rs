//! The protocol-independent API of a member, between the API layers (`http`, `etcd`) and the node.
//!
//! An API layer parses a request, calls [`Api`] with a [`Context`], and encodes the result. It has no other access to the replicated state,
//! the node or the leader. The types that it needs from those modules are re-exported here.
//!
//! Invariants:
//! - [`access`] checks permissions before a request has any effect, and again for each chunk of a streamed response.
//! - [`RequestError::outcome`] reports whether a failed write can still be applied. It is never [`Outcome::NotApplied`] for a proposal
//!   whose result is unknown.
//! - Limits common to all protocols are checked here. An API layer may check them earlier, to name the field or to avoid an upload.
//! - This module contains no status codes, headers or JSON.

mod access;
mod activity;
mod auth;
mod authentication;
mod backup;
mod command_memory;
mod context;
mod error;
mod etcd_backup;
mod exhausted;
mod history;
mod kv;
mod lease;
mod lock;
mod logins;
mod member;
mod metrics;
pub(crate) mod node;
mod passwords;
mod permissions;
mod permits;
mod quote;
mod range;
mod readiness;
mod received;
mod request;
mod responder;
mod samples;
mod scans;
mod status;
mod top;
mod txn;
mod uploads;
mod usage;
mod wait;
mod watch;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::time::Instant;

use self::access::AuthorizedNode;
pub(crate) use self::auth::{AuthStatus, NewToken};
pub(crate) use self::authentication::{LoginLifetime, NewPassword};
use self::authentication::{Renewals, TokenTimes};
pub(crate) use self::context::{Authenticated, Caller, ClaimedUser, Consistency, Context, IdempotencyKey, WriteResult, Written};
pub(crate) use self::error::{FailedRequest, Outcome, RequestError, TxnList};
pub(crate) use self::etcd_backup::{EtcdBackup, EtcdBackupError};
pub(crate) use self::exhausted::Limit;
pub use self::kv::MAX_KEY_BYTES;
pub(crate) use self::kv::check_key;
pub(crate) use self::kv::{GetResult, check_key_size};
pub(crate) use self::lease::{Leases, MAX_TTL};
pub(crate) use self::lock::Claim;
use self::lock::QueueReads;
pub(crate) use self::lock::{Acquired, Dialect, EntryId, Fence, Held, Lock, LockError, Queue, Tenure};
use self::logins::Logins;
pub(crate) use self::member::Member;
pub(crate) use self::member::{Changed, Leader, Progress};
pub(crate) use self::metrics::MemberMetrics;
pub(crate) use self::node::Alarms;
use self::node::Node;
pub(crate) use self::node::NodeStatus;
use self::permits::{Permit, Permits};
pub(crate) use self::quote::shortened;
pub(crate) use self::range::Listed;
pub(crate) use self::range::{Chunk, LargePage, RangeStream};
pub(crate) use self::received::Received;
pub(crate) use self::request::Request;
pub(crate) use self::samples::Sample;
use self::samples::Samples;
use self::scans::blocking;
pub(crate) use self::status::Status;
pub(crate) use self::top::Load;
pub(crate) use self::txn::MAX_TXN_DEPTH;
pub use self::txn::changes_each_key_once;
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub(crate) use self::txn::check_txn;
pub(crate) use self::txn::{TxnLengths, max_unchecked_elements, only_reads};
pub(crate) use self::uploads::Upload;
use self::uploads::Uploads;
pub use self::usage::{usage_query, usage_response};
pub(crate) use self::watch::{InitialState, NewWatch, Watch};
pub(crate) use crate::raft_loop::Unavailable;
pub(crate) use crate::raft_loop::{BackupStatus, Histogram, StageTimes, Stages, TimeoutCause, WalShare};
pub(crate) use crate::transport::{PeerMetrics, StreamMetrics};
pub(crate) use metcd_core::consensus::Impairment;
pub(crate) use metcd_core::consensus::{PeerProgress, Role};
pub(crate) use metcd_core::replica::{MAX_MEMBER_ID, NewMember};
pub(crate) use metcd_core::state::auth::command::{
    AuthChange, DeleteNamed, Permission, PermissionType as KeyAccess, PutRole, PutUser, RoleNames,
};
pub(crate) use metcd_core::state::auth::etcd_role_names;
pub(crate) use metcd_core::state::auth::needs::BuiltIn;
pub(crate) use metcd_core::state::auth::reader::{RoleInfo, UserInfo};
use metcd_core::state::auth::share::{Consumer, Tier};
pub(crate) use metcd_core::state::auth::{ANONYMOUS, AuthDone, AuthError, Credentials, Needed};
use metcd_core::state::command::Body;
pub(crate) use metcd_core::state::command::{
    Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, FEATURE_LEVEL, KeySpan, LeaseGrant, MemberUpdate, Put,
    RevisionFilter, SetQuota, SortBy, Txn, TxnGet, TxnOp, TxnOpBody,
};
pub(crate) use metcd_core::state::folders::{FolderPage, FolderQuery};
pub(crate) use metcd_core::state::history::{HistoryPage, HistoryQuery};
pub(crate) use metcd_core::state::listing::KeyShape;
use metcd_core::state::outcome::Success;
pub(crate) use metcd_core::state::outcome::{
    CommandError, ConflictCode, DeleteRangeResult, DeleteResult, KeyValue, PutResult, TxnResponse, TxnResult,
};
pub(crate) use metcd_core::state::reader::{IdempotencyLimit, LeaseInfo, RangePage, RangeQuery};
pub(crate) use metcd_core::state::usage::UsageQuery;
pub(crate) use metcd_core::state::watch::{Changes, Encoded, Event, EventKind, PrevValues, RevisionEvents, WatchFilter, WatchMark};
pub(crate) use metcd_core::steps::Steps;
pub(crate) use metcd_core::units::read_duration_or_seconds;
use metcd_setup::config::Config;

/// Authentication settings that do not come from the replicated state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Administration {
    /// Hash of `admin-token` in the data directory.
    pub local_token: Option<[u8; 32]>,
    /// Set while the cluster requires authentication and this member has not loaded the users. All requests fail until then.
    pub awaits_auth: Option<Arc<AtomicBool>>,
}

/// The operations available to the API layers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api(Arc<Inner>);

struct Inner {
    access: AuthorizedNode,
    config: Arc<Config>,
    /// Hash of `admin-token` in the data directory.
    local_token: Option<[u8; 32]>,
    renewals: Renewals,
    logins: Logins,
    queue_reads: QueueReads,
    /// Open watches and long polls.
    watches: Permits,
    /// Open backups. They share the limit of watches, but a user's own watches do not reduce its share of backups.
    backups: Permits,
    /// Waiters and observers of the etcd API that got no watch.
    polling: Permits,
    samples: Samples,
    uploads: Uploads,
    started: Instant,
}

impl Api {
    /// Creates the API for a running node.
    pub(crate) fn new(node: Node, config: Arc<Config>, administration: Administration) -> Api {
        let Administration { local_token, awaits_auth } = administration;
        Api(Arc::new(Inner {
            uploads: Uploads::new(node.shared().resources.turns.free_bytes.clone()),
            access: AuthorizedNode::new(node, &config, awaits_auth),
            renewals: Renewals::new(TokenTimes::of(&config)),
            config,
            local_token,
            logins: Logins::default(),
            queue_reads: QueueReads::default(),
            watches: Permits::default(),
            backups: Permits::default(),
            polling: Permits::default(),
            samples: Samples::default(),
            started: Instant::now(),
        }))
    }

    /// Returns the deadline of a request. The timeout defaults to `limits.request_timeout` and is capped at `limits.max_timeout`.
    pub(crate) fn deadline(&self, arrived: Instant, timeout: Option<Duration>) -> Instant {
        let limits = &self.0.config.limits;
        arrived + timeout.unwrap_or(limits.request_timeout).min(limits.max_timeout)
    }

    /// Returns the context of a linearizable request with the default timeout.
    pub(crate) fn context<'a>(&self, caller: Caller, address: Option<IpAddr>, arrived: Instant, stages: &'a Stages) -> Context<'a> {
        Context {
            caller,
            address,
            deadline: self.deadline(arrived, None),
            consistency: Consistency::default(),
            stages,
        }
    }

    /// Returns the number of open watches, long polls and backups.
    pub(crate) fn watchers(&self) -> usize {
        self.0.watches.in_use() + self.0.backups.in_use()
    }

    /// Proposes a command and waits for its result, of which `pick` selects the expected type.
    async fn write<T>(&self, context: &Context<'_>, body: Body, idempotency: Option<IdempotencyKey>, pick: Pick<T>) -> Written<T> {
        self.0.access.propose(context, body, idempotency).await?.of_kind(pick)
    }

    /// Acquires a permit for a watch or long poll (`limits.max_watchers`).
    fn watch_permit(&self, caller: &Caller) -> Result<WatchPermit, FailedRequest> {
        self.acquire(&self.0.watches, &self.0.backups, self.0.access.consumer(caller))
    }

    /// Acquires a permit for a backup. Users with the role `backup` have the guarantee of administrators.
    fn backup_permit(&self, caller: &Caller) -> Result<WatchPermit, FailedRequest> {
        let is_permitted = self.0.access.confirm(caller, Request::Backup).is_ok();
        let tier = if is_permitted { Tier::Admin } else { Tier::Unprivileged };
        let consumer = self.0.access.consumer(caller).map(|consumer| Consumer { tier, ..consumer });
        self.acquire(&self.0.backups, &self.0.watches, consumer)
    }

    fn acquire(&self, permits: &Permits, others: &Permits, consumer: Option<Consumer>) -> Result<WatchPermit, FailedRequest> {
        let max = self.0.config.limits.max_watchers;
        let permit = permits
            .acquire(consumer, others.in_use(), max)
            .ok_or(RequestError::TooManyWatchers { max })
            .inspect_err(|error| self.0.access.rejections.note(error))?;
        Ok(WatchPermit {
            api: self.clone(),
            _permit: permit,
        })
    }
}

/// A permit for a watch, long poll or backup. Released on drop.
struct WatchPermit {
    api: Api,
    _permit: Permit,
}

impl WatchPermit {
    fn access(&self) -> &AuthorizedNode {
        &self.api.0.access
    }
}

/// Converts the result of a command to one of its variants.
type Pick<T> = fn(Success) -> Result<T, Success>;
