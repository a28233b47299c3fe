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
pub mod node;
mod passwords;
mod permissions;
mod permits;
mod quote;
mod range;
mod readiness;
mod request;
mod responder;
mod samples;
mod scans;
mod status;
mod top;
mod txn;
mod usage;
mod wait;
mod watch;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::time::Instant;

use self::access::AuthorizedNode;
pub use self::auth::{AuthStatus, NewToken};
pub use self::authentication::{LoginLifetime, NewPassword};
use self::authentication::{Renewals, TokenTimes};
pub use self::backup::Backup;
pub use self::context::{Authenticated, Caller, ClaimedUser, Consistency, Context, IdempotencyKey, WriteResult, Written};
pub use self::error::{FailedRequest, Outcome, RequestError, TxnList};
pub use self::etcd_backup::{EtcdBackup, EtcdBackupError};
pub use self::exhausted::Limit;
pub use self::kv::{GetResult, MAX_KEY_BYTES, check_key, check_key_size};
pub use self::lease::{Lease, Leases, MAX_TTL};
use self::lock::QueueReads;
pub use self::lock::{Acquired, Claim, Dialect, EntryId, Fence, Held, Lock, LockError, LockPage, Queue, Tenure};
use self::logins::Logins;
pub use self::member::{Changed, Health, Leader, Member, Members, Progress};
pub use self::metrics::MemberMetrics;
pub(crate) use self::node::Alarms;
use self::node::Node;
pub use self::node::NodeStatus;
use self::permits::{Permit, Permits};
pub(crate) use self::quote::shortened;
pub use self::range::{CHUNK_BYTES, RangeStream};
pub(crate) use self::range::{Chunk, LargePage, Listed};
pub use self::request::Request;
pub use self::samples::Sample;
use self::samples::Samples;
use self::scans::blocking;
pub use self::status::Status;
pub use self::top::{Load, Top};
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub(crate) use self::txn::check_txn;
pub use self::txn::{MAX_TXN_DEPTH, changes_each_key_once};
pub(crate) use self::txn::{TxnLengths, max_unchecked_elements};
pub use self::watch::{NewWatch, Watch};
use crate::config::Config;
pub use crate::replication::consensus::{Impairment, PeerProgress, Role};
pub use crate::replication::raft_loop::{BackupStatus, Histogram, HistogramView, StageTimes, Stages, TimeoutCause, Unavailable, WalShare};
pub use crate::replication::replica::NewMember;
pub use crate::replication::transport::{PeerMetrics, StreamMetrics};
pub(crate) use crate::state::auth::command::AuthChange;
pub use crate::state::auth::command::{DeleteNamed, Permission, PermissionType as KeyAccess, PutRole, PutUser, RoleNames};
pub(crate) use crate::state::auth::etcd_role_names;
pub use crate::state::auth::needs::BuiltIn;
pub use crate::state::auth::reader::{RoleInfo, TokenInfo, UserInfo};
use crate::state::auth::share::{Consumer, Tier};
pub use crate::state::auth::{ANONYMOUS, AuthDone, AuthError, Credentials, Needed};
use crate::state::command::Body;
pub use crate::state::command::{
    Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, FEATURE_LEVEL, KeySpan, LeaseGrant, MemberUpdate, Put,
    RevisionFilter, SetQuota, SortBy, Txn, TxnGet, TxnOp, TxnOpBody,
};
pub use crate::state::folders::{FolderPage, FolderQuery};
pub use crate::state::history::{HistoryPage, HistoryQuery, PastChange};
pub(crate) use crate::state::listing::KeyShape;
use crate::state::outcome::Success;
pub use crate::state::outcome::{
    CommandError, ConflictCode, DeleteRangeResult, DeleteResult, KeyValue, LeaseGrantResult, PutResult, TxnResponse, TxnResult,
};
pub use crate::state::quota::QuotaReport;
pub use crate::state::reader::{LeaseInfo, RangePage, RangeQuery};
pub use crate::state::usage::{Amount, Usage, UsageEntry, UsageQuery};
pub use crate::state::watch::{Changes, Encoded, Event, EventKind, PrevValues, RevisionEvents, WatchFilter, WatchMark};

/// Authentication settings that do not come from the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Administration {
    /// Hash of `admin-token` in the data directory.
    pub local_token: Option<[u8; 32]>,
    /// Set while the cluster requires authentication and this member has not loaded the users. All requests fail until then.
    pub awaits_auth: Option<Arc<AtomicBool>>,
}

/// The operations available to the API layers. Cheap to clone.
#[derive(Clone)]
pub struct Api(Arc<Inner>);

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
    started: Instant,
}

impl Api {
    /// Creates the API for a running node.
    pub fn new(node: Node, config: Arc<Config>, administration: Administration) -> Api {
        let Administration { local_token, awaits_auth } = administration;
        Api(Arc::new(Inner {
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
    pub fn deadline(&self, arrived: Instant, timeout: Option<Duration>) -> Instant {
        let limits = &self.0.config.limits;
        arrived + timeout.unwrap_or(limits.request_timeout).min(limits.max_timeout)
    }

    /// Returns the context of a linearizable request with the default timeout.
    pub fn context<'a>(&self, caller: Caller, address: Option<IpAddr>, arrived: Instant, stages: &'a Stages) -> Context<'a> {
        Context {
            caller,
            address,
            deadline: self.deadline(arrived, None),
            consistency: Consistency::default(),
            stages,
        }
    }

    /// Returns the number of open watches, long polls and backups.
    pub fn watchers(&self) -> usize {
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
