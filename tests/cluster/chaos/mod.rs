//! Chaos test with seeded, overlapping faults: `scripts/chaos --seconds 300 --seed 1 --nodes 5`.
//!
//! Responses and watch events are checked with the simulation's oracles (`tests/harness`). Each key must be linearizable. The revision
//! history must have no gaps, and must contain each acknowledged write once and no write that returned `not_applied`.

mod asking;
mod backups;
mod book;
mod clients;
mod faults;
mod leases;
mod locks;
mod watching;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use metcd_harness::load::{Record, Writers, check, value_of};
use metcd_harness::{Cluster, FILLER, SOON, Setup, SmallDisk, client_with, eventually};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use book::Book;
use clients::Client;
use faults::Faults;
use locks::Contenders;
use watching::Watch;

const KEY_CLIENTS: u64 = 12;
const BANK_CLIENTS: u64 = 2;
const LEASE_CLIENTS: u64 = 6;
const LOCK_CLIENTS: u64 = 3;
const COUNTERS: u64 = 4;
/// Watched prefixes. The three unfiltered watches start on different members.
const WATCHED: [&str; 5] = ["", "", "", "counter", "k"];
/// Time limit for the last leases to expire and the last requests to complete after all faults are healed.
const END_WITHIN: Duration = Duration::from_secs(120);
/// Extra time for required fault kinds that have not occurred yet.
const KINDS_WITHIN: Duration = Duration::from_secs(180);
/// Interval between resource usage checks.
const LOOK_EVERY: Duration = Duration::from_secs(30);

fn parameter(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn disk_bytes(dir: &std::path::Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => disk_bytes(&entry.path()),
            Ok(_) if entry.file_name() == FILLER => 0,
            Ok(meta) => meta.len(),
            Err(_) => 0,
        })
        .sum()
}

/// Memory and disk limit of a member: a fixed amount plus an amount per write, because history is retained for an hour.
const OWN_BYTES: u64 = 192 << 20;
const BYTES_PER_WRITE: u64 = 3 << 10;
const MAX_DESCRIPTORS: usize = 300;
/// Enough for a run of 30 minutes.
const DISK_MEGABYTES: u64 = 2048;

/// Asserts that all members are within their resource limits.
fn check_bounds(cluster: &mut Cluster, writes: u64) {
    let allowed = OWN_BYTES + writes * BYTES_PER_WRITE;
    for node in &mut cluster.nodes {
        if !node.is_running() {
            continue;
        }
        let (resident, _, descriptors) = node.figures();
        let on_disk = disk_bytes(&node.data_dir);
        let id = node.id;
        assert!(resident <= allowed, "member {id}: {resident} bytes resident after {writes} writes");
        assert!(on_disk <= allowed, "member {id}: {on_disk} bytes on disk after {writes} writes");
        assert!(descriptors <= MAX_DESCRIPTORS, "member {id}: {descriptors} descriptors");
    }
}

fn report(cluster: &Cluster, when: &str) {
    for node in &cluster.nodes {
        let (resident, peak, descriptors) = node.figures();
        println!(
            "FIG {when}: member {}: {} MiB resident, peak {} MiB, {descriptors} descriptors, {} MiB on disk",
            node.id,
            resident >> 20,
            peak >> 20,
            disk_bytes(&node.data_dir) >> 20
        );
    }
}

/// Reads all keys from every member.
async fn read_everything(cluster: &Cluster, book: &Book) {
    for id in cluster.ids() {
        let requested = book.asked();
        let found = cluster.all(id, "k").await;
        book.read_all(requested, &found);
    }
}

fn summary(book: &Book, record: &Record) {
    let tallies = book.tallies();
    println!(
        "writers: {} acknowledged, {} unknown, {} not applied, longest gap {:?}",
        record.acknowledged.len(),
        record.unknown.len(),
        record.refused.len(),
        record.longest_gap()
    );
    println!(
        "clients: {} operations ({} rejected, {} not applied, {} unknown), {} retried with an Idempotency-Key, {} replayed",
        tallies.operations, tallies.refused, tallies.not_applied, tallies.unknown, tallies.retries, tallies.replayed
    );
    println!(
        "bank: {} transfers, {} reads; leases: {} granted, {} renewals, {} expired; watches: {} streams, {} revisions delivered",
        tallies.transfers, tallies.bank_reads, tallies.leases, tallies.renewals, tallies.expired, tallies.streams, tallies.watched
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "special: scripts/chaos"]
async fn chaos() {
    let seconds = parameter("METCD_CHAOS_SECONDS", 60);
    let number = parameter("METCD_CHAOS_SEED", 1);
    let initial_members = parameter("METCD_CHAOS_NODES", 3);
    let setup = Setup::of(initial_members)
        .peer_tls(crate::secured::peer_tls)
        .secured(parameter("METCD_CHAOS_SECURE", 0) > 0);
    let store = std::env::var("METCD_CHAOS_STORE").map_or(setup.store, |store| store.leak());
    chaos_of(seconds, number, Setup { store, ..setup }, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_chaos_run() {
    let kinds = [
        "kill -9",
        "killed start",
        "new address",
        "SIGSTOP",
        "isolation",
        "one-way cut",
        "slow links",
        "membership churn",
        "descriptor exhaustion",
        "partitioned joining member",
    ];
    chaos_of(25, 7, Setup::of(3), &kinds).await.check_kinds(&kinds);
}

/// Switches the clients to a user that has access to all keys and no other permission.
async fn become_a_user(cluster: &mut Cluster) {
    let id = cluster.ids()[0];
    let all = json!({ "permissions": [{ "access": "readwrite", "prefix": "" }] });
    let mut response = Value::Null;
    for (method, path, body) in [
        (Method::PUT, "roles/all", all),
        (Method::PUT, "users/clients", json!({ "roles": ["all"] })),
        (Method::POST, "tokens", json!({ "user": "clients" })),
    ] {
        let (status, responded) = cluster.call(method, id, &format!("/v1/auth/{path}"), Some(body)).await;
        assert_eq!(status, 201, "{path}: {responded}");
        response = responded;
    }
    cluster.credentials.as_mut().unwrap().token = response["token"].as_str().unwrap().to_owned();
}

/// Runs until all `kinds` have occurred, even beyond `seconds`, because churn is slow on a busy machine.
async fn chaos_of(seconds: u64, number: u64, setup: Setup, kinds: &[&str]) -> Faults {
    let (initial_members, is_secured) = (setup.founders, setup.secured);
    let secure = if is_secured { " --secure" } else { "" };
    println!(
        "scripts/chaos --seconds {seconds} --seed {number} --nodes {initial_members} --store {}{secure}",
        setup.store
    );
    let setup = setup.proxied().snapshots(500, 100);
    let (backups, setup) = match std::env::var("METCD_CHAOS_BACKUP").ok().filter(|kind| !kind.is_empty()) {
        Some(kind) => {
            let (backups, setup) = backups::Backups::start(&kind, setup, number).await;
            (Some(backups), setup)
        }
        None => (None, setup),
    };
    let mut cluster = Cluster::prepare(setup.alone()).await;
    let disk = SmallDisk::mount(&mut cluster, DISK_MEGABYTES);
    for node in &mut cluster.nodes {
        node.open_files = Some(format!("-n {MAX_DESCRIPTORS}"));
        node.start();
    }
    cluster.all_ready().await;
    if is_secured {
        become_a_user(&mut cluster).await;
    }
    report(&cluster, "at the start");
    let urls: Arc<[String]> = cluster.urls().into();
    let book = Arc::new(Book::new());
    let credentials = cluster.credentials.clone();
    let http = || client_with(credentials.as_ref());
    let someone = |salt: u64| Client::new(book.clone(), http(), urls.clone(), number * 1_000 + salt);
    someone(0).found_bank().await;
    // Otherwise a serializable read on a lagging member could find no accounts.
    cluster.same_content(&cluster.ids()).await;

    let writers = Writers::start_on(&cluster, 8, "w", Duration::from_millis(5));
    let (stop, stop_watches) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (mut clients, mut counters, mut watches) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
    (0..KEY_CLIENTS).for_each(|n| drop(clients.spawn(someone(100 + n).use_keys(stop.clone()))));
    (0..BANK_CLIENTS).for_each(|n| drop(clients.spawn(someone(200 + n).use_bank(stop.clone()))));
    (0..LEASE_CLIENTS).for_each(|n| drop(clients.spawn(someone(300 + n).use_leases(stop.clone()))));
    for counter in 0..COUNTERS {
        let counting = someone(400 + counter).count(counter, stop.clone());
        counters.spawn(async move { (format!("counter{counter}"), counting.await) });
    }
    let mut contenders = Contenders::start(&cluster, LOCK_CLIENTS, number, 300);
    let mut positions = Vec::new();
    for (first, prefix) in WATCHED.into_iter().enumerate() {
        let position = Arc::new(AtomicU64::new(1));
        positions.push((prefix, position.clone()));
        let watch = Watch {
            book: book.clone(),
            prefix,
            position,
            stop: stop_watches.clone(),
        };
        watches.spawn(watch.follow(http(), urls.clone(), first));
    }

    let mut faults = Faults::new(number, disk);
    let begun = Instant::now();
    let until = begun + Duration::from_secs(seconds);
    let mut looked_at = begun;
    while Instant::now() < until || (!faults.has_kinds(kinds) && Instant::now() < until + KINDS_WITHIN) {
        faults.step(&mut cluster).await;
        book.check();
        contenders.acquisitions();
        if looked_at.elapsed() > LOOK_EVERY {
            looked_at = Instant::now();
            // Each revision is a write.
            let writes = positions
                .iter()
                .map(|(_, position)| position.load(Ordering::Relaxed))
                .max()
                .unwrap_or(0);
            println!("FIG after {} s: {writes} revisions", begun.elapsed().as_secs());
            check_bounds(&mut cluster, writes);
        }
        tokio::time::sleep(faults.pause()).await;
    }
    faults.end_all(&mut cluster);
    for id in cluster.ids() {
        let url = format!("{}/readyz", cluster.url(id));
        eventually("every member to be ready", SOON, async || {
            faults.tend(&mut cluster);
            let response = cluster.http.get(&url).send().await.ok()?;
            response.status().is_success().then_some(())
        })
        .await;
    }
    writers.progress(100).await;
    stop.store(true, Ordering::Relaxed);
    let record = writers.stop().await;
    contenders.finish(&cluster).await;
    let counted = tokio::time::timeout(END_WITHIN, async {
        clients.join_all().await;
        counters.join_all().await
    });
    let counted = counted.await.expect("every request completes and every lease expires");
    read_everything(&cluster, &book).await;
    someone(1).read_bank(true).await;
    report(&cluster, "at the end");
    let writes = positions.iter().map(|(_, position)| position.load(Ordering::Relaxed)).max();
    check_bounds(&mut cluster, writes.unwrap_or(0));
    summary(&book, &record);
    faults.print();

    for id in cluster.ids() {
        check(&cluster, id, "w", &record).await;
        let found = cluster.all(id, "counter").await;
        for (counter, done) in &counted {
            let (_, version) = &found[counter];
            assert_eq!(version, done, "{counter} on member {id}");
        }
    }
    cluster.same_content(&cluster.ids()).await;
    for (key, revision) in &record.acknowledged {
        book.note_acknowledged(key, &value_of(key), *revision);
    }
    for (key, _) in &record.refused {
        book.note_refused(&value_of(key));
    }
    let hash = cluster.get_json(cluster.ids()[0], "/v1/hash").await.unwrap();
    let end = hash["revision"].as_u64().unwrap();
    eventually("the watches to have seen everything", SOON, async || {
        book.check();
        let mut all = positions.iter();
        all.all(|(prefix, position)| {
            let last = if prefix.is_empty() { end } else { book.last_change(prefix, end) };
            position.load(Ordering::Relaxed) >= last
        })
        .then_some(())
    })
    .await;
    stop_watches.store(true, Ordering::Relaxed);
    watches.join_all().await;
    let checked = book.check_end(end).unwrap_or_else(|fault| panic!("{fault}"));
    println!(
        "checked: {} operations on {} keys for linearizability, {} unchecked; {end} revisions for gaps, order and duplicates on \
         {} watches",
        checked.operations,
        book.keys().len(),
        checked.given_up,
        positions.len()
    );
    assert_eq!(checked.given_up, 0, "a key had too many unknown outcomes");
    faults.check_overlap();
    if let Some(backups) = backups {
        backups.check(&mut cluster, parameter("METCD_CHAOS_MOMENTS", 20), number).await;
    }
    faults
}
