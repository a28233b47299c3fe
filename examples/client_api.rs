//! Uses each documented method of `metcd::client` with its released types, so that a change of a type fails to compile here.
//! Integers have a suffix, because the compiler would otherwise adapt them to a changed parameter.
//!
//! The functions are never called. `examples/client.rs` is the example to run.
#![allow(dead_code, reason = "the file is only compiled")]
#![allow(clippy::type_complexity, reason = "the types are the test")]

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use metcd::client::Trust;
use metcd::client::watch::{Event, EventKind, Message, Watch, WatchOptions};
use metcd::client::{
    Access, AuthStatus, Compacted, Compare, CompareOp, Health, KeptLease, Key, Keys, LocalCopy, Lock, LockError, Membership, Observer, Op,
    Permission, PermissionCheck, Status, StoreHash, TrustError, Txn, TxnResponse, UpdateMember,
};
use metcd::client::{
    ByteStream, Changes, Client, ClientError, Condition, DEFAULT_ENDPOINT, DEFAULT_TIMEOUT, Deleted, GetOptions, HistoryOptions, KeyValue,
    Leader, Lease, LeaseDetail, ListOptions, Member, NewMember, NewToken, Outcome, Page, PastChange, Problem, Put, PutOptions, Range, Role,
    Scan, Token, User, Waited, percent_encode,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

type Checked = Result<(), ClientError>;

const TTL: Duration = Duration::from_secs(30);

/// Checks that a pattern without `..` matches the struct, and that each field has its released type.
macro_rules! fields {
    ($name:ident { $($field:ident: $kind:ty),* $(,)? }) => {
        const _: fn($name) = |$name { $($field),* }| { $(let _: $kind = $field;)* };
    };
}

fields!(KeyValue { key: Vec<u8>, value: Vec<u8>, create_revision: u64, mod_revision: u64, version: u64, lease: Option<u64> });
fields!(PutOptions { ttl: Option<Duration>, lease: Option<u64>, condition: Condition, prev: bool });
fields!(Put { revision: u64, created: bool, prev: Option<KeyValue> });
fields!(Deleted {
    revision: u64,
    deleted: u64
});
fields!(GetOptions { revision: Option<u64>, min_revision: Option<u64> });
fields!(ListOptions {
    limit: Option<u64>, after: Option<String>, revision: Option<u64>, keys_only: bool, count_only: bool, descending: bool,
});
fields!(Page { revision: u64, kvs: Vec<KeyValue>, count: u64, more: bool, next: Option<String> });
fields!(HistoryOptions { limit: Option<u64>, before: Option<u64>, keys_only: bool, prev: bool });
fields!(Changes { changes: Vec<PastChange>, next: Option<u64> });
fields!(PastChange { revision: u64, time: Option<String>, user: Option<String>, events: Vec<Event> });
fields!(Event { kind: EventKind, kv: KeyValue, prev: Option<KeyValue> });
fields!(Lease { id: String, ttl: f64 });
fields!(LeaseDetail { id: String, ttl: f64, remaining: Option<f64>, owned: bool, keys: Vec<String>, keys_base64: Vec<String> });
fields!(Member {
    id: u64, name: String, peer_url: String, client_url: String, role: String,
    wanted_role: Option<String>, replaces: Option<u64>, healthy: Option<bool>, match_index: Option<u64>,
});
fields!(NewMember { id: Option<u64>, peer_url: String, client_url: Option<String>, name: Option<String>, role: Option<&'static str> });
fields!(Leader { id: u64, term: u64, client_url: Option<String> });
fields!(User { name: String, roles: Vec<String>, certificate: bool });
fields!(Role { name: String, permissions: Vec<Permission>, builtin: bool });
fields!(Token { id: String, user: String, label: String, remaining: Option<f64> });
fields!(NewToken {
    id: String,
    user: String,
    token: String
});
const _: fn(Problem) = |problem| {
    let _: (u16, String, String, Option<Outcome>) = (problem.status, problem.code, problem.detail, problem.outcome);
    let _: [Option<u64>; 2] = [problem.compacted_revision, problem.current_revision];
    let _: Option<String> = problem.waited_for;
    let _: Option<[String; 3]> = problem.shortage.map(|shortage| [shortage.limit, shortage.cause, shortage.remedy]);
};

fn traits() {
    fn json<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned>() {}
    fn serializable<T: Clone + Debug + Eq + Serialize>() {}
    fn error<T: Clone + PartialEq + std::error::Error + Send + Sync>() {}
    fn handle<T: Clone + Debug + Send + Sync>() {}
    json::<(KeyValue, Deleted, Page, Changes, PastChange, Event, EventKind, Lease, LeaseDetail)>();
    json::<(Member, Leader, User, Role, Token, NewToken)>();
    json::<(Access, AuthStatus, Compacted, Permission, PermissionCheck, StoreHash, UpdateMember)>();
    serializable::<(Put, NewMember)>();
    error::<ClientError>();
    error::<Problem>();
    handle::<Client>();
}

fn connection(pem: &[u8], trust: Trust) -> Checked {
    let client = Client::new([DEFAULT_ENDPOINT])?
        .with_ca(pem)?
        .with_trust(trust)
        .with_token("token")?;
    let client = client.with_timeout(DEFAULT_TIMEOUT).with_serializable_reads(true);
    let _: Client = client.with_endpoints(client.endpoints())?.only(0usize)?;
    let _: Vec<&str> = client.endpoints().collect();
    let _: Duration = client.timeout();
    let _: String = percent_encode(b"key");
    Ok(())
}

fn credentials(client: Client, pem: &[u8]) -> Result<(), TrustError> {
    // `String` has `Display`, but is no `Error`.
    let _: Client = client.clone().with_token_fn(|| async { Ok::<String, String>(String::new()) });
    let _: Result<Client, ClientError> = client.with_certificate(pem, "key");
    let _: fn() -> Trust = Trust::system;
    let _: [fn(&[u8]) -> Result<Trust, TrustError>; 2] = [Trust::only, Trust::exactly];
    let _: Trust = Trust::system().with_identity(pem, pem)?;
    Ok(())
}

// The arguments of the next four functions have only their released bounds, so a narrower parameter rejects them.

fn any_endpoints<E: AsRef<str>, I: IntoIterator<Item = E>>(endpoints: fn() -> I) -> Result<Client, ClientError> {
    Client::new(endpoints())?.with_endpoints(endpoints())
}

fn any_bytes<A: AsRef<[u8]>, B: AsRef<[u8]>>(client: Client, copy: &LocalCopy, first: fn() -> A, second: fn() -> B) -> Checked {
    let _: Key<'_> = client.key(&first());
    let _: (Range, Op) = (Range::prefix(first()), Op::put(first(), second()));
    let _: Option<Vec<u8>> = copy.value(first());
    let _: Client = client.with_ca(first())?.with_certificate(first(), second())?;
    Ok(())
}

fn any_keys<K: Into<Keys>>(keys: fn() -> K, op: CompareOp, value: impl AsRef<[u8]>) {
    let _: [Op; 2] = [Op::get(keys()), Op::delete(keys())];
    let _: Compare = Compare::value(keys(), op, value);
    let _: fn(Access, K) -> Permission = Permission::new;
    let _: [fn(K, CompareOp, u64) -> Compare; 4] = [Compare::version, Compare::create_revision, Compare::mod_revision, Compare::lease];
}

async fn any_value<V: Into<Bytes>>(client: &Client, name: &[u8], value: fn() -> V, options: &PutOptions) -> Checked {
    let key = || client.key(name);
    let _: [Put; 2] = [client.put(name, value()).await?, client.put_with(name, value(), options).await?];
    let _: [Put; 2] = [key().put(value()).await?, key().put_with(value(), options).await?];
    let _: [Result<Lock, LockError>; 2] = [client.campaign(name, value(), TTL).await, key().campaign(value(), TTL).await];
    Ok(())
}

async fn one_key(client: &Client, value: Bytes) -> Checked {
    let _: [Key<'_>; 2] = [client.key("text"), client.key(&b"bytes"[..])];
    let key = || client.key("key");
    let _: [Option<KeyValue>; 2] = [key().get().await?, key().get_with(&GetOptions::default()).await?];
    let _: [Put; 2] = [key().put("value").await?, key().put_with(value, &PutOptions::default()).await?];
    let _: Option<Deleted> = key().delete(Condition::Always).await?;
    let _: Waited = key().wait(Some(1u64), TTL).await?;
    let _: (Watch, Observer) = (key().watch().await?, key().observe().await?);
    let _: [Result<Lock, LockError>; 2] = [key().lock(TTL).await, key().campaign("value", TTL).await];
    let _: Result<Option<Lock>, LockError> = key().try_lock(TTL).await;
    Ok(())
}

async fn transactions(client: &Client, op: CompareOp) -> Checked {
    let keys: Keys = Range::prefix("prefix").into();
    let _: [Compare; 5] = [
        Compare::value("key", op, "value"),
        Compare::version(b"key", op, 1u64),
        Compare::create_revision(Range::prefix(b"prefix"), op, 1u64),
        Compare::mod_revision(keys, op, 1u64),
        Compare::lease("key", op, 1u64),
    ];
    let _: [Op; 4] = [
        Op::put("key", b"value"),
        Op::get("key"),
        Op::list(Range::prefix(""), &ListOptions::default()),
        Op::delete(Range::prefix("prefix")),
    ];
    let _: (fn(Txn) -> Op, fn(Op) -> Op) = (Op::txn, Op::with_prev);
    let _: [fn(Op, u64) -> Op; 2] = [Op::with_lease, Op::with_revision];
    let _: fn(Txn, Compare) -> Txn = Txn::when;
    let _: [fn(Txn, Op) -> Txn; 2] = [Txn::then, Txn::or_else];
    let _: TxnResponse = client.transact(&Txn::new()).await?;
    Ok(())
}

async fn locks(client: &Client, name: &[u8]) -> Result<(), LockError> {
    let _: fn(Client, &[u8], u64) -> Client = Client::with_fence;
    let _: Result<Option<Lock>, LockError> = client.try_lock(name, TTL).await;
    let _: [Result<Lock, LockError>; 2] = [client.lock(name, TTL).await, client.campaign(name, "value", TTL).await];
    let lock: Lock = client.lock(name, TTL).await?;
    let _: (u64, &[u8], u64, Client) = (lock.fencing_token(), lock.key(), lock.lease(), lock.fenced());
    let _: LockError = lock.lost().await;
    let _: Result<(), LockError> = lock.proclaim(name).await;
    lock.release().await
}

async fn observers(client: &Client, name: &[u8]) -> Checked {
    let _: Vec<KeyValue> = client.contenders(name).await?;
    let mut observer: Observer = client.observe(name).await?;
    let _: Result<Option<KeyValue>, ClientError> = observer.next().await;
    let mut copy: LocalCopy = client.local_copy(Range::prefix(name)).await?;
    let _: (Option<KeyValue>, Option<Vec<u8>>) = (copy.get(name), copy.value("key"));
    let _: (bool, Vec<KeyValue>, u64) = (copy.is_current(), copy.entries(), copy.revision());
    copy.changed().await
}

async fn kept_leases(client: &Client) -> Checked {
    let lease: KeptLease = client.keep_lease(TTL).await?;
    let _: (u64, String) = (lease.id(), lease.lost().await);
    lease.revoke().await
}

async fn keys(client: &Client) -> Checked {
    let _: Put = client.put(b"key", "value").await?;
    let _: Put = client.put_with(b"key", "value", &PutOptions::default()).await?;
    let _: Option<KeyValue> = client.get(b"key").await?;
    let _: Option<KeyValue> = client.get_with(b"key", &GetOptions::default()).await?;
    let (Waited::Changed(KeyValue { .. }) | Waited::Absent | Waited::TimedOut) = client.wait(b"key", Some(1u64), TTL).await?;
    let condition @ (Condition::Always | Condition::Revision(0..) | Condition::Exists | Condition::Absent) = Condition::default();
    let _: Option<Deleted> = client.delete(b"key", condition).await?;
    let _: Changes = client.key_history(b"key", &HistoryOptions::default()).await?;
    Ok(())
}

async fn ranges(client: &Client, range: &Range) -> Checked {
    let _: Option<&Vec<u8>> = match range {
        Range::Prefix(prefix) => Some(prefix),
        Range::Between { start, end } => start.as_ref().or(end.as_ref()),
    };
    let _: Page = client.list(range, &ListOptions::default()).await?;
    let mut scan: Scan = client.scan(range, &ListOptions::default()).await?;
    let _: (Option<u64>, Option<KeyValue>) = (scan.revision(), scan.next().await?);
    let _: Changes = client.history(range, &HistoryOptions::default()).await?;
    let _: Deleted = client.delete_range(range).await?;
    Ok(())
}

async fn watches(client: &Client, range: Range, kind: EventKind) -> Checked {
    let (EventKind::Put | EventKind::Delete) = kind;
    let mut options = WatchOptions::key(b"key");
    (options.from_revision, options.prev, options.only, options.outage) = (Some(1u64), true, Some(kind), TTL);
    let mut watch: Watch = client.watch(WatchOptions::range(range)).await?;
    let _: (u64, Vec<Event>, String) = match watch.next().await? {
        Message::Open { revision } | Message::Progress { revision } => (revision, Vec::new(), String::new()),
        Message::Change { revision, events } => (revision, events, String::new()),
        Message::Interrupted { why } => (0, Vec::new(), why),
    };
    client.watch(options).await.map(drop)
}

async fn leases(client: &Client) -> Checked {
    let _: [Lease; 2] = [client.grant_lease(TTL).await?, client.grant_lease_as(1u64, TTL).await?];
    let _: [Lease; 2] = [client.keep_lease_alive("1").await?, client.keep_lease_alive_for("1", TTL).await?];
    let _: (Vec<LeaseDetail>, LeaseDetail) = (client.leases().await?, client.lease("1").await?);
    client.revoke_lease("1").await
}

async fn members(client: &Client) -> Checked {
    let _: (Membership, Status, Health) = (
        client.membership().await?,
        client.member_status().await?,
        client.member_health().await?,
    );
    let mut update = UpdateMember::default();
    let _: [&mut Option<String>; 3] = [&mut update.peer_url, &mut update.client_url, &mut update.name];
    let _: (Member, bool) = client.add_member(&NewMember::default()).await?;
    let _: (Member, bool) = client.replace_member(1u64, &NewMember::default()).await?;
    let _: [Member; 2] = [client.promote_member(1u64).await?, client.update_member(1u64, &update).await?];
    let _: [Leader; 2] = [client.leader().await?, client.transfer_leader(1u64).await?];
    client.remove_member(1u64, false).await
}

async fn maintenance(client: &Client) -> Checked {
    let hash: StoreHash = client.hash(Some(1u64)).await?;
    let _: (u64, String) = (hash.revision, hash.hash);
    let [compacted, _]: [Compacted; 2] = [client.compact(1u64).await?, client.jump_to_revision(1u64).await?];
    let _: [u64; 2] = [compacted.revision, compacted.compacted_revision];
    let mut stream: ByteStream = client.snapshot().await?;
    let _: [Option<u64>; 3] = [stream.revision(), stream.expected_bytes(), stream.estimated_bytes()];
    let _: Option<Bytes> = stream.next().await?;
    client.live().await?;
    client.ready().await
}

async fn authentication(client: &Client) -> Checked {
    let status: AuthStatus = client.auth_status().await?;
    let _: (bool, u64) = (status.enabled, status.revision);
    let _: Vec<String> = client.enable_auth(true).await?;
    let [permission, ..] = [Access::Read, Access::Write, Access::Readwrite].map(|access| Permission::new(access, "key"));
    let check: PermissionCheck = client.check_permission(Some("user"), &permission).await?;
    let _: (bool, Vec<Permission>, Access, Keys) = (check.allowed, check.missing, permission.access, permission.keys);
    let _: NewToken = client.login("user", "password").await?;
    let _: (Option<String>, String) = (client.own_name().await?, client.logout().await?);
    let _: Vec<Token> = client.tokens().await?;
    let _: NewToken = client.new_token(Some("user"), "label", Some(TTL)).await?;
    client.remove_token("1").await
}

async fn users_and_roles(client: &Client, roles: &[String], permissions: &[Permission]) -> Checked {
    let _: (Vec<User>, Vec<Role>) = (client.users().await?, client.roles().await?);
    let _: Option<User> = client.add_user("user", roles).await?;
    let _: Option<User> = client.add_user_with_password("user", roles, "password").await?;
    let _: User = client.set_certificate_auth("user", true).await?;
    let _: User = client.set_password("user", Some("old"), "new").await?;
    // A closure that captures does not coerce to a function pointer.
    let _: User = client
        .edit_roles_of("user", |all| Vec::<String>::extend_from_slice(all, roles))
        .await?;
    let _: Option<Role> = client.add_role("role", permissions).await?;
    let _: Role = client
        .edit_permissions_of("role", |all| Vec::<Permission>::extend_from_slice(all, permissions))
        .await?;
    client.remove_role("role").await?;
    client.remove_user("user").await
}

fn errors(error: ClientError) {
    let (Outcome::NotApplied | Outcome::Unknown) = error.outcome();
    let _: (Option<&str>, Option<&Problem>, bool) = (error.code(), error.problem(), error.is_not_met());
    match error {
        ClientError::Invalid(text) | ClientError::Unreachable(text) | ClientError::Protocol(text) => drop::<String>(text),
        ClientError::Lost { endpoint, cause, outcome } => drop::<(String, String, Outcome)>((endpoint, cause, outcome)),
        ClientError::Deadline { timeout, outcome } => {
            let _: (Duration, Outcome) = (timeout, outcome);
        }
        ClientError::Refused(problem) => drop::<Box<Problem>>(problem),
    }
}

fn main() {}
