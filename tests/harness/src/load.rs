//! A write workload that records each outcome, and checks against that record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::{Cluster, Credentials, client_with, soon};

/// Outcomes of the writes to one key prefix.
#[derive(Default)]
pub struct Record {
    /// Key → revision.
    pub acknowledged: BTreeMap<String, u64>,
    /// Keys that may or may not exist.
    pub unknown: Vec<String>,
    /// Keys that must not exist, with the error.
    pub refused: Vec<(String, String)>,
    pub acknowledged_at: Vec<Instant>,
    /// The longest acknowledged request.
    pub slowest: Duration,
}

impl Record {
    /// The longest time without any acknowledgement.
    pub fn longest_gap(&self) -> Duration {
        let mut times = self.acknowledged_at.clone();
        times.sort_unstable();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}

/// Closed-loop tasks that write distinct keys.
pub struct Writers {
    record: Arc<Mutex<Record>>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts `count` writers, spread over `urls`. Each key is written once.
    pub fn start(urls: &[String], count: usize, prefix: &str) -> Writers {
        Writers::start_slow(urls, count, prefix, Duration::ZERO)
    }

    /// Starts writers that pause after each write.
    pub fn start_slow(urls: &[String], count: usize, prefix: &str, pause: Duration) -> Writers {
        Writers::begin(urls, None, count, prefix, pause, "")
    }

    /// Starts writers with a request timeout of 25 s.
    pub fn start_patient(urls: &[String], count: usize, prefix: &str) -> Writers {
        Writers::begin(urls, None, count, prefix, Duration::ZERO, "?timeout=25s")
    }

    /// Starts writers on all members, with the credentials of the cluster.
    pub fn start_on(cluster: &Cluster, count: usize, prefix: &str, pause: Duration) -> Writers {
        Writers::begin(&cluster.urls(), cluster.credentials.as_ref(), count, prefix, pause, "")
    }

    fn begin(
        urls: &[String],
        credentials: Option<&Credentials>,
        count: usize,
        prefix: &str,
        pause: Duration,
        query: &'static str,
    ) -> Writers {
        let record = Arc::new(Mutex::new(Record::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for writer in 0..count {
            let (record, stop, url) = (record.clone(), stop.clone(), urls[writer % urls.len()].clone());
            let prefix = prefix.to_owned();
            let http = client_with(credentials);
            tasks.spawn(async move {
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    write_one(&http, (&url, query), &format!("{prefix}{writer}-{number}"), &record).await;
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
            });
        }
        Writers { record, stop, tasks }
    }

    pub fn acknowledged(&self) -> usize {
        self.record.lock().acknowledged.len()
    }

    /// Waits for `more` further acknowledgements.
    pub async fn progress(&self, more: usize) {
        let goal = self.acknowledged() + more;
        soon("acknowledgements", async || self.acknowledged() >= goal).await;
    }

    pub async fn stop(mut self) -> Record {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap();
        }
        std::mem::take(&mut self.record.lock())
    }
}

/// Returns the value that is written to `key`.
pub fn value_of(key: &str) -> String {
    format!("value of {key}")
}

async fn write_one(http: &reqwest::Client, (url, query): (&str, &str), key: &str, record: &Mutex<Record>) {
    let begun = Instant::now();
    let sent = http.put(format!("{url}/{key}{query}")).body(value_of(key)).send().await;
    let took = begun.elapsed();
    match sent {
        Ok(response) if response.status().is_success() => {
            let revision = response.headers().get("metcd-revision").unwrap().to_str().unwrap().parse().unwrap();
            let mut record = record.lock();
            record.acknowledged.insert(key.to_owned(), revision);
            record.acknowledged_at.push(Instant::now());
            record.slowest = record.slowest.max(took);
        }
        Ok(response) => {
            let status = response.status();
            let body = response.text().await.unwrap_or_default();
            if body.contains("\"not_applied\"") {
                record
                    .lock()
                    .refused
                    .push((key.to_owned(), format!("{status} after {took:?}: {body}")));
            } else {
                record.lock().unknown.push(key.to_owned());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Err(error) if error.is_connect() => {
            record.lock().refused.push((key.to_owned(), error.to_string()));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Err(_) => {
            record.lock().unknown.push(key.to_owned());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Runs [`check`] on each of the members.
pub async fn check_each(cluster: &Cluster, ids: &[u64], prefix: &str, record: &Record) {
    for &id in ids {
        check(cluster, id, prefix, record).await;
    }
}

/// Checks that acknowledged keys exist, `not_applied` keys do not, and each write was applied at most once.
pub async fn check(cluster: &Cluster, id: u64, prefix: &str, record: &Record) {
    let found = cluster.all(id, prefix).await;
    let lost: Vec<_> = record.acknowledged.keys().filter(|key| !found.contains_key(*key)).collect();
    assert!(
        lost.is_empty(),
        "member {id} lost {} acknowledged writes, e.g. {:?}",
        lost.len(),
        lost.first()
    );
    for (key, reason) in &record.refused {
        assert!(!found.contains_key(key), "{key} exists, but was reported as not applied ({reason})");
    }
    for (key, (value, version)) in &found {
        assert_eq!(*value, value_of(key));
        assert_eq!(*version, 1, "{key} was applied more than once");
    }
    let known = record.acknowledged.len() + record.unknown.len();
    assert!(found.len() <= known, "{} keys exist, but at most {known} were written", found.len());
    let mut revisions: Vec<u64> = record.acknowledged.values().copied().collect();
    revisions.sort_unstable();
    let count = revisions.len();
    revisions.dedup();
    assert_eq!(revisions.len(), count, "two writes have the same revision");
}
