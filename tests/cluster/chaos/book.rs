//! Records client responses and watch events for the oracles that the simulation also uses (`tests/harness`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metcd_harness::oracles::Micros;
use metcd_harness::oracles::floor::Floor;
use metcd_harness::oracles::history::{History, KeyChange};
use metcd_harness::oracles::linear::{Action, Checked, Expect, Linear};
use parking_lot::Mutex;
use serde_json::Value;

use super::asking::{Answer, Done};

/// Keys in use at a time.
pub const SLOTS: u64 = 6;
/// A key is retired after this number of operations or unknown outcomes. This bounds the linearizability search in runs of any length.
const OPERATIONS_OF_A_KEY: u64 = 300;
const UNKNOWN_OF_A_KEY: u64 = 6;

/// The server counts a lease's time in whole milliseconds.
const ROUNDING: Micros = 2_000;

pub const ACCOUNTS: usize = 4;
pub const DEPOSIT: i64 = 100;

/// Time of a request's first attempt, and the highest revision observed by then.
#[derive(Clone, Copy)]
pub struct Asked {
    pub at: Micros,
    floor: u64,
}

#[derive(Default)]
struct Slot {
    generation: u64,
    operations: u64,
    unknown: u64,
}

/// Statistics of a run.
#[derive(Debug, Default, Clone)]
pub struct Tallies {
    pub operations: u64,
    pub retries: u64,
    pub replayed: u64,
    pub refused: u64,
    pub not_applied: u64,
    pub unknown: u64,
    pub transfers: u64,
    pub bank_reads: u64,
    pub leases: u64,
    pub renewals: u64,
    pub expired: u64,
    pub streams: u64,
    pub watched: u64,
}

#[derive(Default)]
struct Inner {
    linear: Linear,
    history: History,
    floor: Floor,
    slots: [Slot; SLOTS as usize],
    keys: BTreeSet<String>,
    /// Events of prefix watches, for the final check.
    watched: BTreeMap<String, Vec<(u64, Vec<KeyChange>)>>,
    /// Leases by attached key.
    leases: BTreeMap<String, Lease>,
    tallies: Tallies,
    fault: Option<String>,
}

#[derive(Default)]
struct Lease {
    /// Earliest allowed expiry.
    until: Micros,
    /// Time at which the expiry was first observed.
    gone: Option<Micros>,
}

pub struct Book {
    begun: Instant,
    last_time: AtomicU64,
    last_value: AtomicU64,
    inner: Mutex<Inner>,
}

/// An account's balance and the revision that a transfer compares.
#[derive(Clone, Copy)]
pub struct Account {
    pub mod_revision: u64,
    pub amount: i64,
}

impl Book {
    pub fn new() -> Book {
        Book {
            begun: Instant::now(),
            last_time: AtomicU64::new(0),
            last_value: AtomicU64::new(0),
            inner: Mutex::default(),
        }
    }

    /// Returns a strictly increasing timestamp.
    pub fn now(&self) -> Micros {
        let elapsed = self.begun.elapsed().as_micros() as Micros;
        let later = |last: Micros| elapsed.max(last + 1);
        let last = self
            .last_time
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |last| Some(later(last)));
        last.map_or(elapsed, later)
    }

    /// Returns a unique value.
    pub fn new_value(&self) -> u64 {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The key of a slot for the next operation.
    pub fn key(&self, slot: u64) -> String {
        let mut inner = self.inner.lock();
        let current = &mut inner.slots[slot as usize];
        if current.operations >= OPERATIONS_OF_A_KEY || current.unknown >= UNKNOWN_OF_A_KEY {
            *current = Slot {
                generation: current.generation + 1,
                ..Slot::default()
            };
        }
        current.operations += 1;
        let key = key_name(slot, current.generation);
        inner.keys.insert(key.clone());
        key
    }

    /// All keys that were ever in use.
    pub fn keys(&self) -> BTreeSet<String> {
        self.inner.lock().keys.clone()
    }

    /// Records the start of a request.
    pub fn asked(&self) -> Asked {
        let mut inner = self.inner.lock();
        inner.tallies.operations += 1;
        let floor = inner.floor.known();
        drop(inner);
        Asked { at: self.now(), floor }
    }

    /// Runs a check and keeps the first violation.
    fn judge(&self, look: impl FnOnce(&mut Inner, Micros) -> Result<(), String>) {
        let now = self.now();
        let mut inner = self.inner.lock();
        if let Err(fault) = look(&mut inner, now) {
            inner.fault.get_or_insert(fault);
        }
    }

    pub fn fault(&self, fault: String) {
        self.judge(|_, _| Err(fault));
    }

    pub fn tally(&self, count: impl FnOnce(&mut Tallies)) {
        count(&mut self.inner.lock().tallies);
    }

    pub fn tallies(&self) -> Tallies {
        self.inner.lock().tallies.clone()
    }

    /// Panics if a violation was recorded.
    pub fn check(&self) {
        if let Some(fault) = &self.inner.lock().fault {
            panic!("{fault}");
        }
    }

    pub fn put(&self, requested: Asked, key: &str, value: u64, expect: Expect, response: &Answer) {
        self.judge(|inner, now| {
            let (action, revision, is_change) = match response {
                Answer::Done(done) => {
                    inner.history.note_acknowledged(key, Some(&text_of(value)), done.revision);
                    (
                        write(expect, Some(value), Some(true), Some(done.status != 201)),
                        done.revision,
                        true,
                    )
                }
                Answer::Refused { revision, .. } => {
                    inner.tallies.refused += 1;
                    inner.history.note_refused(&text_of(value))?;
                    (write(expect, Some(value), Some(false), None), *revision, false)
                }
                Answer::NotApplied => return inner.not_applied(&[text_of(value)]),
                Answer::Unknown => {
                    inner.note_unknown(requested, key, expect, Some(value));
                    return Ok(());
                }
            };
            inner.linear.note(key, requested.at, now, action);
            inner.floor.note(revision, requested.floor, is_change, "a put")
        });
    }

    pub fn delete(&self, requested: Asked, key: &str, expect: Expect, response: &Answer) {
        self.judge(|inner, now| {
            let (action, revision, is_change) = match response {
                Answer::Done(done) => {
                    inner.history.note_acknowledged(key, None, done.revision);
                    (write(expect, None, Some(true), Some(true)), done.revision, true)
                }
                Answer::Refused { code, revision } => {
                    inner.tallies.refused += 1;
                    let action = if code == "not_found" {
                        Action::Read(None)
                    } else {
                        write(expect, None, Some(false), None)
                    };
                    (action, *revision, false)
                }
                Answer::NotApplied => return inner.not_applied(&[]),
                Answer::Unknown => {
                    inner.note_unknown(requested, key, expect, None);
                    return Ok(());
                }
            };
            inner.linear.note(key, requested.at, now, action);
            inner.floor.note(revision, requested.floor, is_change, "a delete")
        });
    }

    /// Records a read and returns its revision and value.
    pub fn read(&self, requested: Asked, key: &str, is_linearizable: bool, response: &Answer) -> Option<(u64, u64)> {
        let (revision, found) = seen(response)?;
        let value = found.as_ref().and_then(|(_, text)| value_of(text));
        self.judge(|inner, now| {
            let text = found.as_ref().map(|(_, text)| text.as_str());
            inner.history.note_seen(revision, key, text, "a client");
            if !is_linearizable {
                return Ok(());
            }
            inner.linear.note(key, requested.at, now, Action::Read(value));
            inner.floor.note(revision, requested.floor, false, "a read")
        });
        found.and_then(|(mod_revision, _)| Some((mod_revision, value?)))
    }

    /// Records a linearizable list as a read of every key.
    pub fn read_all(&self, requested: Asked, found: &BTreeMap<String, (String, u64)>) {
        self.judge(|inner, now| {
            for key in &inner.keys {
                let value = found.get(key).and_then(|(text, _)| value_of(text));
                inner.linear.note(key, requested.at, now, Action::Read(value));
            }
            Ok(())
        });
    }

    /// Records a transaction that writes two keys if the first has the expected value.
    pub fn swap(&self, requested: Asked, (key, seen, value): (&str, u64, u64), (other, other_value): (&str, u64), response: &Answer) {
        self.judge(|inner, now| {
            let texts = [text_of(value), text_of(other_value)];
            let (succeeded, revision) = match response {
                Answer::Done(done) => (succeeded(done)?, done.revision),
                Answer::Refused { code, .. } => return Err(format!("a transaction returned {code}")),
                Answer::NotApplied => return inner.not_applied(&texts),
                Answer::Unknown => {
                    inner.note_unknown(requested, key, Expect::Is(seen), Some(value));
                    inner.note_unknown(requested, other, Expect::Anything, Some(other_value));
                    return Ok(());
                }
            };
            let action = write(Expect::Is(seen), Some(value), Some(succeeded), None);
            inner.linear.note(key, requested.at, now, action);
            if succeeded {
                let action = write(Expect::Anything, Some(other_value), Some(true), None);
                inner.linear.note(other, requested.at, now, action);
                for (key, text) in [key, other].iter().zip(&texts) {
                    inner.history.note_acknowledged(key, Some(text), revision);
                }
            } else {
                inner.tallies.refused += 1;
                inner.refuse(&texts)?;
            }
            inner.floor.note(revision, requested.floor, succeeded, "a transaction")
        });
    }

    /// Checks a read of the bank and returns the accounts in order.
    pub fn bank(&self, requested: Asked, is_linearizable: bool, response: &Answer) -> Option<Vec<Account>> {
        let Answer::Done(done) = response else { return None };
        let list: Value = serde_json::from_slice(&done.body).unwrap_or(Value::Null);
        let revision = list["revision"].as_u64().unwrap_or(0);
        let kvs = list["kvs"].as_array().cloned().unwrap_or_default();
        let text = |kv: &Value, name: &str| kv[name].as_str().unwrap_or_default().to_owned();
        let accounts: Vec<Account> = kvs
            .iter()
            .map(|kv| Account {
                mod_revision: kv["mod_revision"].as_u64().unwrap_or(0),
                amount: amount_of(&text(kv, "value")),
            })
            .collect();
        self.judge(|inner, _| {
            inner.tallies.bank_reads += 1;
            for kv in &kvs {
                let value = text(kv, "value");
                inner
                    .history
                    .note_seen(revision, &text(kv, "key"), Some(&value), "a reader of the bank");
            }
            let total: i64 = accounts.iter().map(|account| account.amount).sum();
            if accounts.len() != ACCOUNTS || total != ACCOUNTS as i64 * DEPOSIT {
                return Err(format!("the bank is {list}"));
            }
            if is_linearizable {
                inner.floor.note(revision, requested.floor, false, "a list")?;
            }
            Ok(())
        });
        (accounts.len() == ACCOUNTS).then_some(accounts)
    }

    /// Records a transaction that writes the accounts if they are unchanged.
    pub fn transfer(&self, requested: Asked, writes: &[(String, String)], response: &Answer) {
        self.judge(|inner, _| {
            let texts: Vec<String> = writes.iter().map(|(_, text)| text.clone()).collect();
            match response {
                Answer::Done(done) if succeeded(done)? => {
                    inner.tallies.transfers += 1;
                    for (key, text) in writes {
                        inner.history.note_acknowledged(key, Some(text), done.revision);
                    }
                    inner.floor.note(done.revision, requested.floor, true, "a transfer")
                }
                Answer::Done(_) => inner.refuse(&texts),
                Answer::Refused { code, .. } => Err(format!("a transfer returned {code}")),
                Answer::NotApplied => inner.not_applied(&texts),
                Answer::Unknown => {
                    inner.tallies.unknown += 1;
                    Ok(())
                }
            }
        });
    }

    /// Records a write to a single-client key, which is excluded from the linearizability search.
    pub fn own_put(&self, requested: Asked, key: &str, text: &str, response: &Answer) {
        self.judge(|inner, _| match response {
            Answer::Done(done) => {
                inner.history.note_acknowledged(key, Some(text), done.revision);
                inner.floor.note(done.revision, requested.floor, true, "a put")
            }
            Answer::Refused { .. } => inner.refuse(&[text.to_owned()]),
            Answer::NotApplied => inner.not_applied(&[text.to_owned()]),
            Answer::Unknown => {
                inner.tallies.unknown += 1;
                Ok(())
            }
        });
    }

    /// Records a read of a single-client key.
    pub fn own_read(&self, requested: Asked, key: &str, response: &Answer) {
        let Some((revision, found)) = seen(response) else { return };
        self.judge(|inner, _| {
            let text = found.as_ref().map(|(_, text)| text.as_str());
            inner.history.note_seen(revision, key, text, "the owner of a lease");
            inner.floor.note(revision, requested.floor, false, "a read")
        });
    }

    /// Records that a grant or renewal guarantees the lease until `until`.
    pub fn promised(&self, key: &str, until: Micros) {
        self.judge(|inner, _| {
            let lease = inner.leases.entry(key.to_owned()).or_default();
            lease.until = lease.until.max(until);
            inner.check_lease(key)
        });
    }

    /// Records that a response showed an expired lease.
    pub fn gone(&self, key: &str) {
        self.judge(|inner, now| inner.note_gone(key, now));
    }

    pub fn note_acknowledged(&self, key: &str, text: &str, revision: u64) {
        self.inner.lock().history.note_acknowledged(key, Some(text), revision);
    }

    pub fn note_refused(&self, text: &str) {
        self.judge(|inner, _| inner.history.note_refused(text));
    }

    /// Records a revision that a watch delivered.
    pub fn watched(&self, prefix: &str, revision: u64, mut changes: Vec<KeyChange>) {
        // The history requires distinct values, but the clients of a lock choose their own.
        for (_, value) in changes.iter_mut().filter(|(key, _)| key.starts_with(super::locks::PREFIX)) {
            *value = value.take().map(|value| format!("{value} at {revision}"));
        }
        self.judge(|inner, now| {
            inner.tallies.watched += 1;
            for (key, _) in changes.iter().filter(|(_, value)| value.is_none()) {
                inner.note_gone(key, now)?;
            }
            if prefix.is_empty() {
                return inner.history.take(revision, changes);
            }
            inner.watched.entry(prefix.to_owned()).or_default().push((revision, changes));
            Ok(())
        });
    }

    /// Returns the last revision up to `until` that changed the prefix, according to the unfiltered watches.
    pub fn last_change(&self, prefix: &str, until: u64) -> u64 {
        let changes = self.inner.lock().history.between(prefix, 1, until);
        changes.last().map_or(1, |(revision, _)| *revision)
    }

    /// Runs the checks that need the complete history. All watches must have reached `end`.
    pub fn check_end(&self, end: u64) -> Result<Checked, String> {
        let mut inner = self.inner.lock();
        if let Some(fault) = inner.fault.take() {
            return Err(fault);
        }
        inner.history.check_end()?;
        for (prefix, found) in &inner.watched {
            let found: Vec<_> = found.iter().filter(|(revision, _)| *revision <= end).cloned().collect();
            if found != inner.history.between(prefix, 1, end) {
                return Err(format!("the watch of {prefix} differs from the history: {} revisions", found.len()));
            }
        }
        inner.linear.check()
    }
}

impl Inner {
    fn note_unknown(&mut self, requested: Asked, key: &str, expect: Expect, to: Option<u64>) {
        self.tallies.unknown += 1;
        for (number, slot) in self.slots.iter_mut().enumerate() {
            slot.unknown += u64::from(key == key_name(number as u64, slot.generation));
        }
        self.linear.note(key, requested.at, Micros::MAX, write(expect, to, None, None));
    }

    /// Keys without a lease can be deleted at any time.
    fn note_gone(&mut self, key: &str, now: Micros) -> Result<(), String> {
        if let Some(lease) = self.leases.get_mut(key) {
            lease.gone.get_or_insert(now);
        }
        self.check_lease(key)
    }

    fn check_lease(&self, key: &str) -> Result<(), String> {
        match self.leases.get(key) {
            Some(&Lease { until, gone: Some(gone) }) if gone + ROUNDING < until => Err(format!(
                "{key} was deleted at {gone} us, but its lease was guaranteed until {until} us"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn not_applied(&mut self, texts: &[String]) -> Result<(), String> {
        self.tallies.not_applied += 1;
        self.refuse(texts)
    }

    fn refuse(&mut self, texts: &[String]) -> Result<(), String> {
        texts.iter().try_for_each(|text| self.history.note_refused(text))
    }
}

/// Returns the store revision of a GET, and the key's revision and value if it exists.
fn seen(response: &Answer) -> Option<(u64, Option<(u64, String)>)> {
    match response {
        Answer::Done(done) => {
            let text = String::from_utf8_lossy(&done.body).into_owned();
            Some((done.revision, Some((done.mod_revision, text))))
        }
        Answer::Refused { revision, .. } => Some((*revision, None)),
        Answer::NotApplied | Answer::Unknown => None,
    }
}

fn succeeded(done: &Done) -> Result<bool, String> {
    let body: Value = serde_json::from_slice(&done.body).unwrap_or(Value::Null);
    let odd = || format!("a transaction returned {}", String::from_utf8_lossy(&done.body));
    body["succeeded"].as_bool().ok_or_else(odd)
}

fn write(expect: Expect, to: Option<u64>, happened: Option<bool>, existed: Option<bool>) -> Action {
    Action::Write {
        expect,
        to,
        happened,
        existed,
    }
}

fn key_name(slot: u64, generation: u64) -> String {
    format!("k{slot}-{generation}")
}

pub fn text_of(value: u64) -> String {
    format!("v{value}")
}

fn value_of(text: &str) -> Option<u64> {
    text.strip_prefix('v')?.parse().ok()
}

pub fn account(n: usize) -> String {
    format!("bank/{n}")
}

fn amount_of(text: &str) -> i64 {
    let amount = text.split(':').next().and_then(|amount| amount.parse().ok());
    amount.unwrap_or(i64::MIN / 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(status: u16, revision: u64, body: &str) -> Answer {
        Answer::Done(Done {
            status,
            revision,
            mod_revision: revision,
            is_replayed: false,
            body: body.to_owned().into(),
        })
    }

    fn absent(revision: u64) -> Answer {
        Answer::Refused {
            code: "not_found".to_owned(),
            revision,
        }
    }

    /// Records the watch event of a put.
    fn shown(book: &Book, revision: u64, key: &str, value: u64) {
        book.watched("", revision, vec![(key.to_owned(), Some(text_of(value)))]);
    }

    /// Records two puts of one key, with the values 1 and 2.
    fn two_puts() -> (Book, String) {
        let book = Book::new();
        let key = book.key(0);
        for (value, status) in [(1, 201), (2, 204)] {
            book.put(book.asked(), &key, value, Expect::Anything, &done(status, value + 1, ""));
            shown(&book, value + 1, &key, value);
        }
        (book, key)
    }

    #[test]
    fn valid_history_is_accepted() {
        let (book, key) = two_puts();
        book.read(book.asked(), &key, true, &done(200, 3, "v2"));
        book.read(book.asked(), &key, false, &done(200, 2, "v1"));
        book.put(book.asked(), &key, 3, Expect::Anything, &Answer::NotApplied);
        book.put(book.asked(), &key, 4, Expect::Is(2), &Answer::Unknown);
        book.read(book.asked(), &key, true, &done(200, 3, "v2"));
        shown(&book, 4, &key, 4);
        book.read(book.asked(), &key, true, &done(200, 4, "v4"));
        let checked = book.check_end(4).unwrap();
        assert_eq!((checked.operations, checked.given_up), (6, 0));
    }

    #[test]
    fn stale_read_is_detected_at_any_revision() {
        for response in [done(200, 3, "v1"), done(200, 2, "v1"), absent(3)] {
            let (book, key) = two_puts();
            book.read(book.asked(), &key, true, &response);
            assert!(book.check_end(3).is_err());
        }
    }

    #[test]
    fn stale_read_is_detected_by_the_linearizability_search() {
        let (book, key) = two_puts();
        book.read(book.asked(), &key, true, &done(200, 3, "v1"));
        assert!(book.inner.lock().linear.check().is_err());
    }

    #[test]
    fn lost_write_is_detected() {
        let (book, key) = two_puts();
        book.put(book.asked(), &key, 3, Expect::Anything, &done(204, 4, ""));
        assert!(book.check_end(3).is_err(), "detected by a watch");
        book.read(book.asked(), &key, true, &done(200, 4, "v2"));
        assert!(book.inner.lock().linear.check().is_err(), "detected by a read");
    }

    #[test]
    fn visible_write_that_returned_not_applied_is_detected() {
        let (book, key) = two_puts();
        book.put(book.asked(), &key, 3, Expect::Anything, &Answer::NotApplied);
        book.read(book.asked(), &key, true, &done(200, 4, "v3"));
        assert!(book.inner.lock().linear.check().is_err(), "detected by a read");
        shown(&book, 4, &key, 3);
        assert!(book.check_end(4).is_err(), "detected by a watch");
    }

    #[test]
    fn duplicate_write_is_detected() {
        let (book, key) = two_puts();
        shown(&book, 4, &key, 1);
        assert!(book.check_end(4).is_err(), "detected by a watch");
        book.read(book.asked(), &key, true, &done(200, 4, "v2"));
        book.read(book.asked(), &key, true, &done(200, 4, "v1"));
        assert!(book.inner.lock().linear.check().is_err(), "detected by two reads");
    }

    #[test]
    fn wrongly_evaluated_condition_is_detected() {
        let (book, key) = two_puts();
        book.put(book.asked(), &key, 3, Expect::Is(1), &done(204, 4, ""));
        assert!(book.inner.lock().linear.check().is_err());
        let (book, key) = two_puts();
        let failed = Answer::Refused {
            code: "precondition_failed".to_owned(),
            revision: 3,
        };
        book.delete(book.asked(), &key, Expect::Is(2), &failed);
        assert!(book.inner.lock().linear.check().is_err());
    }

    #[test]
    fn gap_in_a_prefix_watch_is_detected() {
        let change = |value| vec![("k0-0".to_owned(), Some(text_of(value)))];
        let (book, _) = two_puts();
        book.watched("k", 2, change(1));
        assert!(book.check_end(3).is_err());
        book.watched("k", 3, change(2));
        assert!(book.check_end(3).is_ok());
        assert_eq!((book.last_change("k", 9), book.last_change("x", 9)), (3, 1));
    }

    #[test]
    fn wrong_bank_total_is_detected() {
        let list = |amounts: [i64; ACCOUNTS]| {
            let kv =
                |(n, amount): (usize, &i64)| serde_json::json!({ "key": account(n), "value": format!("{amount}:{n}"), "mod_revision": 2 });
            let kvs: Vec<Value> = amounts.iter().enumerate().map(kv).collect();
            done(200, 2, &serde_json::json!({ "revision": 2, "kvs": kvs }).to_string())
        };
        let book = Book::new();
        let accounts = book.bank(book.asked(), true, &list([90, 110, 100, 100])).unwrap();
        assert_eq!(accounts[1].amount, 110);
        assert_eq!(book.inner.lock().fault, None);
        book.bank(book.asked(), true, &list([90, 100, 100, 100]));
        assert!(book.inner.lock().fault.is_some());
    }

    #[test]
    fn early_lease_expiry_is_detected_in_either_order() {
        let far = 1 << 40;
        let book = Book::new();
        book.promised("lease/1", 0);
        book.gone("lease/1");
        assert_eq!(book.inner.lock().fault, None);
        book.promised("lease/1", far);
        assert!(book.inner.lock().fault.is_some());
        let book = Book::new();
        book.promised("lease/1", far);
        book.watched("", 2, vec![("lease/2".to_owned(), None)]);
        assert_eq!(book.inner.lock().fault, None);
        book.watched("", 3, vec![("lease/1".to_owned(), None)]);
        assert!(book.inner.lock().fault.is_some());
    }

    #[test]
    fn key_is_retired_after_too_many_unknown_outcomes() {
        let book = Book::new();
        let first = book.key(0);
        for value in 0..UNKNOWN_OF_A_KEY {
            assert_eq!(book.key(0), first);
            book.put(book.asked(), &first, value, Expect::Anything, &Answer::Unknown);
        }
        assert_ne!(book.key(0), first);
        assert_eq!(book.keys().len(), 2);
        assert!(book.check_end(1).is_ok());
    }
}
