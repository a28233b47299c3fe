//! Runs each command and query with N and 10 N keys, versions, watches, leases, users, roles, permissions and operations, and compares the
//! work: the records that the store reads and writes, and the steps that [`work`] counts. No clock is involved.

use std::sync::Arc;

use metcd_core::state::auth::command::{AuthChange, CallerId, Permission, PermissionType, PutUser, RoleNames};
use metcd_core::state::command::{
    Body, Command, Compact, Compare, CompareTarget, DeleteRange, EntryPayload, FEATURE_LEVEL, KeySpan, LeaseExpire, LeaseGrant,
    LeaseRevoke, Put, RevisionJump, Txn, TxnGet, TxnOpBody,
};
use metcd_core::state::folders::FolderQuery;
use metcd_core::state::reader::RangeQuery;
use metcd_core::state::watch::{WatchFilter, Watcher};
use metcd_core::state::{State, work};
use metcd_server::api::changes_each_key_once;

use self::Size::{Keys, Leases, Operations, Permissions, Roles, Users, Versions, Watches};
use crate::observed::ObservedStore;
use crate::support::{
    CLUSTER, Node, TERM, auth, caller_id, command, create_token, delete, delete_prefix, drain, evict_up_to, history_query, idempotency,
    key_range, member_of, named, payload, put, put_with_lease, role_with, txn_op_of,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Size {
    Keys,
    Versions,
    Watches,
    Leases,
    Users,
    /// The roles of the caller.
    Roles,
    /// The permissions of the role that all users share.
    Permissions,
    /// The operations of a transaction.
    Operations,
}

const ALL: &[Size] = &[Keys, Versions, Watches, Leases, Users, Roles, Permissions, Operations];

const ROOT: CallerId = caller_id(1, 1);
const APP: CallerId = caller_id(2, 2);
/// The lease of the keys `held/`.
const LARGE_LEASE: u64 = 1;

/// A command or query, and the sizes that its work may follow.
type Job = (&'static str, &'static [Size], fn(&mut Cluster));

/// The jobs run in this order on one state.
const JOBS: &[Job] = &[
    // The first request merges the roles of its user.
    ("first put of a user", &[Roles], |c| c.run(APP, Body::Put(put(b"one", b"v")))),
    ("put", &[], |c| c.run(APP, Body::Put(put(b"hot", b"v")))),
    ("put with a lease", &[], |c| c.run(APP, Body::Put(leased(b"held/new", LARGE_LEASE)))),
    ("delete", &[], |c| c.run(APP, delete(b"one"))),
    ("get", &[], |c| assert!(c.node.value(b"hot").is_some())),
    ("get at an old revision", &[], |c| {
        assert!(c.node.reader().get(b"hot", Some(c.start + 9)).unwrap().1.is_some());
    }),
    ("page of a list", &[], |c| assert_eq!(c.list(|query| query.limit = 10), 10)),
    ("list", &[Keys], |c| assert_eq!(c.list(|_| {}), c.size(Keys))),
    ("count", &[Keys], |c| assert_eq!(c.list(|query| query.count_only = true), 0)),
    ("folders", &[], |c| {
        let query = FolderQuery {
            range: RangeQuery::of(KeySpan::prefix(b"")),
            prefix_len: 0,
            delimiter: b"/".to_vec(),
        };
        assert!(!c.node.reader().folders(&query).unwrap().folders.is_empty());
    }),
    ("page of the history of a key", &[], |c| {
        let query = history_query(KeySpan::single(b"hot"), 10, usize::MAX);
        assert_eq!(c.node.reader().history(&query).unwrap().changes.len(), 10);
    }),
    ("hash", &[], |c| assert!(c.node.reader().hash(None).is_ok())),
    ("key watch from an old revision", &[], |c| {
        c.resume(KeySpan::single(b"config/a"), c.start, 2);
    }),
    ("prefix watch from an old revision", &[], |c| {
        c.resume(KeySpan::prefix(b"config/"), c.start, 2);
    }),
    ("range watch from a revision in memory", &[], |c| {
        c.resume(range("config/a", "config/m"), c.watched_from, 1);
    }),
    ("long poll of a missing key", &[], |c| c.resume(KeySpan::single(b"missing"), 1, 0)),
    ("watch of all versions of a key", &[Versions], |c| {
        c.resume(KeySpan::single(b"hot"), c.start, 2 * c.size(Versions) + 1);
    }),
    ("first watch of a key in a large revision", &[Keys], |c| {
        c.resume(KeySpan::single(b"key/00040"), 1, 1);
    }),
    ("further watch of a key in a large revision", &[], |c| {
        c.resume(KeySpan::single(b"key/00080"), 1, 1);
    }),
    ("transaction of puts and deletes", &[Operations], |c| {
        c.txn(|n| [txn_put(&format!("new/{n:05}")), txn_delete(&format!("old/{n:05}"))]);
    }),
    ("transaction of puts and gets", &[Operations], |c| {
        c.txn(|n| [txn_put(&format!("new/{n:05}")), txn_get(&format!("new/{n:05}"), None)]);
    }),
    ("gets at a revision of the same batch", &[Operations], |c| {
        let (count, revision) = (c.size(Operations), c.node.reader().revision() + 1);
        let puts = txn((0..count).map(|n| txn_put(&format!("new/{n:05}"))));
        let gets = txn((0..count).map(|n| txn_get(&format!("new/{n:05}"), Some(revision))));
        c.run_all(APP, [puts, gets]);
    }),
    ("delete beside unrelated watches", &[Keys], |c| c.run(APP, delete_prefix(b"quiet/"))),
    ("delete with key watches", &[Keys, Watches], |c| {
        c.run(APP, delete_prefix(b"seen/"));
        assert_eq!(c.deliver(), c.size(Watches));
    }),
    ("grant of a lease", &[], |c| c.run(APP, grant(0))),
    ("list of leases", &[Leases], |c| {
        assert!(c.node.reader().leases().len() > c.size(Leases))
    }),
    ("expiry of a small lease", &[], |c| {
        c.run(ROOT, Body::LeaseExpire(LeaseExpire { id: 2, term: TERM }));
    }),
    ("revocation of a large lease", &[Keys], |c| {
        c.run(APP, Body::LeaseRevoke(LeaseRevoke { id: LARGE_LEASE }));
    }),
    ("new user", &[], |c| c.run(ROOT, put_user("new", ["shared".to_owned()]))),
    ("new token", &[], |c| c.run(ROOT, create_token("new"))),
    ("tokens of a user", &[], |c| {
        assert_eq!(c.node.reader().tokens(Some("new")).len(), 1)
    }),
    ("new password", &[], |c| {
        let put = PutUser {
            name: "new".to_owned(),
            password: Some("hash".to_owned()),
            ..PutUser::default()
        };
        c.run(ROOT, auth(AuthChange::PutUser(put)));
    }),
    ("deletion of a token", &[], |c| c.run(ROOT, auth(AuthChange::DeleteToken(3)))),
    ("expiry of tokens", &[], |c| c.run(ROOT, auth(AuthChange::EndTokens(1)))),
    ("deletion of a user", &[], |c| {
        c.run(ROOT, auth(AuthChange::DeleteUser(named("new"))))
    }),
    ("grant to a shared role", &[Permissions], |c| {
        c.run(ROOT, shared_role(c.size(Permissions) + 1))
    }),
    ("first check after a grant", &[], |c| {
        let span = KeySpan::single(b"service/00001/key");
        assert_eq!(c.node.reader().may("device1", PermissionType::Read, &span), Some(true));
    }),
    ("deletion of a role of one user", &[], |c| {
        c.run(ROOT, auth(AuthChange::DeleteRole(named("device1"))))
    }),
    ("list of users", &[Users], |c| {
        assert!(c.node.reader().users().len() > c.size(Users))
    }),
    ("restart", ALL, |c| drop(State::open(c.store.clone()).unwrap())),
    ("snapshot", ALL, |c| assert!(!c.node.records().is_empty())),
    ("deletion of a shared role", &[Users], |c| {
        c.run(ROOT, auth(AuthChange::DeleteRole(named("shared"))))
    }),
    ("disabling authentication", &[Users], |c| {
        c.run(ROOT, auth(AuthChange::Enable(false)))
    }),
    ("idempotent put without authentication", &[], |c| {
        assert_eq!(c.node.reader().stored_result_key("new", b"put"), None);
        let outcome = c.node.run_with(Body::Put(put(b"one", b"v")), idempotency("new", b"put", u64::MAX));
        assert!(outcome.result.is_ok());
    }),
    ("eviction of idempotency records", &[Users], |c| {
        let (up_to_stamp, term) = (u64::MAX, TERM);
        c.run(ROOT, Body::Evict(evict_up_to(up_to_stamp, term)));
    }),
    ("compaction", &[], |c| {
        let revision = c.node.reader().revision();
        c.run(ROOT, Body::Compact(Compact { revision }));
    }),
    ("garbage collection", &[Keys, Versions, Operations], |c| {
        while c.node.state.collect_garbage(500).unwrap() {}
    }),
    ("revision jump", &[], |c| {
        c.run(ROOT, Body::RevisionJump(RevisionJump { revision: 1 << 30 }))
    }),
];

/// A state with authentication, in which some sizes are ten times larger.
struct Cluster {
    store: Arc<ObservedStore>,
    node: Node,
    large: &'static [Size],
    watchers: Vec<Watcher>,
    /// The revision before the first version of the key `hot`.
    start: u64,
    /// The revision at which the watches were opened. Later revisions are in memory.
    watched_from: u64,
}

impl Cluster {
    fn new(large: &'static [Size]) -> Cluster {
        let store = Arc::new(ObservedStore::default());
        let mut state = State::open(store.clone()).unwrap();
        state.bootstrap(CLUSTER, &[member_of(1, FEATURE_LEVEL)]).unwrap();
        let node = Node {
            store: store.clone(),
            state,
            seq: 1,
            time_ms: 1000,
        };
        let mut cluster = Cluster {
            store,
            node,
            large,
            watchers: Vec::new(),
            start: 0,
            watched_from: 0,
        };
        cluster.add_users();
        cluster.add_keys();
        cluster.start = cluster.node.reader().revision();
        cluster.add_versions();
        cluster.add_watches();
        cluster.add_versions();
        cluster
    }

    fn size(&self, size: Size) -> usize {
        let small = match size {
            Keys | Versions => 100,
            Watches => 10,
            Leases | Users | Roles | Permissions | Operations => 30,
        };
        if self.large.contains(&size) { 10 * small } else { small }
    }

    fn add_users(&mut self) {
        let own_roles = (0..self.size(Roles)).map(|n| format!("app{n}"));
        let mut bodies = vec![put_user("root", ["root".to_owned()]), create_token("root")];
        bodies.extend([shared_role(self.size(Permissions)), put_role("data", [range("a", "service")])]);
        bodies.extend(
            own_roles
                .clone()
                .map(|role| put_role(&role, [KeySpan::prefix(format!("z/{role}/").as_bytes())])),
        );
        let roles = own_roles.chain(["data".to_owned(), "shared".to_owned()]);
        bodies.extend([put_user("app", roles), create_token("app"), auth(AuthChange::Enable(true))]);
        for name in (0..self.size(Users)).map(|n| format!("device{n}")) {
            bodies.push(put_role(&name, [KeySpan::single(name.as_bytes())]));
            bodies.extend([put_user(&name, [name.clone(), "shared".to_owned()]), create_token(&name)]);
        }
        self.run_all(ROOT, bodies);
        let records = (3..).take(self.size(Users)).map(|user| Command {
            caller: Some(CallerId { user, token: user, ..ROOT }),
            idempotency: Some(idempotency("first", b"txn", u64::MAX)),
            ..command(0, txn([]))
        });
        self.apply(records.collect());
    }

    fn add_keys(&mut self) {
        self.run_all(ROOT, (1..=self.size(Leases) as u64).map(grant));
        for (prefix, lease) in [("key", 0), ("quiet", 0), ("seen", 0), ("held", LARGE_LEASE)] {
            let puts = (0..self.size(Keys)).map(|n| TxnOpBody::Put(leased(format!("{prefix}/{n:05}").as_bytes(), lease)));
            self.run(ROOT, txn(puts));
        }
        self.run(ROOT, txn((0..self.size(Operations)).map(|n| txn_put(&format!("old/{n:05}")))));
    }

    fn add_versions(&mut self) {
        let keys = std::iter::repeat_n(&b"hot"[..], self.size(Versions)).chain([&b"config/a"[..]]);
        self.run_all(ROOT, keys.map(|key| Body::Put(put(key, b"v"))));
    }

    fn add_watches(&mut self) {
        let reader = self.node.reader();
        self.watched_from = reader.revision();
        for n in 0..self.size(Watches) {
            let filters = [
                WatchFilter::of(KeySpan::single(format!("seen/{n:05}").as_bytes())),
                WatchFilter::of(range(&format!("feed/{n}/a"), &format!("feed/{n}/m"))),
                // Between two deleted keys, and each with another length.
                WatchFilter::of(KeySpan::prefix(format!("quiet/00000/{}", "x".repeat(n)).as_bytes())),
                // All deleted keys are in this range, but the watch selects none of their events.
                WatchFilter {
                    deletes: false,
                    ..WatchFilter::of(range("seen/", &format!("seen0{n}")))
                },
            ];
            self.watchers
                .extend(filters.map(|filter| reader.watch(filter, self.watched_from).unwrap()));
        }
    }

    fn apply(&mut self, mut commands: Vec<Command>) {
        let first = self.node.seq;
        (first..).zip(&mut commands).for_each(|(seq, command)| command.seq = seq);
        self.node.seq += commands.len() as u64;
        let payload = EntryPayload {
            feature_level: FEATURE_LEVEL,
            ..payload(1, 1, first, commands)
        };
        for outcome in self.node.apply(&payload) {
            assert!(outcome.result.is_ok(), "{outcome:?}");
        }
    }

    fn run_all(&mut self, caller: CallerId, bodies: impl IntoIterator<Item = Body>) {
        let caller = Some(caller);
        self.apply(
            bodies
                .into_iter()
                .map(|body| Command {
                    caller,
                    ..command(0, body)
                })
                .collect(),
        );
    }

    fn run(&mut self, caller: CallerId, body: Body) {
        self.run_all(caller, [body]);
    }

    /// Validates and applies a transaction with one comparison for each pair of operations.
    fn txn(&mut self, pair: fn(usize) -> [TxnOpBody; 2]) {
        let count = self.size(Operations);
        let Body::Txn(mut txn) = txn((0..count).flat_map(pair)) else {
            unreachable!()
        };
        txn.compare.extend((0..count).map(|n| Compare {
            key: format!("missing/{n}").into(),
            target: CompareTarget::Version as i32,
            ..Compare::default()
        }));
        changes_each_key_once(&txn).unwrap();
        self.run(APP, Body::Txn(txn));
    }

    /// Returns the number of listed keys.
    fn list(&self, change: fn(&mut RangeQuery)) -> usize {
        let mut query = RangeQuery::of(KeySpan::prefix(b"key/"));
        change(&mut query);
        self.node.reader().range(&query).unwrap().kvs.len()
    }

    fn resume(&self, span: KeySpan, after: u64, revisions: usize) {
        let mut watcher = self.node.reader().watch(WatchFilter::of(span), after).unwrap();
        assert_eq!(drain(&mut watcher).len(), revisions);
    }

    /// Returns the number of events that the open watches receive.
    fn deliver(&mut self) -> usize {
        self.watchers.iter_mut().flat_map(drain).map(|change| change.events.len()).sum()
    }

    /// Returns the work of each job.
    fn measure(mut self) -> Vec<u64> {
        let store = self.store.clone();
        let work_of = |(_, _, job): &Job| {
            store.batches.lock().clear();
            let before = work::steps();
            let ((), reads) = store.reads_of(|| job(&mut self));
            let read: usize = reads.values().map(|reads| reads.gets + reads.scans + reads.rows).sum();
            let written: usize = store.batches.lock().iter().map(|batch| batch.ops.len()).sum();
            work::steps() - before + (read + written) as u64
        };
        JOBS.iter().map(work_of).collect()
    }
}

fn range(start: &str, end: &str) -> KeySpan {
    key_range(start.to_owned(), end.to_owned())
}

fn leased(key: &[u8], lease: u64) -> Put {
    put_with_lease(key, b"v", lease)
}

fn grant(id: u64) -> Body {
    Body::LeaseGrant(LeaseGrant { ttl_ms: 60_000, id })
}

fn txn(operations: impl IntoIterator<Item = TxnOpBody>) -> Body {
    Body::Txn(Txn {
        then: operations.into_iter().map(txn_op_of).collect(),
        max_response_bytes: 16 << 20,
        max_keys: 1_000_000,
        ..Txn::default()
    })
}

fn txn_put(key: &str) -> TxnOpBody {
    TxnOpBody::Put(put(key.as_bytes(), b"v"))
}

fn txn_get(key: &str, revision: Option<u64>) -> TxnOpBody {
    TxnOpBody::Get(TxnGet {
        span: KeySpan::single(key.as_bytes()),
        revision,
        ..TxnGet::default()
    })
}

fn txn_delete(key: &str) -> TxnOpBody {
    TxnOpBody::Delete(DeleteRange {
        span: KeySpan::single(key.as_bytes()),
        max_keys: 100_000,
        want_prev: true,
        ..DeleteRange::default()
    })
}

fn put_user(name: &str, roles: impl IntoIterator<Item = String>) -> Body {
    let names = roles.into_iter().collect();
    auth(AuthChange::PutUser(PutUser {
        name: name.to_owned(),
        roles: Some(RoleNames { names }),
        ..PutUser::default()
    }))
}

fn put_role(name: &str, spans: impl IntoIterator<Item = KeySpan>) -> Body {
    let access = PermissionType::ReadWrite as i32;
    auth(AuthChange::PutRole(role_with(
        name,
        spans.into_iter().map(|span| Permission { access, span }).collect(),
    )))
}

fn shared_role(permissions: usize) -> Body {
    put_role(
        "shared",
        (0..permissions).map(|n| KeySpan::prefix(format!("service/{n:05}/").as_bytes())),
    )
}

/// A size that a job follows can multiply its work by 20, which allows for a logarithm. Any other size can double it. If all sizes grow
/// together, a product of two sizes multiplies the work by 100.
#[test]
fn work_follows_the_size_of_the_job() {
    /// Allows for the logarithm in jobs of a few steps.
    const SLACK: u64 = 40;
    let small = Cluster::new(&[]).measure();
    let mut faults = Vec::new();
    for large in ALL.chunks(1).chain([ALL]) {
        for (((name, follows, _), small), work) in JOBS.iter().zip(&small).zip(Cluster::new(large).measure()) {
            let factor = if follows.iter().any(|size| large.contains(size)) { 20 } else { 2 };
            if work > factor * small + SLACK {
                faults.push(format!(
                    "{name}: the work grows from {small} to {work} with ten times the {large:?}"
                ));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}
