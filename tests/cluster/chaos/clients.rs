//! Chaos clients. Each sends one request at a time to a random member and records the response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metcd_harness::oracles::linear::Expect;
use metcd_harness::{SOON, eventually};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::asking::{Answer, ask};
use super::book::{ACCOUNTS, Account, Book, DEPOSIT, SLOTS, account, text_of};
use crate::Seed;

/// Time that a client waits beyond the server-side timeout before it records an unknown outcome.
const TIMEOUT: Duration = Duration::from_secs(2);

pub struct Client {
    pub book: Arc<Book>,
    pub seed: Seed,
    http: reqwest::Client,
    urls: Arc<[String]>,
    /// Key → revision and value as last read.
    known: BTreeMap<String, (u64, u64)>,
}

impl Client {
    pub fn new(book: Arc<Book>, http: reqwest::Client, urls: Arc<[String]>, seed: u64) -> Client {
        Client {
            book,
            seed: Seed(seed),
            http,
            urls,
            known: BTreeMap::new(),
        }
    }

    /// Runs single-key operations until `stop` is set.
    pub async fn use_keys(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            self.act().await;
            self.think(10).await;
        }
    }

    /// Reads the bank and makes transfers until `stop` is set.
    pub async fn use_bank(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let is_linearizable = self.seed.below(10) > 0;
            if let Some(accounts) = self.read_bank(is_linearizable).await
                && self.seed.below(3) > 0
            {
                self.transfer(&accounts).await;
            }
            self.think(30).await;
        }
    }

    /// Rewrites a key, retrying each write with its `Idempotency-Key` until it is acknowledged. The key's version must equal the result.
    pub async fn count(mut self, counter: u64, stop: Arc<AtomicBool>) -> u64 {
        for number in 1.. {
            if stop.load(Ordering::Relaxed) {
                return number - 1;
            }
            let (key, text) = (format!("counter{counter}"), format!("{counter}-{number}"));
            let requested = self.book.asked();
            loop {
                let request = self.request(Method::PUT, &format!("/{key}"));
                let response = self.ask(request.header("idempotency-key", &text).body(text.clone())).await;
                if matches!(response, Answer::Done(_)) {
                    self.book.own_put(requested, &key, &text, &response);
                    break;
                }
                self.book.tally(|tallies| tallies.retries += 1);
                self.think(100).await;
            }
            self.think(10).await;
        }
        unreachable!("the range is unbounded")
    }

    pub async fn think(&mut self, at_most: u64) {
        tokio::time::sleep(Duration::from_millis(1 + self.seed.below(at_most))).await;
    }

    /// Builds a request to a random member with a random timeout.
    pub fn request(&mut self, method: Method, path: &str) -> RequestBuilder {
        let url = &self.urls[self.seed.below(self.urls.len() as u64) as usize];
        let millis = 300 + self.seed.below(2_700);
        let separator = if path.contains('?') { '&' } else { '?' };
        let request = self.http.request(method, format!("{url}{path}{separator}timeout={millis}ms"));
        request.timeout(Duration::from_millis(millis) + TIMEOUT)
    }

    pub async fn ask(&self, request: RequestBuilder) -> Answer {
        let response = ask(request).await.unwrap_or_else(|fault| {
            self.book.fault(fault);
            Answer::Unknown
        });
        match &response {
            Answer::Done(done) if done.is_replayed => self.book.tally(|tallies| tallies.replayed += 1),
            // Back off before the next request.
            Answer::NotApplied => tokio::time::sleep(Duration::from_millis(20)).await,
            Answer::Done(_) | Answer::Refused { .. } | Answer::Unknown => {}
        }
        response
    }

    async fn act(&mut self) {
        let slot = self.seed.below(SLOTS);
        let key = self.book.key(slot);
        let known = self.known.get(&key).copied();
        match (self.seed.below(100), known) {
            (0..22, _) => self.put(&key, Expect::Anything, None).await,
            (22..30, _) => self.put(&key, Expect::Absent, None).await,
            (30..46, Some((revision, value))) => self.put(&key, Expect::Is(value), Some(revision)).await,
            (30..46, None) => self.put(&key, Expect::Present, None).await,
            (46..54, _) => self.delete(&key, Expect::Present, None).await,
            (54..58, Some((revision, value))) => self.delete(&key, Expect::Is(value), Some(revision)).await,
            (58..66, Some((_, seen))) => {
                let other = self.book.key((slot + 1) % SLOTS);
                self.swap(&key, seen, &other).await;
            }
            (number, _) => self.read(&key, number < 92).await,
        }
    }

    async fn read(&mut self, key: &str, is_linearizable: bool) {
        let consistency = if is_linearizable { "" } else { "?consistency=serializable" };
        let requested = self.book.asked();
        let request = self.request(Method::GET, &format!("/{key}{consistency}"));
        let response = self.ask(request).await;
        match self.book.read(requested, key, is_linearizable, &response) {
            Some(found) => self.known.insert(key.to_owned(), found),
            None => self.known.remove(key),
        };
    }

    async fn put(&mut self, key: &str, expect: Expect, revision: Option<u64>) {
        let value = self.book.new_value();
        let is_retried = self.seed.below(10) < 4;
        let requested = self.book.asked();
        let make = |client: &mut Client| {
            let request = client.request(Method::PUT, &format!("/{key}")).body(text_of(value));
            let request = keyed_if(is_retried, request, format!("put-{value}"));
            conditional(request, expect, revision)
        };
        let response = self.write(make, is_retried).await;
        if let Answer::Done(done) = &response {
            self.known.insert(key.to_owned(), (done.revision, value));
        }
        self.book.put(requested, key, value, expect, &response);
    }

    async fn delete(&mut self, key: &str, expect: Expect, revision: Option<u64>) {
        let requested = self.book.asked();
        let number = self.book.new_value();
        let is_retried = self.seed.below(10) < 4;
        let make = |client: &mut Client| {
            let request = client.request(Method::DELETE, &format!("/{key}"));
            let request = keyed_if(is_retried, request, format!("delete-{number}"));
            // A delete of a missing key returns 404 without a condition.
            let expect = if expect == Expect::Present { Expect::Anything } else { expect };
            conditional(request, expect, revision)
        };
        let response = self.write(make, is_retried).await;
        self.book.delete(requested, key, expect, &response);
    }

    async fn swap(&mut self, key: &str, seen: u64, other: &str) {
        let (value, other_value) = (self.book.new_value(), self.book.new_value());
        let body = json!({
            "compare": [{ "key": key, "target": "value", "op": "=", "value": text_of(seen) }],
            "then": [put(key, &text_of(value)), put(other, &text_of(other_value))],
        });
        let requested = self.book.asked();
        let request = self.request(Method::POST, "/v1/txn").json(&body);
        let response = self.ask(request).await;
        self.book.swap(requested, (key, seen, value), (other, other_value), &response);
    }

    /// Sends a write. With an `Idempotency-Key`, a failure is retried on a random member with a probability of 80%.
    async fn write(&mut self, make: impl Fn(&mut Client) -> RequestBuilder, is_retried: bool) -> Answer {
        let mut was_unknown = false;
        loop {
            let request = make(self);
            let response = self.ask(request).await;
            let has_failed = matches!(response, Answer::Unknown | Answer::NotApplied);
            was_unknown |= matches!(response, Answer::Unknown);
            if has_failed && is_retried && self.seed.below(10) < 8 {
                self.book.tally(|tallies| tallies.retries += 1);
                continue;
            }
            // A rejected retry does not rule out that an earlier attempt took effect.
            return if has_failed && was_unknown { Answer::Unknown } else { response };
        }
    }

    pub async fn read_bank(&mut self, is_linearizable: bool) -> Option<Vec<Account>> {
        let consistency = if is_linearizable { "" } else { "&consistency=serializable" };
        let requested = self.book.asked();
        let request = self.request(Method::GET, &format!("/v1/kv?prefix=bank/{consistency}"));
        let response = self.ask(request).await;
        self.book.bank(requested, is_linearizable, &response)
    }

    /// Creates the accounts before the clients start.
    pub async fn found_bank(&mut self) {
        let writes: Vec<(String, String)> = (0..ACCOUNTS).map(|n| (account(n), format!("{DEPOSIT}:{n}-0"))).collect();
        let puts: Vec<Value> = writes.iter().map(|(key, text)| put(key, text)).collect();
        let requested = self.book.asked();
        // The idempotency key makes retries safe.
        let response = eventually("the accounts to be created", SOON, async || {
            let request = self.request(Method::POST, "/v1/txn").header("idempotency-key", "bank");
            let response = self.ask(request.json(&json!({ "then": puts }))).await;
            matches!(response, Answer::Done(_)).then_some(response)
        });
        let response = response.await;
        self.book.transfer(requested, &writes, &response);
    }

    async fn transfer(&mut self, accounts: &[Account]) {
        let from = self.seed.below(ACCOUNTS as u64) as usize;
        let to = (from + 1 + self.seed.below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
        let amount = 1 + self.seed.below(20) as i64;
        let id = self.book.new_value();
        let is_unchanged = |n: usize| {
            let revision = accounts[n].mod_revision;
            json!({ "key": account(n), "target": "mod_revision", "op": "=", "value": revision })
        };
        let write = |n: usize, change: i64| (account(n), format!("{}:{id}-{n}", accounts[n].amount + change));
        let writes = [write(from, -amount), write(to, amount)];
        let body = json!({
            "compare": [is_unchanged(from), is_unchanged(to)],
            "then": writes.iter().map(|(key, text)| put(key, text)).collect::<Vec<Value>>(),
        });
        let requested = self.book.asked();
        let request = self.request(Method::POST, "/v1/txn").json(&body);
        let response = self.ask(request).await;
        self.book.transfer(requested, &writes, &response);
    }
}

fn put(key: &str, text: &str) -> Value {
    json!({ "put": { "key": key, "value": text } })
}

/// Adds the idempotency key to a request that will be retried.
fn keyed_if(is_retried: bool, request: RequestBuilder, key: String) -> RequestBuilder {
    if is_retried {
        request.header("idempotency-key", key)
    } else {
        request
    }
}

fn conditional(request: RequestBuilder, expect: Expect, revision: Option<u64>) -> RequestBuilder {
    match (expect, revision) {
        (Expect::Anything, _) => request,
        (Expect::Absent, _) => request.header("if-none-match", "*"),
        (Expect::Is(_), Some(revision)) => request.header("if-match", format!("\"{revision}\"")),
        (Expect::Present | Expect::Is(_), _) => request.header("if-match", "*"),
    }
}
