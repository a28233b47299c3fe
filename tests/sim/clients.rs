//! Simulated clients. Each client sends one request at a time to a random member and reports the response to the oracles.

mod catch_up;
mod chosen_ids;
mod handover;
mod holders;
mod judging;
mod lagging_leader;
mod round_trips;

use std::collections::BTreeMap;

use bytes::Bytes;
use metcd_core::state::command::{
    Body, Command, Compact, Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, Idempotency, KeySpan, LeaseGrant,
    LeaseRevoke, Put, RevisionJump, Txn, TxnOp, TxnOpBody,
};
use metcd_core::state::outcome::{CommandError, CommandResult};

use crate::calls::{Answer, Request};
use crate::oracle::linear::{Expect, Value};
use crate::plan::{MS, Micros, SECOND};
use crate::world::{Event, World};

const ACCOUNTS: u64 = 4;
const DEPOSIT: i64 = 100;
/// Maximum number of leases per client.
const MAX_LEASES: usize = 3;

/// State of one client.
#[derive(Default)]
pub struct Client {
    pending: Option<Pending>,
    /// Key → revision and value as last read.
    known: BTreeMap<String, (u64, Value)>,
    /// Revision and balance of each bank account as last read.
    bank: Vec<(u64, i64)>,
    leases: Vec<u64>,
    last_revision: u64,
    /// The last completed write with an idempotency key, and its result.
    completed: Option<(Request, CommandResult)>,
    /// Finished operations.
    pub done: u64,
    /// The client sends one write and then stops.
    pub is_probe: bool,
    /// A write has returned a result.
    pub has_written: bool,
    holder: Option<holders::Holder>,
    chooser: Option<chosen_ids::Chooser>,
}

struct Pending {
    call: u64,
    intent: Intent,
    request: Request,
    /// Time of the first attempt, and the highest revision observed by then.
    asked: Micros,
    floor: u64,
    /// Target of the first attempt, and the number of elections until then.
    slot: usize,
    elections: usize,
    /// An earlier attempt has an unknown outcome.
    is_retried: bool,
}

/// A client operation.
#[derive(Debug, Clone)]
enum Intent {
    Read {
        key: String,
    },
    Put {
        key: String,
        value: u64,
        expect: Expect,
    },
    Delete {
        key: String,
        expect: Expect,
    },
    DeleteAll,
    /// Writes both keys if `key` has the value `seen`.
    Swap {
        key: String,
        seen: u64,
        value: u64,
        other: String,
        other_value: u64,
    },
    ReadBank,
    CreateBank {
        text: String,
    },
    Transfer {
        texts: [(String, String); 2],
    },
    Grant,
    PutLeased {
        key: String,
        text: String,
    },
    KeepAlive {
        lease: u64,
    },
    /// `lease` is its [identity](crate::oracle::lease::identity).
    TimeToLive {
        lease: u64,
    },
    Revoke,
    Compact,
    /// Jumps to a revision.
    RevisionJump {
        revision: u64,
    },
    /// Repeats a completed request with its idempotency key. It must return the same result and have no effect.
    Again {
        first: Box<CommandResult>,
        /// The session of the client has sent a later write, so the request can be rejected instead.
        is_confirmed: bool,
    },
}

/// Call ID of a client that is waiting before a retry.
const NO_CALL: u64 = 0;

impl World {
    /// Whether no client has a pending request.
    pub fn clients_are_idle(&self) -> bool {
        self.clients.iter().all(|client| client.pending.is_none())
    }

    /// Picks a random member, occasionally a stopped member.
    fn pick_member(&mut self) -> usize {
        match self.pick_live() {
            Some(slot) if !self.rng.chance(30) => slot,
            _ => self.rng.range(0, self.machines.len() as u64) as usize,
        }
    }

    pub fn pick_live(&mut self) -> Option<usize> {
        let live: Vec<usize> = (0..self.machines.len())
            .filter(|&slot| self.machines[slot].process.is_some() && !self.machines[slot].is_witness)
            .collect();
        self.rng.pick(&live).copied()
    }

    /// Starts the client's next operation.
    pub fn act(&mut self, client: usize) {
        if self.is_healed || self.clients[client].is_probe || self.clients[client].pending.is_some() {
            return;
        }
        if self.clients[client].holder.is_some() {
            return self.hold_leases(client);
        }
        if self.clients[client].chooser.is_some() {
            return self.reuse_lease_id(client);
        }
        let (intent, mut request) = self.choose(client);
        if let Request::Write(command, _) = &mut request
            && intent.may_have_key()
            && self.rng.chance(400)
        {
            let id = self.new_value();
            command.idempotency = Some(Idempotency {
                key: match client % 2 {
                    0 => format!("op-{id}"),
                    _ => format!("metcd-session:{client:032x}:{id}"),
                },
                fingerprint: Bytes::from(format!("v{id}")),
                max_entries: 100_000,
                max_bytes: 0,
            });
        }
        // Clients that renew leases use short timeouts to fail over quickly.
        let (shortest, longest) = if self.plan.keeps_leases() {
            (300 * MS, 2 * SECOND)
        } else {
            (SECOND, 8 * SECOND)
        };
        let timeout = self.rng.range(shortest, longest);
        self.ask(client, intent, request, timeout);
    }

    /// Adds a client for one request, and returns it.
    fn add_probe(&mut self) -> usize {
        self.clients.push(Client {
            is_probe: true,
            ..Client::default()
        });
        self.clients.len() - 1
    }

    /// Sends one put from a new client to the member in `slot`, and returns the client. No other operation uses the key.
    pub fn probe(&mut self, slot: usize, timeout: Micros) -> usize {
        let client = self.add_probe();
        let key = format!("p{client}");
        let (intent, request) = self.choose_put(key, Expect::Anything, None);
        self.ask_member(client, slot, intent, request, timeout);
        client
    }

    fn ask(&mut self, client: usize, intent: Intent, request: Request, timeout: Micros) {
        let slot = self.pick_member();
        self.ask_member(client, slot, intent, request, timeout);
    }

    fn ask_member(&mut self, client: usize, slot: usize, intent: Intent, request: Request, timeout: Micros) {
        let request = match request {
            Request::Write(command, _) => Request::Write(command, timeout),
            other => other,
        };
        self.trace(|| format!("c{client} sends to n{}: {intent:?}", slot + 1));
        self.begin_call(client, slot, intent, request, timeout);
        self.stats.operations += 1;
    }

    /// Sends a request, and records what the oracles need to judge its response.
    fn begin_call(&mut self, client: usize, slot: usize, intent: Intent, request: Request, timeout: Micros) {
        let floor = self.oracle.floor();
        let call = self.call(client, slot, request.clone(), timeout);
        self.clients[client].pending = Some(Pending {
            call,
            intent,
            request,
            asked: self.now,
            floor,
            slot,
            elections: self.oracle.raft.elections(),
            is_retried: false,
        });
    }

    /// Retries after a backoff, during which the leader may have changed.
    pub fn ask_again_now(&mut self, client: usize) {
        if let Some(pending) = self.clients[client].pending.take_if(|pending| pending.call == NO_CALL) {
            self.retry(client, pending);
        }
    }

    /// Resends the request with the same idempotency key to a random member.
    fn retry(&mut self, client: usize, mut pending: Pending) {
        let slot = self.pick_member();
        pending.call = self.call(client, slot, pending.request.clone(), 5 * SECOND);
        self.stats.retries += 1;
        self.stats.retries_elsewhere += u64::from(slot != pending.slot);
        self.stats.retries_in_later_terms += u64::from(self.oracle.raft.elections() > pending.elections);
        self.clients[client].pending = Some(pending);
    }

    /// Reads every key from every member at the end of a run.
    pub fn read_all_keys(&mut self) {
        for slot in 0..self.machines.len() {
            if self.machines[slot].process.is_none() || self.machines[slot].is_witness {
                continue;
            }
            for n in 0..=self.plan.keys {
                let client = self.clients.len();
                self.clients.push(Client::default());
                let key = key_name(n);
                let (intent, span) = if n == self.plan.keys {
                    (Intent::ReadBank, KeySpan::prefix(b"b"))
                } else {
                    (Intent::Read { key: key.clone() }, KeySpan::single(key.as_bytes()))
                };
                let request = read(span, true, 0);
                self.begin_call(client, slot, intent, request, 20 * SECOND);
            }
        }
    }

    fn new_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    fn choose(&mut self, client: usize) -> (Intent, Request) {
        let n = self.rng.range(0, self.plan.keys);
        let key = key_name(n);
        let known = self.clients[client].known.get(&key).copied();
        if self.rng.range(0, 100) < self.plan.lease_share {
            return self.choose_lease(client);
        }
        match self.rng.range(0, 91) {
            0..20 => self.choose_put(key, Expect::Anything, None),
            20..24 => self.choose_put(key, Expect::Absent, None),
            24..36 => match known {
                Some((revision, Some(value))) => self.choose_put(key, Expect::Is(value), Some(revision)),
                Some((_, None)) | None => self.choose_put(key, Expect::Present, None),
            },
            36..52 => choose_read(key, true, 0),
            52..57 => choose_read(key, false, 0),
            57..60 => choose_read(key, false, self.clients[client].last_revision),
            60..65 => choose_delete(key, Expect::Present, None),
            65..67 => match known {
                Some((revision, Some(value))) => choose_delete(key, Expect::Is(value), Some(revision)),
                Some((_, None)) | None => choose_read(key, true, 0),
            },
            67..68 => (
                Intent::DeleteAll,
                write(Body::DeleteRange(DeleteRange {
                    span: KeySpan::prefix(b"k"),
                    ..DeleteRange::default()
                })),
            ),
            68..74 => match known {
                Some((_, Some(seen))) => self.choose_swap(key, seen),
                Some((_, None)) | None => choose_read(key, true, 0),
            },
            74..80 => (Intent::ReadBank, read(KeySpan::prefix(b"b"), true, 0)),
            80..81 => (Intent::ReadBank, read(KeySpan::prefix(b"b"), false, 0)),
            81..90 => self.choose_transfer(client),
            _ => {
                let revision = self.clients[client].last_revision;
                if self.oracle.state.feature_level < 2 || self.last_value.is_multiple_of(2) {
                    return (Intent::Compact, write(Body::Compact(Compact { revision })));
                }
                // The target is sometimes below the current revision.
                let revision = revision + self.last_value % 1000;
                self.oracle.history.note_leap(revision);
                (
                    Intent::RevisionJump { revision },
                    write(Body::RevisionJump(RevisionJump { revision })),
                )
            }
        }
    }

    fn choose_put(&mut self, key: String, expect: Expect, revision: Option<u64>) -> (Intent, Request) {
        let value = self.new_value();
        let body = Body::Put(Put {
            key: key.clone().into(),
            value: text_of(value).into(),
            conditions: conditions(expect, revision),
            ..Put::default()
        });
        (Intent::Put { key, value, expect }, write(body))
    }

    fn choose_swap(&mut self, key: String, seen: u64) -> (Intent, Request) {
        let n = self.rng.range(0, self.plan.keys);
        let mut other = key_name(n);
        if other == key {
            other = key_name(self.plan.keys + 1);
        }
        let (value, other_value) = (self.new_value(), self.new_value());
        let txn = Txn {
            compare: vec![Compare {
                key: key.clone().into(),
                target: CompareTarget::Value as i32,
                op: CompareOp::Equal as i32,
                value: text_of(seen).into(),
                ..Compare::default()
            }],
            then: vec![put_op(&key, text_of(value)), put_op(&other, text_of(other_value))],
            ..Txn::default()
        };
        let txn = match self.oracle.state.feature_level >= 2 && value.is_multiple_of(2) {
            true => nest_last_operation(txn),
            false => txn,
        };
        let intent = Intent::Swap {
            key,
            seen,
            value,
            other,
            other_value,
        };
        (intent, write(Body::Txn(txn)))
    }

    fn choose_transfer(&mut self, client: usize) -> (Intent, Request) {
        let bank = &self.clients[client].bank;
        if bank.len() < ACCOUNTS as usize {
            let id = self.new_value();
            let text = format!("{DEPOSIT}:{id}");
            let compare = |n| version_is_zero(&account(n));
            let txn = Txn {
                compare: (0..ACCOUNTS).map(compare).collect(),
                then: (0..ACCOUNTS).map(|n| put_op(&account(n), text.clone())).collect(),
                ..Txn::default()
            };
            return (Intent::CreateBank { text }, write(Body::Txn(txn)));
        }
        let from = self.rng.range(0, ACCOUNTS);
        let to = (from + self.rng.range(1, ACCOUNTS)) % ACCOUNTS;
        let amount = self.rng.range(1, 20) as i64;
        let id = self.new_value();
        let bank = &self.clients[client].bank;
        let of = |n: u64, change: i64| (account(n), format!("{}:{id}", bank[n as usize].1 + change));
        let texts = [of(from, -amount), of(to, amount)];
        let compare = |n: u64| Compare {
            key: account(n).into(),
            target: CompareTarget::ModRevision as i32,
            op: CompareOp::Equal as i32,
            number: bank[n as usize].0,
            ..Compare::default()
        };
        let txn = Txn {
            compare: vec![compare(from), compare(to)],
            then: texts.iter().map(|(key, text)| put_op(key, text.clone())).collect(),
            ..Txn::default()
        };
        (Intent::Transfer { texts }, write(Body::Txn(txn)))
    }

    fn choose_lease(&mut self, client: usize) -> (Intent, Request) {
        let leases = self.clients[client].leases.clone();
        let Some(&lease) = self
            .rng
            .pick(&leases)
            .filter(|_| leases.len() >= MAX_LEASES || !self.rng.chance(300))
        else {
            let all = if self.plan.keeps_leases() {
                [2_000, 3_000, 5_000]
            } else {
                [500, 2_000, 10_000]
            };
            // The grant of a long lease keeps its recorded expiry.
            let ttl_ms = if self.rng.chance(100) {
                60_000
            } else {
                all[self.rng.range(0, 3) as usize]
            };
            return (Intent::Grant, write(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 0 })));
        };
        match self.rng.range(0, if self.plan.keeps_leases() { 40 } else { 10 }) {
            0..2 => {
                let (key, id) = (format!("l{lease}"), self.new_value());
                let text = format!("l:{id}");
                let body = Body::Put(Put {
                    key: key.clone().into(),
                    value: text.clone().into(),
                    lease,
                    ..Put::default()
                });
                (Intent::PutLeased { key, text }, write(body))
            }
            2 => {
                self.oracle.lease.note_revoked(lease);
                self.clients[client].leases.retain(|&other| other != lease);
                (Intent::Revoke, write(Body::LeaseRevoke(LeaseRevoke { id: lease })))
            }
            3..5 => (Intent::TimeToLive { lease }, Request::TimeToLive(lease)),
            _ => (Intent::KeepAlive { lease }, Request::KeepAlive(lease)),
        }
    }

    /// Handles a response.
    pub fn handle_response(&mut self, client: usize, call: u64, response: Answer) {
        let is_awaited = self.clients[client].pending.as_ref().is_some_and(|pending| pending.call == call);
        if !is_awaited {
            return;
        }
        let Some(mut pending) = self.clients[client].pending.take() else {
            return;
        };
        self.trace(|| format!("c{client} receives {response:?} for {:?}", pending.intent));
        let has_key = matches!(&pending.request, Request::Write(command, _) if command.idempotency.is_some());
        let failed = matches!(response, Answer::Unknown | Answer::NotApplied);
        // A request with an idempotency key is safe to retry.
        if failed && has_key && (self.is_healed || self.rng.chance(800)) {
            pending.is_retried |= matches!(response, Answer::Unknown);
            if self.is_healed || self.rng.chance(700) {
                return self.retry(client, pending);
            }
            pending.call = NO_CALL;
            self.clients[client].pending = Some(pending);
            let at = self.now + self.rng.skewed(100 * MS, 8 * SECOND);
            return self.schedule(at, Event::Retry { client });
        }
        // A rejected retry does not rule out that an earlier attempt took effect.
        let response = if pending.is_retried && matches!(response, Answer::NotApplied) {
            Answer::Unknown
        } else {
            response
        };
        let outcome = match &response {
            Answer::Outcome(outcome) if has_key => Some(outcome.clone()),
            _ => None,
        };
        self.clients[client].has_written |= matches!(response, Answer::Outcome(_));
        let acts_at = self
            .advance_holder(client, &response)
            .or_else(|| self.advance_chooser(client, &pending, &response));
        if let Err(fault) = self.judge(client, &pending, response) {
            self.violation(fault);
        }
        self.clients[client].done += 1;
        if let Some(outcome) = outcome {
            if pending.is_retried && outcome.replayed {
                *self.stats.replays.entry(pending.intent.kind()).or_default() += 1;
            }
            if is_remembered(&outcome) && !matches!(pending.intent, Intent::Again { .. }) {
                let latest = (pending.request, outcome);
                let earlier = self.clients[client].completed.replace(latest.clone());
                // Simulates a proxy that duplicates a completed request, at once or after the next write.
                if !self.is_healed && self.rng.chance(150) {
                    let ((request, first), is_confirmed) = match earlier {
                        Some(earlier) if self.rng.chance(400) => (earlier, client % 2 == 1),
                        _ => (latest, false),
                    };
                    let first = Box::new(first);
                    return self.ask(client, Intent::Again { first, is_confirmed }, request, 5 * SECOND);
                }
            }
        }
        let at = acts_at.unwrap_or_else(|| self.now + self.rng.skewed(MS, self.plan.think));
        self.schedule(at, Event::Act { client });
    }
}

impl Intent {
    /// Returns the values that the operation writes.
    fn texts(&self) -> Vec<String> {
        match self {
            Intent::Put { value, .. } => vec![text_of(*value)],
            Intent::Swap { value, other_value, .. } => vec![text_of(*value), text_of(*other_value)],
            Intent::Transfer { texts } => texts.iter().map(|(_, text)| text.clone()).collect(),
            Intent::CreateBank { text } | Intent::PutLeased { text, .. } => vec![text.clone()],
            Intent::Read { .. }
            | Intent::Delete { .. }
            | Intent::DeleteAll
            | Intent::ReadBank
            | Intent::Grant
            | Intent::KeepAlive { .. }
            | Intent::TimeToLive { .. }
            | Intent::Revoke
            | Intent::Compact
            | Intent::RevisionJump { .. }
            | Intent::Again { .. } => Vec::new(),
        }
    }

    /// Whether the operation can carry an idempotency key.
    fn may_have_key(&self) -> bool {
        match self {
            Intent::Put { .. }
            | Intent::Delete { .. }
            | Intent::DeleteAll
            | Intent::Swap { .. }
            | Intent::CreateBank { .. }
            | Intent::Transfer { .. }
            | Intent::Grant
            | Intent::PutLeased { .. } => true,
            Intent::Read { .. }
            | Intent::ReadBank
            | Intent::KeepAlive { .. }
            | Intent::TimeToLive { .. }
            | Intent::Revoke
            | Intent::Compact
            | Intent::RevisionJump { .. }
            | Intent::Again { .. } => false,
        }
    }

    /// Returns the category for statistics.
    fn kind(&self) -> &'static str {
        match self {
            Intent::Put { expect, .. } | Intent::Delete { expect, .. } if matches!(expect, Expect::Is(_) | Expect::Absent) => {
                "conditional write"
            }
            Intent::Put { .. } | Intent::PutLeased { .. } => "put",
            Intent::Delete { .. } | Intent::DeleteAll => "delete",
            Intent::Swap { .. } | Intent::CreateBank { .. } | Intent::Transfer { .. } => "transaction",
            Intent::Grant => "grant",
            _ => "other",
        }
    }
}

/// Whether the server stores this result for retries.
fn is_remembered(outcome: &CommandResult) -> bool {
    match &outcome.result {
        Ok(_) => true,
        Err(rejection) => matches!(
            rejection,
            CommandError::NotFound | CommandError::PreconditionFailed { .. } | CommandError::LeaseNotFound { .. }
        ),
    }
}

fn key_name(n: u64) -> String {
    format!("k{n}")
}

fn account(n: u64) -> String {
    format!("b{n}")
}

/// Some values are large enough to be compressed.
fn text_of(value: u64) -> String {
    format!("v{value}{}", " ".repeat(if value % 64 == 63 { 2048 } else { 0 }))
}

fn value_of(text: &str) -> Value {
    text.strip_prefix('v')?
        .trim_end()
        .parse()
        .ok()
        .filter(|value| text == text_of(*value))
}

fn amount_of(value: &[u8]) -> i64 {
    let text = String::from_utf8_lossy(value);
    text.split(':')
        .next()
        .and_then(|amount| amount.parse().ok())
        .unwrap_or(i64::MIN / 1000)
}

fn write(body: Body) -> Request {
    let command = Command {
        seq: 0,
        idempotency: None,
        caller: None,
        body: Some(body),
    };
    Request::Write(command, 0)
}

fn read(span: KeySpan, barrier: bool, min_revision: u64) -> Request {
    Request::Read {
        span,
        barrier,
        min_revision,
    }
}

fn choose_read(key: String, barrier: bool, min_revision: u64) -> (Intent, Request) {
    let request = read(KeySpan::single(key.as_bytes()), barrier, min_revision);
    (Intent::Read { key }, request)
}

fn choose_delete(key: String, expect: Expect, revision: Option<u64>) -> (Intent, Request) {
    let body = Body::Delete(Delete {
        key: key.clone().into(),
        conditions: revision.and_then(|revision| conditions(expect, Some(revision))),
        want_prev: false,
    });
    (Intent::Delete { key, expect }, write(body))
}

fn conditions(expect: Expect, revision: Option<u64>) -> Option<Conditions> {
    let mut conditions = Conditions::default();
    match expect {
        Expect::Anything => return None,
        Expect::Present => conditions.if_match_any = true,
        Expect::Absent => conditions.if_none_match_any = true,
        Expect::Is(_) => conditions.if_match.extend(revision),
    }
    Some(conditions)
}

pub fn plain_put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
    Put {
        key: key.into(),
        value: value.into(),
        ..Put::default()
    }
}

fn put_op(key: &str, text: String) -> TxnOp {
    let put = plain_put(key.to_owned(), text);
    TxnOp {
        body: Some(TxnOpBody::Put(put)),
    }
}

/// Moves the last operation into a nested transaction with the same comparisons, which must not see the preceding puts.
fn nest_last_operation(mut txn: Txn) -> Txn {
    let inner = Txn {
        compare: txn.compare.clone(),
        then: txn.then.pop().into_iter().collect(),
        ..Txn::default()
    };
    txn.then.push(TxnOp {
        body: Some(TxnOpBody::Txn(inner)),
    });
    txn
}

fn version_is_zero(key: &str) -> Compare {
    Compare {
        key: Bytes::copy_from_slice(key.as_bytes()),
        target: CompareTarget::Version as i32,
        op: CompareOp::Equal as i32,
        ..Compare::default()
    }
}
