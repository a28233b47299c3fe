//! Authorization at apply, passwords and logins, and a comparison of permissions with a key-by-key model.

mod bcrypt;
mod certificates;
mod lineage;
mod shares;

use std::sync::Arc;

use metcd_core::kv_store::{KvStore as _, MemoryStore};
use metcd_core::state::auth::command::{
    AuthChange, AuthCommand, CallerId, ChangePassword, CreateToken, DeleteNamed, Permission, PermissionType, PutRole, PutUser,
};
use metcd_core::state::auth::{AuthDone, AuthError, Credentials, hash_of, token_text};
use metcd_core::state::command::{
    Body, Command, Compact, Compare, Conditions, DeleteRange, EntryPayload, FEATURE_LEVEL, KeySpan, LeaseGrant, Put, Txn, TxnOpBody,
};
use metcd_core::state::outcome::{CommandError, CommandResult, Success};
use metcd_core::state::{State, facts};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::support::*;

fn put_user(name: &str, roles: &[&str]) -> Body {
    auth(AuthChange::PutUser(PutUser {
        name: name.to_owned(),
        roles: Some(role_names(roles)),
        ..PutUser::default()
    }))
}

fn put_role(permissions: Vec<Permission>) -> Body {
    auth(AuthChange::PutRole(role_with("app", permissions)))
}

fn permission(access: PermissionType, span: KeySpan) -> Permission {
    Permission {
        access: access as i32,
        span,
    }
}

const ROOT: CallerId = caller_id(1, 1);
const ALICE: CallerId = caller_id(2, 2);

/// Returns a state with authentication enabled, `root`, and `alice` with read and write permission on `a/`.
fn guarded() -> Node {
    guarded_at(FEATURE_LEVEL)
}

fn guarded_at(level: u32) -> Node {
    let mut node = Node::at_level(level);
    let may = permission(PermissionType::ReadWrite, KeySpan::prefix(b"a/"));
    for body in [
        put_user("root", &["root"]),
        create_token("root"),
        put_role(vec![may]),
        put_user("alice", &["app"]),
        create_token("alice"),
        auth(AuthChange::Enable(true)),
    ] {
        assert!(node.run(body).result.is_ok());
    }
    node
}

fn run_as(node: &mut Node, caller: CallerId, body: Body) -> CommandResult {
    let seq = node.seq;
    node.seq += 1;
    let command = Command {
        caller: Some(caller),
        ..command(seq, body)
    };
    let payload = EntryPayload {
        feature_level: 2,
        ..payload(1, 1, seq, vec![command])
    };
    node.apply(&payload).pop().unwrap()
}

fn refused(outcome: &CommandResult) -> &AuthError {
    let Err(CommandError::Auth(refusal)) = &outcome.result else {
        panic!("{outcome:?}");
    };
    refusal
}

#[test]
fn account_changes_name_their_caller() {
    let mut node = guarded();
    let mut told = |caller, body| {
        run_as(&mut node, caller, body);
        let changes = node.state.take_account_changes();
        let told = changes
            .iter()
            .map(|change| format!("{} {}: {:?}", change.kind, change.name, change.now.as_deref()));
        assert!(
            changes
                .iter()
                .all(|change| change.by.as_deref() == Some("root") && change.by_token == Some(1))
        );
        told.collect::<Vec<_>>().join(", ")
    };
    assert_eq!(told(ROOT, put_user("bob", &["app", "monitor"])), r#"user bob: Some("app,monitor")"#);
    assert_eq!(told(ROOT, create_token("bob")), r#"token 3: Some("bob")"#);
    assert_eq!(told(ROOT, put_user("bob", &["none"])), "", "refused");
    assert_eq!(told(ALICE, put_user("bob", &[])), "", "not permitted");
    let delete = named("bob");
    assert_eq!(told(ROOT, auth(AuthChange::DeleteUser(delete))), "token 3: None, user bob: None");
    assert_eq!(told(ROOT, auth(AuthChange::Enable(false))), r#"users : Some("off")"#);
}

#[test]
fn command_is_authorized_by_the_state_at_its_index() {
    let (mut one, mut other) = (guarded(), guarded());
    for node in [&mut one, &mut other] {
        assert!(created(&run_as(node, ALICE, Body::Put(put(b"a/1", b"v")))));
        let revision = node.reader().revision();
        assert!(matches!(
            refused(&run_as(node, ALICE, Body::Put(put(b"b", b"v")))),
            AuthError::Denied(_)
        ));
        // Proposed before authentication was enabled, or without credentials.
        assert_eq!(*refused(&node.put(b"a/2", b"v")), AuthError::NoCredentials);
        // The token is revoked while the command is in flight.
        assert!(run_as(node, ROOT, auth(AuthChange::DeleteToken(2))).result.is_ok());
        assert_eq!(
            *refused(&run_as(node, ALICE, Body::Put(put(b"a/2", b"v")))),
            AuthError::WrongCredentials
        );
        // The user is recreated and gets a new token.
        let delete = named("alice");
        for body in [
            auth(AuthChange::DeleteUser(delete)),
            put_user("alice", &["app"]),
            create_token("alice"),
        ] {
            assert!(run_as(node, ROOT, body).result.is_ok());
        }
        assert_eq!(
            *refused(&run_as(node, ALICE, Body::Put(put(b"a/2", b"v")))),
            AuthError::WrongCredentials
        );
        assert_eq!(node.reader().revision(), revision);
        // Internal commands require no permission.
        let evict = evict_up_to(0, TERM);
        assert_eq!(node.run(Body::Evict(evict)).result, Ok(Success::Done));
        // The same kind of command from an anonymous client does.
        let compact = Body::Compact(Compact { revision: 1 });
        assert_eq!(*refused(&run_as(node, CallerId::default(), compact)), AuthError::NoCredentials);
    }
    assert_eq!(one.records(), other.records());
}

#[test]
fn users_survive_restart_and_snapshot() {
    let node = guarded();
    let store = Arc::new(MemoryStore::new());
    store.write(batch_of(node.records())).unwrap();
    let credentials = |token: &str| Credentials::new(None, token);
    for state in [State::open(node.store.clone()).unwrap(), State::open(store).unwrap()] {
        assert_eq!(records_of(&state), node.records());
        let may = |token: &str, key: &[u8]| {
            let body = Body::Put(put(key, b""));
            let judged = state
                .reader()
                .authorize(Some(&credentials(token)), |need| facts::needs(&body, need));
            judged.is_ok()
        };
        let alice = token_text(2, "secret");
        assert_eq!(
            (may(&alice, b"a/1"), may(&alice, b"b"), may("mct_2_other", b"a/1")),
            (true, false, false)
        );
        assert!(state.reader().is_auth_enabled());
    }
}

#[test]
fn lease_without_keys_belongs_to_its_creator() {
    let mut node = guarded();
    run_as(&mut node, ROOT, put_user("bob", &["app"]));
    run_as(&mut node, ROOT, create_token("bob"));
    let bob = caller_id(3, 3);
    let granted = run_as(&mut node, ALICE, Body::LeaseGrant(LeaseGrant { ttl_ms: 1000, id: 7 }));
    assert!(granted.result.is_ok());
    let attach = |key: &[u8]| Body::Put(put_with_lease(key, b"", 7));
    assert_eq!(
        run_as(&mut node, bob, attach(b"a/1")).result,
        Err(CommandError::LeaseNotFound { id: 7 })
    );
    assert!(run_as(&mut node, ALICE, attach(b"a/1")).result.is_ok());
    // The permissions on the attached keys now apply.
    assert!(run_as(&mut node, bob, attach(b"a/2")).result.is_ok());
}

// ---- passwords and logins

fn login(user: &str, is_renewed: bool) -> Body {
    auth(AuthChange::CreateToken(CreateToken {
        user: user.to_owned(),
        hash: hash_of("secret").to_vec().into(),
        ttl_ms: 600_000,
        is_login: true,
        is_renewed,
        ..CreateToken::default()
    }))
}

fn set_password(user: &str, hash: &str) -> Body {
    auth(AuthChange::PutUser(PutUser {
        name: user.to_owned(),
        password: Some(hash.to_owned()),
        ..PutUser::default()
    }))
}

fn done(outcome: &CommandResult) -> AuthDone {
    let Ok(Success::Auth(done)) = outcome.result else {
        panic!("{outcome:?}");
    };
    done
}

#[test]
fn password_change_revokes_logins_but_not_independent_tokens() {
    let mut node = guarded();
    done(&run_as(&mut node, ROOT, set_password("alice", "one")));
    let password = node.reader().password_of("alice").unwrap().id;
    let knows = |password: u64| CallerId { token: password, ..ALICE };
    let made = done(&run_as(&mut node, knows(password), login("alice", false)));
    let write = |node: &mut Node, caller| run_as(node, caller, Body::Put(put(b"a/1", b"v"))).result;
    for token in [ALICE.token, password, made.token] {
        assert!(write(&mut node, knows(token)).is_ok(), "{token}");
    }
    // A change with the wrong password ID fails.
    let change = |old: u64| {
        auth(AuthChange::ChangePassword(ChangePassword {
            user: "alice".to_owned(),
            old,
            password: "two".to_owned(),
            ..ChangePassword::default()
        }))
    };
    assert_eq!(
        *refused(&run_as(&mut node, ALICE, change(password + 1))),
        AuthError::WrongCredentials
    );
    done(&run_as(&mut node, ALICE, change(password)));
    assert!(write(&mut node, ALICE).is_ok());
    for token in [password, made.token] {
        assert_eq!(
            write(&mut node, knows(token)),
            Err(CommandError::Auth(AuthError::WrongCredentials)),
            "{token}"
        );
    }
    // Disabling authentication and deleting the user also revoke logins.
    let again = done(&run_as(&mut node, ALICE, login("alice", true)));
    for body in [auth(AuthChange::Enable(false)), auth(AuthChange::Enable(true))] {
        done(&run_as(&mut node, ROOT, body));
    }
    assert!(write(&mut node, knows(again.token)).is_err());
    done(&run_as(&mut node, ALICE, login("alice", true)));
    let (name, conditions) = ("alice".to_owned(), None);
    done(&run_as(
        &mut node,
        ROOT,
        auth(AuthChange::DeleteUser(DeleteNamed { name, conditions })),
    ));
    assert!(node.reader().tokens(None).iter().all(|token| token.user == "root"));
}

#[test]
fn logins_keep_the_auth_revision_and_evict_the_oldest_login() {
    let mut node = guarded();
    let revision = node.reader().auth().1;
    let first = done(&run_as(&mut node, ALICE, login("alice", true)));
    for _ in 0..1000 {
        assert_eq!(done(&run_as(&mut node, ALICE, login("alice", true))).revision, revision);
    }
    let tokens = node.reader().tokens(Some("alice"));
    assert_eq!((tokens.len(), tokens[0].id), (1000, ALICE.token), "only logins are evicted");
    assert!(tokens[1].id > first.token);
}

#[test]
fn login_is_renewed_at_most_every_five_minutes() {
    let mut node = guarded();
    let made = done(&run_as(&mut node, ALICE, login("alice", true))).token;
    let ends = |node: &Node| {
        node.reader()
            .tokens(None)
            .into_iter()
            .find(|token| token.id == made)
            .map(|token| token.ends_ms)
    };
    let begun = ends(&node).unwrap() - 600_000;
    let renew = |node: &mut Node, after_ms: u64| {
        // The next entry comes ten milliseconds later.
        node.time_ms = begun + after_ms - 10;
        done(&run_as(node, ALICE, auth(AuthChange::RenewToken(made)))).token
    };
    let revision = node.reader().auth().1;
    assert_eq!(
        [299_999, 300_000, 300_001, 599_999, 600_000].map(|after| renew(&mut node, after)),
        [0, made, 0, 0, made]
    );
    assert_eq!(ends(&node), Some(begun + 1_200_000));
    assert_eq!((node.reader().auth().1, node.reader().next_token_end()), (revision, ends(&node)));
}

#[test]
fn token_with_a_short_ttl_is_renewed_after_half_of_it_from_level_4() {
    for (level, is_renewed) in [(3, false), (4, true)] {
        let mut node = guarded_at(level);
        let create = CreateToken {
            user: "alice".to_owned(),
            hash: vec![7; 32].into(),
            ttl_ms: 4_000,
            is_login: true,
            is_renewed: true,
            ..CreateToken::default()
        };
        let made = done(&run_as(&mut node, ALICE, auth(AuthChange::CreateToken(create)))).token;
        let renewed = [1_000, 1_000].map(|after_ms| {
            node.time_ms += after_ms;
            done(&run_as(&mut node, ALICE, auth(AuthChange::RenewToken(made)))).token == made
        });
        assert_eq!(renewed, [false, is_renewed], "level {level}");
    }
}

// ---- permission model

/// The alphabet of keys.
const BYTES: [u8; 3] = [0, b'a', b'b'];

fn keys(length: usize) -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = vec![Vec::new()];
    let mut longest = all.clone();
    for _ in 0..length {
        longest = longest
            .iter()
            .flat_map(|key| BYTES.map(|byte| [&key[..], &[byte]].concat()))
            .collect();
        all.extend(longest.iter().cloned());
    }
    all.remove(0);
    all
}

struct Random {
    random: StdRng,
    /// The keys from which ranges are built.
    short: Vec<Vec<u8>>,
    /// All possible range boundaries. Two different ranges differ in at least one of these keys.
    all: Vec<Vec<u8>>,
}

/// Bit sets of the keys that a generated request reads and writes.
#[derive(Default)]
struct Touched {
    read: u64,
    written: u64,
}

impl Random {
    fn key(&mut self) -> Vec<u8> {
        self.short.choose(&mut self.random).unwrap().clone()
    }

    /// A range that is not empty.
    fn span(&mut self) -> KeySpan {
        let (one, two) = (self.key(), self.key());
        match self.random.random_range(0..6) {
            0 => KeySpan::prefix(&one),
            1 => KeySpan::prefix(b""),
            2 => KeySpan {
                start: one.into(),
                end: None,
            },
            3 if one != two => key_range(one.clone().min(two.clone()), one.max(two)),
            _ => KeySpan::single(&one),
        }
    }

    fn within(&self, span: &KeySpan) -> u64 {
        let inside = |key: &Vec<u8>| *key >= span.start && span.end.as_ref().is_none_or(|end| **key < **end);
        let bits = self.all.iter().enumerate().filter(|(_, key)| inside(key));
        bits.fold(0, |bits, (at, _)| bits | 1 << at)
    }

    fn put(&mut self, touched: &mut Touched) -> Put {
        let key = self.key();
        let bit = self.within(&KeySpan::single(&key));
        touched.written |= bit;
        let (want_prev, has_condition) = (self.random.random_ratio(1, 4), self.random.random_ratio(1, 4));
        if want_prev || has_condition {
            touched.read |= bit;
        }
        Put {
            want_prev,
            conditions: has_condition.then(Conditions::default),
            ..put(&key, b"")
        }
    }

    fn delete_range(&mut self, touched: &mut Touched) -> DeleteRange {
        let span = self.span();
        touched.written |= self.within(&span);
        delete_span(span)
    }

    fn txn(&mut self, depth: usize, touched: &mut Touched) -> Txn {
        let mut txn = Txn::default();
        if self.random.random() {
            let key = self.key();
            let span = self.random.random_ratio(1, 3).then(|| self.span());
            touched.read |= self.within(span.as_ref().unwrap_or(&KeySpan::single(&key)));
            txn.compare.push(Compare {
                key: key.into(),
                span,
                ..Compare::default()
            });
        }
        for _ in 0..self.random.random_range(1..3) {
            let body = match self.random.random_range(0..4) {
                0 => TxnOpBody::Put(self.put(touched)),
                1 => TxnOpBody::Delete(self.delete_range(touched)),
                2 if depth > 0 => TxnOpBody::Txn(self.txn(depth - 1, touched)),
                _ => {
                    let span = self.span();
                    touched.read |= self.within(&span);
                    TxnOpBody::Get(get_span(span))
                }
            };
            let branch = if self.random.random() { &mut txn.then } else { &mut txn.or_else };
            branch.push(txn_op_of(body));
        }
        txn
    }

    fn request(&mut self) -> (Body, Touched) {
        let mut touched = Touched::default();
        let body = match self.random.random_range(0..3) {
            0 => Body::Put(self.put(&mut touched)),
            1 => Body::DeleteRange(self.delete_range(&mut touched)),
            _ => Body::Txn(self.txn(1, &mut touched)),
        };
        (body, touched)
    }
}

#[test]
fn permissions_match_a_key_by_key_model() {
    const ROLES: usize = 400;
    const REQUESTS: usize = 2500;
    let short = keys(2);
    let ends = short.iter().flat_map(|key| [KeySpan::single(key).end, KeySpan::prefix(key).end]);
    let mut all: Vec<Vec<u8>> = ends.flatten().map(|end| end.to_vec()).chain(short.iter().cloned()).collect();
    all.sort_unstable();
    all.dedup();
    assert!(all.len() <= 64, "{}", all.len());
    let mut random = Random {
        random: StdRng::seed_from_u64(27),
        short,
        all,
    };
    // All roles are tested with the same requests.
    let requests: Vec<(Body, Touched)> = (0..REQUESTS).map(|_| random.request()).collect();
    let credentials = Credentials::new(Some("alice"), &token_text(2, "secret"));
    let mut node = guarded();
    let mut allowed = 0;
    for _ in 0..ROLES {
        let (mut read, mut write) = (0, 0);
        let permissions = (0..random.random.random_range(1..8)).map(|_| {
            let span = random.span();
            let access = *[PermissionType::Read, PermissionType::Write, PermissionType::ReadWrite]
                .choose(&mut random.random)
                .unwrap();
            let bits = random.within(&span);
            read |= if access == PermissionType::Write { 0 } else { bits };
            write |= if access == PermissionType::Read { 0 } else { bits };
            permission(access, span)
        });
        let permissions: Vec<Permission> = permissions.collect();
        // A range can need several roles. The small roles of a user with many roles are merged.
        let mut roles = vec![Vec::new(); *[1, 3, 9].choose(&mut random.random).unwrap()];
        let used = random.random.random_range(1..=roles.len());
        for permission in &permissions {
            roles[random.random.random_range(0..used)].push(permission.clone());
        }
        let names: Vec<String> = (0..roles.len()).map(|n| format!("part{n}")).collect();
        let put_roles = names.iter().cloned().zip(roles).map(|(name, permissions)| {
            let conditions = None;
            auth(AuthChange::PutRole(PutRole {
                name,
                permissions,
                conditions,
            }))
        });
        for body in put_roles.chain([put_user("alice", &Vec::from_iter(names.iter().map(String::as_str)))]) {
            assert!(run_as(&mut node, ROOT, body).result.is_ok());
        }
        let reader = node.reader();
        for (body, touched) in &requests {
            let judged = reader.authorize(Some(&credentials), |need| facts::needs(body, need));
            let expected = touched.read & !read == 0 && touched.written & !write == 0;
            assert_eq!(judged.is_ok(), expected, "{permissions:?}\n{body:?}\n{judged:?}");
            allowed += usize::from(expected);
        }
    }
    assert!(
        allowed > ROLES * REQUESTS / 50,
        "only {allowed} requests are allowed, too few for a meaningful test"
    );
}
