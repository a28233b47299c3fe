//! Helpers that build log entries from commands and apply them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use metcd_core::kv_store::{KvStore, MemoryStore, WriteBatch};
use metcd_core::state::auth::command::{AuthChange, AuthCommand, CallerId, CreateToken, DeleteNamed, Permission, PutRole, RoleNames};
use metcd_core::state::auth::hash_of;
use metcd_core::state::command::{
    Body, Command, Compact, Delete, DeleteRange, EntryPayload, Evict, FEATURE_LEVEL, Idempotency, KeySpan, MemberRecord, Put, Stamp, Txn,
    TxnGet, TxnOp, TxnOpBody,
};
use metcd_core::state::history::HistoryQuery;
use metcd_core::state::outcome::{CommandError, CommandResult, PutResult, Success};
use metcd_core::state::reader::RangeQuery;
use metcd_core::state::watch::{RevisionEvents, WatchFilter, Watcher};
use metcd_core::state::{Record, State, StateReader, level};
use prost::Message;
use raft::eraftpb::Entry;

pub const TERM: u64 = 3;
pub const CLUSTER: u64 = 77;

pub fn member(id: u64) -> MemberRecord {
    MemberRecord {
        id,
        peer_url: format!("http://127.0.0.1:{}", 2000 + id),
        feature_level: level::FIRST,
        ..MemberRecord::default()
    }
}

/// Returns an initial member that advertises `feature_level`.
pub fn member_of(id: u64, feature_level: u32) -> MemberRecord {
    MemberRecord {
        feature_level,
        ..member(id)
    }
}

pub fn payload(member: u64, boot: u64, low_water: u64, commands: Vec<Command>) -> EntryPayload {
    EntryPayload {
        feature_level: level::FIRST,
        member,
        boot,
        low_water,
        commands,
    }
}

pub fn entry(index: u64, stamp_ms: u64, payload: &EntryPayload) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, TERM);
    entry.data = payload.encode_to_vec().into();
    entry.context = Stamp(stamp_ms).encode();
    entry
}

pub fn command(seq: u64, body: Body) -> Command {
    Command {
        seq,
        idempotency: None,
        caller: None,
        body: Some(body),
    }
}

pub fn put(key: &[u8], value: &[u8]) -> Put {
    Put {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        ..Put::default()
    }
}

pub fn delete(key: &[u8]) -> Body {
    Body::Delete(Delete {
        key: Bytes::copy_from_slice(key),
        ..Delete::default()
    })
}

pub fn delete_prefix(prefix: &[u8]) -> Body {
    Body::DeleteRange(delete_span(KeySpan::prefix(prefix)))
}

pub fn put_with_ttl(key: &[u8], value: &[u8], ttl_ms: u64) -> Put {
    Put { ttl_ms, ..put(key, value) }
}

pub fn put_with_lease(key: &[u8], value: &[u8], lease: u64) -> Put {
    Put { lease, ..put(key, value) }
}

/// Returns a put that requests the previous value.
pub fn put_with_prev(key: &[u8], value: &[u8]) -> Put {
    Put {
        want_prev: true,
        ..put(key, value)
    }
}

pub fn delete_span(span: KeySpan) -> DeleteRange {
    DeleteRange {
        span,
        ..DeleteRange::default()
    }
}

pub fn delete_at_most(span: KeySpan, max_keys: u64) -> DeleteRange {
    DeleteRange {
        max_keys,
        ..delete_span(span)
    }
}

pub fn get_span(span: KeySpan) -> TxnGet {
    TxnGet { span, ..TxnGet::default() }
}

pub fn key_range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeySpan {
    KeySpan {
        start: start.into(),
        end: Some(end.into()),
    }
}

pub fn txn_op_of(body: TxnOpBody) -> TxnOp {
    TxnOp { body: Some(body) }
}

/// Returns a transaction without comparisons.
pub fn txn_with(ops: impl IntoIterator<Item = TxnOpBody>) -> Txn {
    Txn {
        then: ops.into_iter().map(txn_op_of).collect(),
        ..Txn::default()
    }
}

pub fn evict_up_to(up_to_stamp: u64, term: u64) -> Evict {
    Evict { up_to_stamp, term }
}

pub const fn caller_id(user: u64, token: u64) -> CallerId {
    CallerId {
        user,
        token,
        is_local: false,
    }
}

pub fn role_names(roles: &[&str]) -> RoleNames {
    let names = roles.iter().map(|&role| role.to_owned()).collect();
    RoleNames { names }
}

pub fn role_with(name: &str, permissions: Vec<Permission>) -> PutRole {
    PutRole {
        name: name.to_owned(),
        permissions,
        conditions: None,
    }
}

pub fn auth(change: AuthChange) -> Body {
    Body::Auth(AuthCommand { change: Some(change) })
}

pub fn create_token(user: &str) -> Body {
    auth(AuthChange::CreateToken(CreateToken {
        user: user.to_owned(),
        hash: hash_of("secret").to_vec().into(),
        ..CreateToken::default()
    }))
}

pub fn named(name: &str) -> DeleteNamed {
    DeleteNamed {
        name: name.to_owned(),
        conditions: None,
    }
}

pub fn idempotency(key: &str, fingerprint: &'static [u8], max_entries: u64) -> Idempotency {
    Idempotency {
        key: key.into(),
        fingerprint: Bytes::from_static(fingerprint),
        max_entries,
        max_bytes: 0,
    }
}

/// A state with its store, next sequence number and cluster time.
pub struct Node {
    pub store: Arc<dyn KvStore>,
    pub state: State,
    pub seq: u64,
    pub time_ms: u64,
}

impl Node {
    pub fn new() -> Node {
        Node::of(Arc::new(MemoryStore::new()), &[1, 2, 3])
    }

    pub fn of(store: Arc<dyn KvStore>, members: &[u64]) -> Node {
        Node::of_release(FEATURE_LEVEL, store, members)
    }

    /// Creates a cluster that starts at this feature level.
    pub fn at_level(level: u32) -> Node {
        Node::at_level_in(Arc::new(MemoryStore::new()), level)
    }

    pub fn at_level_in(store: Arc<dyn KvStore>, level: u32) -> Node {
        let members: Vec<MemberRecord> = (1..=3).map(|id| member_of(id, level)).collect();
        Node::founded(State::open_as(store.clone(), level).unwrap(), store, &members)
    }

    /// Emulates a build that supports feature levels up to `level`.
    pub fn of_release(level: u32, store: Arc<dyn KvStore>, members: &[u64]) -> Node {
        let members: Vec<MemberRecord> = members.iter().map(|id| member(*id)).collect();
        Node::founded(State::open_as(store.clone(), level).unwrap(), store, &members)
    }

    fn founded(mut state: State, store: Arc<dyn KvStore>, members: &[MemberRecord]) -> Node {
        state.bootstrap(CLUSTER, members).unwrap();
        Node {
            store,
            state,
            seq: 1,
            time_ms: 1000,
        }
    }

    pub fn reader(&self) -> StateReader {
        self.state.reader()
    }

    pub fn next_index(&self) -> u64 {
        self.state.applied().index + 1
    }

    /// Applies one payload as the next entry.
    pub fn apply(&mut self, payload: &EntryPayload) -> Vec<CommandResult> {
        self.time_ms += 10;
        let entry = entry(self.next_index(), self.time_ms, payload);
        self.state
            .apply(&[entry])
            .unwrap()
            .into_iter()
            .map(|(_, outcome)| outcome)
            .collect()
    }

    /// Applies one command of member 1 as the next entry.
    pub fn run(&mut self, body: Body) -> CommandResult {
        self.run_command(|seq| command(seq, body))
    }

    pub fn run_with(&mut self, body: Body, idempotency: Idempotency) -> CommandResult {
        self.run_command(|seq| Command {
            idempotency: Some(idempotency),
            ..command(seq, body)
        })
    }

    fn run_command(&mut self, make: impl FnOnce(u64) -> Command) -> CommandResult {
        let command = make(self.seq);
        let outcome = self.apply(&payload(1, 1, self.seq, vec![command])).pop().unwrap();
        self.seq += 1;
        outcome
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) -> CommandResult {
        self.run(Body::Put(put(key, value)))
    }

    /// Compacts the history at the current revision.
    pub fn compact_all(&mut self) -> CommandResult {
        let revision = self.reader().revision();
        self.run(Body::Compact(Compact { revision }))
    }

    /// Returns the current value of a key.
    pub fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.reader().get(key, None).unwrap().1.map(|kv| kv.value.to_vec())
    }

    pub fn collect_all_garbage(&mut self) {
        while self.state.collect_garbage(3).unwrap() {}
    }

    pub fn records(&self) -> Vec<Record> {
        records_of(&self.state)
    }
}

/// Returns all records of a snapshot of the state.
pub fn records_of(state: &State) -> Vec<Record> {
    let mut view = state.snapshot_view();
    let mut all = Vec::new();
    while let Some(records) = view.next_records(100).unwrap() {
        all.extend(records);
    }
    all
}

/// Returns the batch that writes these records to a store.
pub fn batch_of(records: Vec<Record>) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for record in records {
        batch.put(record.table, record.key, record.value);
    }
    batch
}

pub fn count_of(query: RangeQuery) -> RangeQuery {
    RangeQuery { count_only: true, ..query }
}

/// Returns a query for the newest changes with their previous values.
pub fn history_query(span: KeySpan, limit: usize, max_bytes: usize) -> HistoryQuery {
    HistoryQuery {
        span,
        before: None,
        limit,
        want_prev: true,
        keys_only: false,
        max_bytes,
        max_value_bytes: u64::MAX,
    }
}

pub fn all_keys() -> RangeQuery {
    RangeQuery {
        limit: 1000,
        ..RangeQuery::of(KeySpan::prefix(b""))
    }
}

pub fn everything(want_prev: bool) -> WatchFilter {
    WatchFilter {
        span: KeySpan::prefix(b""),
        puts: true,
        deletes: true,
        want_prev,
    }
}

/// Returns all pending changes without waiting.
pub fn drain(watcher: &mut Watcher) -> Vec<RevisionEvents> {
    let mut changes = Vec::new();
    loop {
        let before = watcher.position();
        match watcher.next().now_or_never() {
            Some(next) => changes.extend(next.unwrap().iter().cloned()),
            None if watcher.position() == before => return changes,
            None => {}
        }
    }
}

pub fn created(outcome: &CommandResult) -> bool {
    matches!(outcome.result, Ok(Success::Put(PutResult { created: true, .. })))
}

/// Returns the result of a retry of the command with this result.
pub fn replay_of(first: &CommandResult) -> CommandResult {
    CommandResult {
        replayed: true,
        ..first.clone()
    }
}

pub fn refusal(outcome: &CommandResult) -> Option<&CommandError> {
    outcome.result.as_ref().err()
}
