//! Lock workload. Clients of the HTTP API, of etcd's lock service and of the command line contend for one lock. No two of them may hold it
//! at the same time, tokens must increase, and a fenced write must succeed exactly while its token holds the lock.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metcd_harness::{Cluster, Credentials, Running, SOON, Setup, binary, client_with, eventually, program};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_blocking};

use super::{END_WITHIN, parameter};
use crate::Seed;

/// All keys of this workload have this prefix.
pub const PREFIX: &str = "lock/";
const NAME: &str = "lock/chaos";
const TTL: Duration = Duration::from_secs(30);
/// No lease expires, and the command line does not give up, within this time after the start of an acquisition.
const GUARANTEED: Duration = Duration::from_secs(24);

#[derive(Debug, Clone, Copy)]
enum Kind {
    Http,
    Etcd,
    CommandLine,
}

const KINDS: [Kind; 3] = [Kind::Http, Kind::Etcd, Kind::CommandLine];

/// The observations of all contenders.
#[derive(Debug, Default)]
struct Record {
    /// The token in the critical section, and the end of its guarantee.
    inside: Option<(u64, Instant)>,
    last_token: u64,
    /// Checked acquisitions per kind.
    acquired: [u64; 3],
    /// Acquisitions that took too long to be checked.
    unchecked: u64,
    last_entry: Option<Instant>,
    /// An abandoned place in the queue causes a gap of one TTL.
    longest_gap: Duration,
}

/// Running contenders.
pub struct Contenders {
    record: Arc<Mutex<Record>>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Contenders {
    /// Starts `count` contenders, which pause for up to `pause_ms` between acquisitions.
    pub fn start(cluster: &Cluster, count: u64, seed: u64, pause_ms: u64) -> Contenders {
        let (record, stop, mut tasks) = (Arc::<Mutex<Record>>::default(), Arc::<AtomicBool>::default(), JoinSet::new());
        for (number, kind) in (0..count).zip(KINDS.into_iter().cycle()) {
            let contender = Contender {
                kind,
                seed: Seed(seed * 1_000 + 500 + number),
                http: client_with(cluster.credentials.as_ref()),
                credentials: cluster.credentials.clone(),
                urls: cluster.urls().into(),
                record: record.clone(),
            };
            tasks.spawn(contender.run(stop.clone(), pause_ms));
        }
        Contenders { record, stop, tasks }
    }

    /// Returns the number of checked acquisitions. Panics if a contender has found a fault.
    pub fn acquisitions(&mut self) -> u64 {
        if let Some(ended) = self.tasks.try_join_next() {
            panic!("a contender ended: {ended:?}");
        }
        self.record.lock().acquired.iter().sum()
    }

    /// Stops the contenders of a healthy cluster. Each kind must have held the lock, and no entry may remain.
    /// Returns the longest gap between two acquisitions.
    pub async fn finish(mut self, cluster: &Cluster) -> Duration {
        eventually("each kind of client to acquire the lock", END_WITHIN, async || {
            self.acquisitions();
            (!self.record.lock().acquired.contains(&0)).then_some(())
        })
        .await;
        self.stop.store(true, Ordering::Relaxed);
        let ended = tokio::time::timeout(END_WITHIN, self.tasks.join_all());
        ended.await.expect("each waiter gets its turn");
        eventually("an empty queue", END_WITHIN, async || {
            let queue = cluster.get_json(cluster.ids()[0], &format!("/v1/locks/{NAME}")).await?;
            queue.get("holder")?.is_null().then_some(())
        })
        .await;
        let Record {
            acquired,
            unchecked,
            longest_gap,
            ..
        } = *self.record.lock();
        let [http, etcd, command_line] = acquired;
        println!("lock: no overlap in {http} HTTP, {etcd} etcd and {command_line} command line acquisitions; {unchecked} unchecked");
        println!("lock: longest gap between acquisitions {longest_gap:?}");
        longest_gap
    }
}

struct Contender {
    kind: Kind,
    seed: Seed,
    http: reqwest::Client,
    credentials: Option<Credentials>,
    urls: Arc<[String]>,
    record: Arc<Mutex<Record>>,
}

impl Contender {
    async fn run(mut self, stop: Arc<AtomicBool>, pause_ms: u64) {
        while !stop.load(Ordering::Relaxed) {
            let until = Instant::now() + GUARANTEED;
            let released = match self.kind {
                Kind::Http => self.use_http(until).await,
                Kind::Etcd => self.use_etcd(until).await,
                Kind::CommandLine => self.use_command_line(until).await,
            };
            if let Some(token) = released {
                assert_eq!(self.write(token).await, 412, "the released token {token} wrote");
            }
            tokio::time::sleep(Duration::from_millis(self.seed.below(pause_ms + 1))).await;
        }
    }

    /// Each of these functions returns the token if the lock was acquired and is known to be released.
    async fn use_http(&mut self, until: Instant) -> Option<u64> {
        let path = format!("/v1/locks/{NAME}?ttl={}&wait=1m", TTL.as_secs());
        let (status, response) = self.send(Method::POST, &path, None).await;
        // An earlier attempt can delete the entry of a waiter when it notices its disconnect.
        if matches!(status, 409 | 412) {
            return None;
        }
        let token = response["fencing_token"].as_u64().unwrap_or_else(|| panic!("{status} {response}"));
        self.hold(token, until).await;
        let (status, _) = self
            .send(Method::DELETE, &format!("/v1/locks/{NAME}?fencing_token={token}"), None)
            .await;
        assert!(
            status == 204 || status == 412 && Instant::now() > until,
            "release of {token}: {status}"
        );
        Some(token)
    }

    async fn use_etcd(&mut self, until: Instant) -> Option<u64> {
        let (_, granted) = self.send(Method::POST, "/v1/leases", Some(json!({"ttl": TTL.as_secs()}))).await;
        let lease = granted["id"].as_str().unwrap_or_else(|| panic!("{granted}"));
        let request = json!({"name": STANDARD.encode(NAME), "lease": lease});
        let mut token = None;
        // The lock service reports all errors with one code.
        while token.is_none() && Instant::now() < until {
            let Some((200, locked)) = self.attempt(Method::POST, "/v3/lock/lock", Some(&request), "").await else {
                continue;
            };
            let key = String::from_utf8(STANDARD.decode(locked["key"].as_str().unwrap()).unwrap()).unwrap();
            token = self.send(Method::GET, &format!("/{key}"), None).await.1["create_revision"].as_u64();
            assert!(
                token.is_some() || Instant::now() > until,
                "{key} was deleted while it held the lock"
            );
        }
        if let Some(token) = token {
            self.hold(token, until).await;
        }
        self.send(Method::DELETE, &format!("/v1/leases/{lease}"), None).await;
        token
    }

    async fn use_command_line(&mut self, until: Instant) -> Option<u64> {
        let mut urls = self.urls.to_vec();
        urls.rotate_left(self.seed.below(self.urls.len() as u64) as usize);
        let mut command = program(binary());
        command.args(["lock", NAME, "--timeout", "20s", "--ttl", &format!("{}s", TTL.as_secs())]);
        command.args(["--endpoints", &urls.join(",")]);
        command.envs(self.credentials.iter().flat_map(Credentials::environment));
        let mut process = Running::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null()));
        let output = BufReader::new(process.0.stdout.take().unwrap());
        let line = spawn_blocking(|| output.lines().next()).await.unwrap()?.unwrap();
        let token = line.strip_prefix("acquired, fencing token ").unwrap().parse().unwrap();
        self.hold(token, until).await;
        process.signal("TERM");
        spawn_blocking(move || process.end()).await.unwrap();
        // The command does not report a failed release.
        None
    }

    /// The critical section.
    async fn hold(&mut self, token: u64, until: Instant) {
        if !self.enter(token, until) {
            return;
        }
        let status = self.write(token).await;
        assert!(
            status < 300 || Instant::now() > until,
            "the holder {token} could not write: {status}"
        );
        self.record.lock().inside.take_if(|(inside, _)| *inside == token);
    }

    fn enter(&self, token: u64, until: Instant) -> bool {
        let (mut record, now) = (self.record.lock(), Instant::now());
        if now > until {
            record.unchecked += 1;
            return false;
        }
        let is_free = record.inside.is_none_or(|(_, until)| now > until);
        assert!(
            is_free && token > record.last_token,
            "{:?} acquired with {token}: {record:?}",
            self.kind
        );
        (record.inside, record.last_token) = (Some((token, until)), token);
        let gap = record.last_entry.replace(now).map(|last| now - last);
        record.longest_gap = record.longest_gap.max(gap.unwrap_or_default());
        record.acquired[self.kind as usize] += 1;
        true
    }

    async fn write(&mut self, token: u64) -> u16 {
        let path = format!("/{NAME}-state?lock={NAME}&fencing_token={token}");
        self.send(Method::PUT, &path, Some(token.into())).await.0
    }

    /// Retries a request with one `Idempotency-Key` until its result is final.
    async fn send(&mut self, method: Method, path: &str, body: Option<Value>) -> (u16, Value) {
        let key = format!("lock-{:x}", self.seed.draw());
        loop {
            match self.attempt(method.clone(), path, body.as_ref(), &key).await {
                Some((status, response)) if status < 500 && status != 429 => return (status, response),
                Some(_) | None => {}
            }
        }
    }

    /// Sends a request to a random member. Some timeouts are so short that the client disconnects while it waits.
    async fn attempt(&mut self, method: Method, path: &str, body: Option<&Value>, idempotency_key: &str) -> Option<(u16, Value)> {
        let url = &self.urls[self.seed.below(self.urls.len() as u64) as usize];
        let millis = if self.seed.below(10) == 0 {
            1 + self.seed.below(100)
        } else {
            10_000
        };
        let mut request = self
            .http
            .request(method, format!("{url}{path}"))
            .timeout(Duration::from_millis(millis));
        request = request
            .header("accept", "application/json")
            .header("idempotency-key", idempotency_key);
        if let Some(body) = body {
            request = request.json(body);
        }
        let exchange = async {
            let response = request.send().await.ok()?;
            let (status, body) = (response.status().as_u16(), response.bytes().await.ok()?);
            Some((status, serde_json::from_slice(&body).unwrap_or_default()))
        };
        let response = exchange.await;
        if response.as_ref().is_none_or(|(status, _)| *status >= 429) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        response
    }
}

/// Ten clients acquire the lock `acquisitions` times. The leader is killed after each `per_crash` acquisitions.
async fn contend_under_leader_crashes(acquisitions: u64, per_crash: u64, seed: u64, setup: Setup) {
    let (mut cluster, begun) = (Cluster::start(setup).await, Instant::now());
    let mut contenders = Contenders::start(&cluster, 10, seed, 0);
    let mut crashes = 0;
    loop {
        let next = acquisitions.min(contenders.acquisitions() + per_crash);
        let progress = async || (contenders.acquisitions() >= next).then_some(());
        eventually("further acquisitions", SOON + END_WITHIN, progress).await;
        if next == acquisitions {
            break;
        }
        let leader = cluster.leader().await;
        cluster.node(leader).kill();
        crashes += 1;
        let survivors: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        cluster.leader_of(&survivors).await;
        cluster.start_member(leader).await;
    }
    let longest_gap = contenders.finish(&cluster).await;
    println!("{crashes} leader crashes in {:?}", begun.elapsed());
    assert!(crashes > 0, "too few acquisitions for a crash");
    assert!(longest_gap < TTL, "an abandoned entry held the lock until it expired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: scripts/chaos --locks"]
async fn long_run() {
    let setup = Setup::of(parameter("METCD_CHAOS_NODES", 3))
        .peer_tls(crate::secured::peer_tls)
        .secured(parameter("METCD_CHAOS_SECURE", 0) > 0);
    let (acquisitions, seed) = (parameter("METCD_CHAOS_LOCKS", 10_000), parameter("METCD_CHAOS_SEED", 1));
    contend_under_leader_crashes(acquisitions, (acquisitions / 4).clamp(1, 200), seed, setup).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_kinds_of_client_exclude_each_other_under_leader_crashes() {
    contend_under_leader_crashes(36, 12, 1, Setup::of(3)).await;
}
