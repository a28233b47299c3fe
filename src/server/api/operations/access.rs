//! Authorizes every write, read and watch before it reaches the node.
//!
//! If authentication is enabled, the permissions that [`super::permissions`] requires are checked
//! - before a command is proposed, so that rejected commands stay out of the log. The check at apply is the authoritative one;
//! - before a request is forwarded to the leader, after a read barrier. The leader does not check again;
//! - before and after a read, so that newer data is never returned under older permissions;
//! - before each chunk of a streamed response.
//!
//! A lagging member may not have applied the caller's credentials yet. A request is therefore rejected only after a read barrier, unless it
//! is serializable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metcd_core::replica::{LeaderReply, LeaderRequest};
use metcd_core::resources::Shortage;
use metcd_core::state::auth::command::CallerId;
use metcd_core::state::auth::reader::KnownPassword;
use metcd_core::state::auth::share::{Consumer, MIN_SHARE, Tier};
use metcd_core::state::auth::{AuthError, Credentials};
use metcd_core::state::command::{Body, CompareTarget, Idempotency, KeySpan, TxnOpBody};
use metcd_core::state::outcome::{self, Success};
use metcd_core::state::reader::ReadError;
use metcd_core::state::{SnapshotView, StateReader, facts, level};
use metcd_setup::config::Config;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::activity::Activity;
use super::context::{Caller, Context, IdempotencyKey, WriteResult, Written};
use super::error::{FailedRequest, RequestError};
use super::exhausted::Rejections;
use super::node::Node;
use super::passwords::{Algorithm, Passwords};
use super::permits::{Permit, Permits};
use super::request::Request;
use super::scans::{Admit, Scans, Threads};
use super::{Api, CommandError, TimeoutCause, Unavailable, command_memory, permissions, txn};
use crate::raft_loop::{ProposeError, WalShare};

impl Request<'_> {
    /// A cluster conflict blocks these requests. Operators need the other requests to resolve it.
    fn uses_keys_or_leases(&self) -> bool {
        if let Request::Command(body) = self {
            return !matches!(body, Body::Auth(_) | Body::MemberUpdate(_));
        }
        matches!(
            self,
            Request::Key(_)
                | Request::Range(_)
                | Request::Txn(_)
                | Request::Lease(_)
                | Request::Leases
                | Request::Leader(LeaderRequest::KeepAlive { .. } | LeaderRequest::TimeToLive { .. })
        )
    }
}

/// Size limit of the idempotency records of plain keys, and of those of sessions. At the limit, new idempotency keys are rejected.
const MAX_IDEMPOTENCY_BYTES: u64 = 256 << 20;

/// The lower limit for commands that return key-values. A few of them can fill it, and must not stop puts, deletes and locks.
const MAX_IDEMPOTENCY_VALUE_BYTES: u64 = 224 << 20;

/// Minimum number of idempotency records above the limit that only releases and changes of users can use.
const MIN_RELEASE_RESERVE: u64 = 500_000;

/// Returns whether the command revokes a lease, or deletes one key on the condition of its creation, as the release of a lock does.
fn is_release(body: &Body) -> bool {
    let Body::Txn(txn) = body else {
        return matches!(body, Body::LeaseRevoke(_));
    };
    let ([compare], [operation], []) = (&txn.compare[..], &txn.then[..], &txn.or_else[..]) else {
        return false;
    };
    let Some(TxnOpBody::Delete(delete)) = &operation.body else {
        return false;
    };
    compare.target() == CompareTarget::CreateRevision && delete.span == KeySpan::single(&compare.key) && !delete.want_prev
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other commands return no keys")]
fn returns_values(body: &Body) -> bool {
    match body {
        Body::Put(put) => put.want_prev,
        Body::Delete(delete) => delete.want_prev,
        Body::DeleteRange(delete) => delete.want_prev,
        Body::Txn(transaction) => txn::returns_values(transaction),
        _ => false,
    }
}

/// Time after the start during which a member waits for its peers to publish their feature levels.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// Wraps the node and checks permissions on each call.
pub(super) struct AuthorizedNode {
    node: Node,
    passwords: Passwords,
    pub(super) activity: Activity,
    pub(super) rejections: Rejections,
    pub(super) scans: Scans,
    /// `idempotency.max_entries`
    max_idempotency_entries: u64,
    failed_proposals: AtomicU64,
    /// See [`queue_permit`](Self::queue_permit).
    proposals: Permits,
    started: Instant,
    /// See [`settle`](Self::settle).
    is_settled: AtomicBool,
    /// See [`super::Administration`].
    awaits_auth: Option<Arc<AtomicBool>>,
}

/// Properties of the member that need no permission.
impl Api {
    /// Returns the ID of this member.
    pub(crate) fn id(&self) -> u64 {
        self.0.access.node.id()
    }

    /// Returns the current term of this member.
    pub(crate) fn term(&self) -> u64 {
        self.0.access.node.shared().term()
    }

    /// Returns the revision that this member has applied.
    pub(crate) fn revision(&self) -> u64 {
        self.0.access.node.reader().revision()
    }

    /// Returns the oldest revision that this member can read.
    pub(crate) fn compacted_revision(&self) -> u64 {
        self.0.access.node.reader().compacted_revision()
    }

    /// Returns whether a request can skip [`wait_for_auth_state`](Self::wait_for_auth_state).
    pub(crate) fn is_auth_state_current(&self) -> bool {
        self.0.access.node.shared().is_auth_state_current()
    }

    /// Returns the reason if writes are rejected because of low disk space or the store quota.
    pub(crate) fn quota_error(&self) -> Option<String> {
        self.shortage().as_ref().map(Shortage::to_string)
    }

    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.0.access.node.shortage()
    }

    /// Returns the time spent in slow log appends during an interval, for the slow request log.
    pub(crate) fn wal_share(&self, from: std::time::Instant, to: std::time::Instant) -> WalShare {
        self.0.access.node.shared().metrics.wal.share_of(from, to)
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.0.access.node.reader().cluster_id()
    }

    /// Returns the cluster ID and `term` as the etcd API reports them. After a conversion, they continue those of etcd.
    pub(crate) fn etcd_cluster_and_term(&self, term: u64) -> (u64, u64) {
        match self.0.access.node.shared().cluster_check.etcd_past() {
            Some(past) => (past.cluster_id, past.term.saturating_add(term)),
            None => (self.cluster_id(), term),
        }
    }

    /// Returns the ID of the leader, if it is known.
    pub(crate) fn leader_id(&self) -> Option<u64> {
        self.0.access.node.shared().leader()
    }

    /// Returns whether this member is the leader or has recently heard from it. A learner keeps the ID of a silent leader.
    pub(crate) fn is_led(&self) -> bool {
        self.0.access.node.shared().is_led()
    }
}

impl AuthorizedNode {
    pub(super) fn new(node: Node, config: &Config, awaits_auth: Option<Arc<AtomicBool>>) -> AuthorizedNode {
        AuthorizedNode {
            scans: Scans::new(config.limits.max_store_bytes, node.shared().resources.turns.clone()),
            node,
            passwords: Passwords::new(),
            activity: Activity::default(),
            max_idempotency_entries: config.idempotency.max_entries,
            failed_proposals: AtomicU64::new(0),
            rejections: Rejections::new(),
            proposals: Permits::default(),
            started: Instant::now(),
            is_settled: AtomicBool::new(false),
            awaits_auth,
        }
    }

    /// Returns the number of proposals that found no leader or timed out.
    pub(super) fn failed_proposals(&self) -> u64 {
        self.failed_proposals.load(Ordering::Relaxed)
    }

    /// Subscribes to leader changes. Requires no permission.
    pub(super) fn leaderships(&self) -> watch::Receiver<(u64, u64)> {
        self.node.shared().leaderships()
    }

    /// Authorizes the request without a read barrier and returns the node. Not for reads of the store.
    pub(super) fn authorized_node(&self, caller: &Caller, request: Request<'_>) -> Result<&Node, FailedRequest> {
        self.authorize(caller, request)?;
        Ok(&self.node)
    }

    /// Returns the cluster's feature level according to the local state.
    pub(super) fn feature_level(&self) -> u32 {
        self.node.reader().feature_level()
    }

    /// Returns whether authentication is enabled.
    pub(super) fn is_auth_enabled(&self) -> bool {
        self.node.reader().is_auth_enabled()
    }

    pub(super) async fn wait_for_auth_state(&self, deadline: Instant, needs_quorum: bool) -> Result<(), FailedRequest> {
        Ok(self.node.shared().wait_for_auth_state(deadline, needs_quorum).await?)
    }

    /// Returns the caller's user name according to the local state.
    pub(super) fn name_of(&self, caller: &Caller) -> Option<String> {
        let cached = self.cached_caller(caller, None);
        let credentials = cached.as_ref().unwrap_or(caller).credentials()?;
        self.node.reader().user_of(Some(credentials)).ok()
    }

    /// Waits until all members have published their names and feature levels, at most until [`SETTLES_WITHIN`] after the start.
    pub(super) async fn wait_for_members(&self) {
        if self.is_settled.load(Ordering::Relaxed) {
            return;
        }
        let reader = self.node.reader();
        let all_said = reader.wait_until(|| {
            let members = reader.members();
            !members.is_empty() && members.iter().all(|member| member.feature_level > 0)
        });
        // A member that is down must not block requests.
        let _ = timeout_at(self.started + SETTLES_WITHIN, all_said).await;
        self.is_settled.store(true, Ordering::Relaxed);
    }

    /// Returns the ID of the token if using it renews its TTL.
    pub(super) fn renewed_token(&self, caller: &Caller) -> Option<u64> {
        self.node.reader().renewed_token(caller.credentials()?)
    }

    /// Checks permissions against the local state. Returns the caller's IDs if authentication is enabled.
    fn authorize(&self, caller: &Caller, request: Request<'_>) -> Result<Option<CallerId>, FailedRequest> {
        if let Some(conflict) = self.node.shared().cluster_check.blocking_conflict()
            && request.uses_keys_or_leases()
        {
            return Err(Unavailable::NotReady(conflict).into());
        }
        let reader = self.node.reader();
        if !reader.is_auth_enabled() {
            return match &self.awaits_auth {
                Some(awaits_auth) if awaits_auth.load(Ordering::Relaxed) => Err(RequestError::not_ready(
                    "this cluster requires authentication, and this member has not loaded the users yet; in a new cluster, start \
                     the initial members",
                )
                .into()),
                Some(_) | None => Ok(None),
            };
        }
        if *caller == Caller::Local {
            return Ok(Some(CallerId::local()));
        }
        let cached = self.cached_caller(caller, None);
        let caller = cached.as_ref().unwrap_or(caller);
        let judged = reader.authorize(caller.credentials(), |need| permissions::of_request(request, need));
        Ok(Some(judged.map_err(RequestError::from)?))
    }

    /// Checks permissions. A failed check is repeated after a read barrier, because this member may lag.
    pub(super) async fn admit(&self, context: &Context<'_>, request: Request<'_>) -> Result<Option<CallerId>, FailedRequest> {
        match self.authorize(&context.caller, request) {
            Ok(known) => Ok(known),
            Err(_) => {
                self.catch_up(context.extended_deadline()).await?;
                self.verify_ignored_password(context).await?;
                self.authorize(&context.caller, request)
            }
        }
    }

    /// Checks permissions again after a read: the data may be newer than the permissions of the first check.
    pub(super) fn confirm(&self, caller: &Caller, request: Request<'_>) -> Result<(), FailedRequest> {
        self.authorize(caller, request).map(drop)
    }

    /// Waits until this member has applied all entries that were committed before the call. Requires no permission.
    pub(super) async fn catch_up(&self, deadline: Instant) -> Result<(), FailedRequest> {
        Ok(self.node.read_barrier(deadline).await?)
    }

    /// Records the result of the read barrier of a readiness probe, so that the status agrees with it.
    pub(super) fn note_barrier(&self, is_in_time: bool, limit: Duration) {
        self.node.shared().note_barrier(is_in_time, limit);
    }

    /// Like [`catch_up`](Self::catch_up), but the periodic barrier of the member suffices, so that idle watches cause no Raft messages.
    pub(super) async fn require_recent_state(&self, deadline: Instant) -> Result<(), FailedRequest> {
        const RECENT: Duration = Duration::from_secs(2);
        if self.node.shared().data_age().is_some_and(|age| age < RECENT) {
            return Ok(());
        }
        self.catch_up(deadline).await
    }

    /// Waits for the last step of a revocation that began at `revision`. Returns a revision at which all keys of the lease are deleted.
    pub(super) async fn wait_for_lease_deletion(&self, id: u64, revision: u64, deadline: Instant) -> Result<u64, FailedRequest> {
        let reader = self.node.reader();
        if reader.feature_level() < level::STEPWISE_LEASE_DELETION {
            return Ok(revision);
        }
        let deleted = async {
            reader.wait_until(|| reader.lease(id).is_none_or(|lease| lease.ttl_ms != 0)).await;
            // The revision is published after the leases, but together with this applied index.
            reader.wait_applied(reader.applied().index).await;
        };
        tokio::select! {
            () = deleted => Ok(reader.revision()),
            _ = timeout_at(deadline, self.node.shutting_down()) => Err(Unavailable::Timeout(TimeoutCause::Command).into()),
        }
    }

    /// Resolves when graceful shutdown begins.
    pub(super) async fn shutting_down(&self) {
        self.node.shutting_down().await;
    }

    /// Resolves when this member is stalled or isolated. A client that has asked for stale data keeps waiting.
    pub(super) async fn cut_off(&self, is_serializable: bool) -> Unavailable {
        if is_serializable {
            return std::future::pending().await;
        }
        self.node.shared().cut_off().await
    }

    /// Proposes a command and waits for its result.
    pub(super) async fn propose(&self, context: &Context<'_>, body: Body, idempotency: Option<IdempotencyKey>) -> Written<Success> {
        let mut caller = self.admit(context, Request::Command(&body)).await?;
        self.activity.note(Request::Command(&body), caller, context.address);
        if caller.is_none() && facts::is_internal(&body) {
            // Without a caller, apply treats this command as internal. Authentication may already be enabled in an entry that this member
            // has not applied.
            self.catch_up(context.extended_deadline()).await?;
            caller = self.admit(context, Request::Command(&body)).await?;
            if caller.is_none() && self.node.reader().feature_level() >= level::USERS {
                // Authentication may also be enabled between the proposal and its apply.
                caller = Some(CallerId::default());
            }
        }
        let reader = self.node.reader();
        let idempotency = idempotency.map(|named| {
            let mut max_entries = self.max_idempotency_entries;
            let mut max_bytes = MAX_IDEMPOTENCY_BYTES;
            // Other clients wait for a release. It still needs its record, because a duplicate could release a later acquisition.
            // A full table must not prevent a revocation either.
            if is_release(&body) || matches!(body, Body::Auth(_)) {
                max_entries += max_entries.max(MIN_RELEASE_RESERVE);
                max_bytes *= 2;
            } else if returns_values(&body) {
                max_bytes = MAX_IDEMPOTENCY_VALUE_BYTES;
            }
            Idempotency {
                // Authentication may have been disabled since the first attempt.
                key: reader.stored_result_key(&named.key, &named.fingerprint).unwrap_or(named.key),
                fingerprint: named.fingerprint,
                max_entries,
                max_bytes,
            }
        });
        // A lagging member may propose without a caller although authentication is enabled. It has caught up when the command is rejected,
        // and retries with the caller.
        let again = (caller.is_none() && context.caller != Caller::Anonymous).then(|| body.clone());
        let mut outcome = self
            .submit(context, caller, body, idempotency.clone())
            .await
            .map_err(|failed| self.counted(failed))?;
        if let (Some(body), Err(CommandError::Auth(AuthError::NoCredentials | AuthError::Denied(_)))) = (again, &outcome.result) {
            caller = self.admit(context, Request::Command(&body)).await?;
            outcome = self
                .submit(context, caller, body, idempotency.clone())
                .await
                .map_err(|failed| self.counted(failed))?;
        }
        match outcome.result {
            Ok(result) => Ok(WriteResult {
                revision: outcome.revision,
                replayed: outcome.replayed,
                result,
            }),
            Err(rejection) => Err(self.counted(FailedRequest {
                rejection: match (rejection, &idempotency) {
                    (CommandError::IdempotencyTableFull, Some(wanted)) => RequestError::IdempotencyFull(reader.idempotency_limit(wanted)),
                    (rejection, _) => rejection.into(),
                },
                revision: Some(outcome.revision),
                replayed: outcome.replayed,
            })),
        }
    }

    /// Counts the error if an exhausted limit has caused it.
    pub(super) fn counted(&self, failed: FailedRequest) -> FailedRequest {
        self.rejections.note(&failed.rejection);
        failed
    }

    /// Charges a proposal to its user if the queue is at least half full. Below that, writes take no lock here.
    fn queue_permit(&self, caller: Option<CallerId>) -> Result<Option<Permit>, ProposeError> {
        let Some(caller) = caller else { return Ok(None) };
        let (pending, limit) = self.node.proposal_queue();
        if pending < limit.div_ceil(2) || !self.is_auth_enabled() {
            return Ok(None);
        }
        let consumer = self.node.reader().consumer(caller);
        if consumer.tier == Tier::Unprivileged {
            return Err(ProposeError::Overloaded);
        }
        let uncharged = pending.saturating_sub(self.proposals.in_use());
        self.proposals
            .acquire(Some(consumer), uncharged, limit)
            .map(Some)
            .ok_or(ProposeError::Overloaded)
    }

    /// Returns the user to whom the caller's resources are charged, or `None` if authentication is disabled.
    pub(super) fn consumer(&self, caller: &Caller) -> Option<Consumer> {
        match self.authorize(caller, Request::Identity) {
            Ok(known) => known.map(|caller| self.node.reader().consumer(caller)),
            Err(_) => self.is_auth_enabled().then_some(Consumer::UNKNOWN),
        }
    }

    /// Returns the granted TTL of a token that the caller has just created.
    pub(super) fn token_ttl(&self, id: u64) -> Option<u64> {
        self.node.reader().token_ttl(id)
    }

    /// Returns whether a user exists in the local state. The result must not be revealed to the client.
    pub(super) fn user_exists(&self, name: &str) -> bool {
        self.node.reader().user(name).is_some()
    }

    async fn submit(
        &self,
        context: &Context<'_>,
        caller: Option<CallerId>,
        body: Body,
        idempotency: Option<Idempotency>,
    ) -> Result<outcome::CommandResult, FailedRequest> {
        let permit = self.queue_permit(caller)?;
        let mut memory = command_memory::reserve(&self.node, &self.scans, context, &body).await;
        // A retry of a completed write returns the stored result.
        if let (Err(_), Some(retry)) = (&memory, &idempotency)
            && Box::pin(self.catch_up(context.extended_deadline())).await.is_ok()
            && self.node.reader().has_stored_result(&retry.key, caller)
        {
            memory = Ok(None);
        }
        let settled = memory?;
        // Proposals of cancelled requests stay queued without a permit, so the node still needs a hard limit.
        let reserve = if permit.is_some() {
            self.node.proposal_queue().1 + MIN_SHARE as usize
        } else {
            0
        };
        let proposed = self
            .node
            .propose_as(caller, reserve, body, idempotency, context.extended_deadline(), context.stages)
            .await;
        let is_timeout = matches!(proposed, Err(ProposeError::Unavailable(Unavailable::Timeout(_))));
        if is_timeout || proposed == Err(Unavailable::NoLeader.into()) {
            self.failed_proposals.fetch_add(1, Ordering::Relaxed);
        }
        if !is_timeout && let Some(settled) = settled {
            let _ = settled.send(());
        }
        Ok(proposed?)
    }

    /// Forwards a request to the leader. The leader checks no permissions, so a change is authorized here after a read barrier. While
    /// authentication is disabled, the barrier is skipped for lease renewals (too expensive) and on the leader (not needed).
    pub(super) async fn ask_leader(&self, context: &Context<'_>, request: LeaderRequest) -> Result<LeaderReply, FailedRequest> {
        let knows_enough = matches!(request, LeaderRequest::KeepAlive { .. }) || self.node.shared().leader() == Some(self.node.id());
        if context.caller != Caller::Local && is_change(&request) && (self.is_auth_enabled() || !knows_enough) {
            self.catch_up(context.deadline).await?;
        }
        self.admit(context, Request::Leader(&request)).await?;
        Ok(self.node.call_leader(request, context.deadline).await?)
    }

    /// Returns a snapshot of the state with the requested consistency.
    pub(super) async fn backup(&self, context: &Context<'_>) -> Result<SnapshotView, FailedRequest> {
        self.read(context, Request::Backup).await?;
        Ok(self.node.snapshot_view(context.deadline).await?)
    }

    /// Precedes a read at `revision`, which another member may have acknowledged. Returns when this member has applied the revision, or
    /// when a read barrier has shown that it does not exist yet.
    pub(super) async fn reach(&self, context: &Context<'_>, revision: Option<u64>) -> Result<(), FailedRequest> {
        let reader = self.node.reader();
        let Some(revision) = revision else { return Ok(()) };
        // A linearizable read has its own barrier.
        if !context.consistency.serializable || revision <= reader.revision() {
            return Ok(());
        }
        self.node.ensure_serving()?;
        let begun = Instant::now();
        // The boxes keep this rare path out of the future of each read.
        let reached = tokio::select! {
            _ = Box::pin(reader.wait_revision(revision)) => Ok(()),
            confirmed = Box::pin(self.catch_up(context.deadline)) => confirmed,
        };
        context.stages.note(|times| times.barrier = begun.elapsed());
        reached
    }

    /// Waits for the requested consistency, checks permissions and returns the reader.
    pub(super) async fn read(&self, context: &Context<'_>, request: Request<'_>) -> Result<&StateReader, FailedRequest> {
        let reader = self.node.reader();
        let consistency = context.consistency;
        if consistency.serializable {
            self.node.ensure_serving()?;
        } else {
            let begun = Instant::now();
            let confirmed = self.node.read_barrier(context.deadline).await;
            context.stages.note(|times| times.barrier = begun.elapsed());
            confirmed?;
        }
        if reader.revision() < consistency.min_revision {
            context.stages.note(|times| times.waited = true);
            tokio::select! {
                reached = timeout_at(context.deadline, reader.wait_revision(consistency.min_revision)) => {
                    reached.map_err(|_elapsed| RequestError::Unavailable(Unavailable::Timeout(TimeoutCause::Behind)))?;
                }
                () = self.node.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
            }
        }
        self.verify_ignored_password(context).await?;
        let caller = self.authorize(&context.caller, request)?;
        self.activity.note(request, caller, context.address);
        if consistency.serializable {
            // The age is taken before the data, so that it is an upper bound.
            context.stages.note(|times| times.data_age = self.node.shared().data_age());
        }
        Ok(reader)
    }

    /// Runs `find` after [`read`](Self::read), and checks permissions again if they changed in the meantime.
    pub(super) async fn find<T>(
        &self,
        context: &Context<'_>,
        request: Request<'_>,
        find: impl FnOnce(&StateReader) -> T,
    ) -> Result<T, FailedRequest> {
        let before = self.node.reader().auth_stamp();
        let reader = self.read(context, request).await?;
        let found = find(reader);
        if reader.auth_stamp() != before {
            self.confirm(&context.caller, request)?;
        }
        Ok(found)
    }

    /// Like [`find`](Self::find), for a read that waits for a thread.
    pub(super) async fn find_with<T, F: Future<Output = Result<T, FailedRequest>>>(
        &self,
        context: &Context<'_>,
        request: Request<'_>,
        find: impl FnOnce(StateReader) -> F,
    ) -> Result<T, FailedRequest> {
        let reader = self.read(context, request).await?.clone();
        let found = Box::pin(find(reader)).await;
        self.confirm(&context.caller, request)?;
        found.map_err(|failed| self.counted(failed))
    }

    /// Like [`find`](Self::find), for a read that visits any number of keys for a small result.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        request: Request<'_>,
        scan: impl FnOnce(&StateReader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let survey = |reader| async move {
            let turn = self.scans.survey_turn(context.queue_deadline()).await?;
            turn.run(move || Ok(scan(&reader)?)).await
        };
        self.find_with(context, request, survey).await
    }

    /// Like [`scan`](Self::scan), for a large result, whose memory `read` reports. `encode` runs on the reading thread.
    pub(super) async fn page<P, T: Send + 'static>(
        &self,
        context: &Context<'_>,
        request: Request<'_>,
        threads: Threads<'_>,
        read: impl Fn(&StateReader, Admit<'_>) -> Result<P, ReadError> + Send + 'static,
        encode: impl FnOnce(P) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let reader = self.read(context, request).await?;
        let found = Box::pin(self.scans.page(reader, threads, context.queue_deadline(), read, encode)).await;
        self.confirm(&context.caller, request)?;
        found.map_err(|failed| self.counted(failed))
    }

    /// Checks permissions for the next chunk of a response that [`read`](Self::read) started.
    pub(super) fn read_on(&self, caller: &Caller, request: Request<'_>) -> Result<&StateReader, FailedRequest> {
        self.node.ensure_serving()?;
        self.authorize(caller, request)?;
        Ok(self.node.reader())
    }
}

// ---- passwords

impl AuthorizedNode {
    /// Verifies the caller's password, unless it is cached, and returns the verified caller. Other callers are returned unchanged.
    pub(super) async fn verified_caller(&self, context: &Context<'_>) -> Result<Caller, FailedRequest> {
        let Some((user, password)) = context.caller.password() else {
            return Ok(context.caller.clone());
        };
        if let Some(caller) = self.cached_caller(&context.caller, context.address) {
            return Ok(caller);
        }
        if !context.consistency.serializable {
            // The user or the password may be newer than the local state.
            self.catch_up(context.deadline).await?;
        }
        match self.check_password(context, user, password).await? {
            Some(known) => Ok(Caller::Known(Arc::new(Credentials::compared(user, known.id)))),
            None => Err(CommandError::Auth(AuthError::WrongCredentials).into()),
        }
    }

    /// Returns the verified caller if the password is cached.
    fn cached_caller(&self, caller: &Caller, address: Option<std::net::IpAddr>) -> Option<Caller> {
        let (user, password) = caller.password()?;
        let known = self.node.reader().password_of(user)?;
        if !self.passwords.is_cached(password, &known, address) {
            return None;
        }
        Some(Caller::Known(Arc::new(Credentials::compared(user, known.id))))
    }

    /// Verifies a password that was ignored on arrival, because authentication was not yet enabled on this member.
    async fn verify_ignored_password(&self, context: &Context<'_>) -> Result<(), FailedRequest> {
        if context.caller.password().is_some() && self.is_auth_enabled() {
            self.verified_caller(context).await?;
        }
        Ok(())
    }

    /// Returns the user's password record if `given` matches it.
    pub(super) async fn check_password(
        &self,
        context: &Context<'_>,
        user: &str,
        given: &str,
    ) -> Result<Option<KnownPassword>, FailedRequest> {
        let known = self.node.reader().password_of(user);
        let compared = self.passwords.compare(user, given, known.as_ref(), context).await;
        let is_right = compared.map_err(|failed| self.counted(failed))?;
        if !is_right {
            return Ok(None);
        }
        Ok(known)
    }

    /// Hashes a new password for storage.
    pub(super) async fn hash_password(&self, context: &Context<'_>, password: &str, algorithm: Algorithm) -> Result<String, FailedRequest> {
        self.passwords.hash(password, algorithm, context).await
    }
}

fn is_change(request: &LeaderRequest) -> bool {
    match request {
        LeaderRequest::TimeToLive { .. } | LeaderRequest::Progress => false,
        LeaderRequest::KeepAlive { .. }
        | LeaderRequest::AddMember(_)
        | LeaderRequest::Promote { .. }
        | LeaderRequest::Remove { .. }
        | LeaderRequest::Replace { .. }
        | LeaderRequest::ReplaceLost(_)
        | LeaderRequest::Transfer { .. } => true,
    }
}
