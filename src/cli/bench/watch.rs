//! `metcd bench watch`: measures the latency from the scheduled time of a put to its watch event.
//!
//! The load is an open loop, so a server stall counts for every delayed put (no coordinated omission). A put waits only if [`IN_FLIGHT`]
//! puts are in flight. That delay is included in its latency and reported separately.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metcd_client::Client;
use metcd_client::watch::{Message, WatchOptions};
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

use super::args::WatchArgs;
use super::report::{Kind, Tally};
use crate::cli::CliError;
use crate::cli::io::process::interrupted;

/// Time limit for the watchers to receive the last event.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent puts, each on its own connection. The help of `--rate` repeats this number.
const IN_FLIGHT: usize = 256;
/// Delays up to this value come from the timer resolution of 1 ms and do not count as latency.
const SLACK: Duration = Duration::from_millis(2);

pub(super) struct Measured {
    pub(super) tally: Tally,
    pub(super) took: Duration,
    pub(super) ended: Result<(), CliError>,
}

/// Runs the load until it completes or a signal arrives. Records the latency of each put and of each delivered event.
pub(super) async fn run(client: &Client, args: &WatchArgs) -> Result<Measured, CliError> {
    let tally = Arc::new(Mutex::new(Tally::default()));
    let start = OnceCell::new();
    let ended = tokio::select! {
        ended = measure(client, args, &tally, &start) => ended,
        signal = interrupted() => Err(CliError::Interrupted(signal)),
    };
    // Before the first change there is nothing to report.
    let Some(start) = start.get() else {
        return Err(ended.err().unwrap_or_else(|| CliError::failed("nothing was measured")));
    };
    let took = start.elapsed();
    let tally = std::mem::take(&mut *tally.lock().await);
    Ok(Measured { tally, took, ended })
}

/// Sets `start` when all watches are open and the puts begin.
async fn measure(client: &Client, args: &WatchArgs, tally: &Arc<Mutex<Tally>>, start: &OnceCell<Instant>) -> Result<(), CliError> {
    let mut watches = Vec::new();
    for _ in 0..args.watchers {
        let mut watch = client.watch(WatchOptions::key(args.key.as_bytes())).await?;
        // Wait until the watch is open, so that it receives the first event.
        watch.next().await?;
        watches.push(watch);
    }
    let start = *start.get_or_init(Instant::now);
    let mut watchers = JoinSet::new();
    let mut enough = Vec::new();
    for watch in watches {
        let (stop, stopped) = oneshot::channel::<u64>();
        enough.push(stop);
        watchers.spawn(follow(watch, tally.clone(), start, stopped));
    }
    let last = write(client, args, IN_FLIGHT, tally, start).await?;
    for stop in enough {
        // A failed watcher has dropped its receiver. Its error is returned below.
        let _ = stop.send(last);
    }
    while let Some(ended) = watchers.join_next().await {
        ended.map_err(CliError::failed)??;
    }
    Ok(())
}

/// Sends the puts on schedule, at most `in_flight` at a time. Waits for all responses and returns the last revision.
async fn write(client: &Client, args: &WatchArgs, in_flight: usize, tally: &Arc<Mutex<Tally>>, start: Instant) -> Result<u64, CliError> {
    let all = (args.duration.as_secs_f64() * args.rate).ceil() as u64;
    let mut puts = JoinSet::new();
    let mut last = 0;
    // Report the schedule lag even if it is zero.
    tally.lock().await.lateness();
    for number in 0..all {
        let due = start + Duration::from_secs_f64(number as f64 / args.rate);
        sleep_until(due.into()).await;
        while let Some(revision) = puts.try_join_next() {
            last = last.max(revision.map_err(CliError::failed)?);
        }
        while puts.len() >= in_flight
            && let Some(revision) = puts.join_next().await
        {
            last = last.max(revision.map_err(CliError::failed)?);
        }
        let now = Instant::now();
        if now >= start + args.duration + TIMEOUT {
            tally.lock().await.lateness().never_begun = all - number;
            break;
        }
        let late = now.saturating_duration_since(due);
        let from = if late <= SLACK { now } else { due };
        if late > SLACK {
            tally.lock().await.lateness().note(late);
        }
        let value = value(from.saturating_duration_since(start), args.value_size as usize);
        puts.spawn(put(client.clone(), args.key.clone(), value, from, tally.clone()));
    }
    while let Some(revision) = puts.join_next().await {
        last = last.max(revision.map_err(CliError::failed)?);
    }
    Ok(last)
}

/// Builds a value that starts with the reference time for its latency.
fn value(due: Duration, bytes: usize) -> Vec<u8> {
    let mut value = due.as_micros().to_string().into_bytes();
    value.push(b' ');
    value.resize(value.len().max(bytes), b'.');
    value
}

/// Sends a put and records its result. Returns the revision, or 0 on failure.
async fn put(client: Client, key: String, value: Vec<u8>, from: Instant, tally: Arc<Mutex<Tally>>) -> u64 {
    let answered = client.put(key.as_bytes(), value).await;
    let latency = from.elapsed();
    let (revision, result) = match answered {
        Ok(put) => (put.revision, Ok(if put.created { 201 } else { 204 })),
        Err(error) => (0, error.problem().map(|problem| problem.status).ok_or_else(|| error.to_string())),
    };
    tally.lock().await.note(Kind::Put, result, revision > 0, latency);
    revision
}

async fn follow(
    mut watch: metcd_client::watch::Watch,
    tally: Arc<Mutex<Tally>>,
    start: Instant,
    mut stopped: oneshot::Receiver<u64>,
) -> Result<(), CliError> {
    let (mut seen, mut last) = (0, None);
    while last.is_none_or(|last| seen < last) {
        let message = tokio::select! {
            message = watch.next() => message?,
            stop = &mut stopped, if last.is_none() => {
                last = Some(stop.unwrap_or(0));
                continue;
            }
            () = tokio::time::sleep(TIMEOUT), if last.is_some() => {
                return Err(CliError::Failed(format!("a watcher did not see the last change within {} s", TIMEOUT.as_secs())));
            }
        };
        let Message::Change { revision, events } = message else { continue };
        let now = start.elapsed();
        seen = revision;
        for event in &events {
            let sent = event.kv.value.split(|&byte| byte == b' ').next().unwrap_or_default();
            if let Some(sent) = std::str::from_utf8(sent).ok().and_then(|digits| digits.parse().ok()) {
                let latency = now.saturating_sub(Duration::from_micros(sent));
                tally.lock().await.note(Kind::Watch, Ok(200), true, latency);
            }
        }
    }
    Ok(())
}

/// Deletes the benchmark key on a best-effort basis.
pub(super) async fn clean_up(client: &Client, args: &WatchArgs) {
    let deleted = client.delete(args.key.as_bytes(), metcd_client::Condition::Always);
    tokio::select! {
        _ = timeout(TIMEOUT, deleted) => {}
        _ = interrupted() => {}
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::sleep;

    use super::*;

    /// Starts a mock server that responds after `pause` and records the timestamps in the values.
    async fn slow_server(pause: Duration) -> (String, Arc<Mutex<Vec<u64>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let moments = Arc::new(Mutex::new(Vec::new()));
        let revision = Arc::new(AtomicU64::new(0));
        let seen = moments.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, pause, seen.clone(), revision.clone()));
            }
        });
        (url, moments)
    }

    async fn serve(stream: TcpStream, pause: Duration, seen: Arc<Mutex<Vec<u64>>>, revision: Arc<AtomicU64>) {
        let mut stream = BufReader::new(stream);
        loop {
            let mut length = 0;
            loop {
                let mut line = String::new();
                if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                    return;
                }
                if let Some(text) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                    length = text.trim().parse().unwrap();
                }
                if line == "\r\n" {
                    break;
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).await.unwrap();
            let text = String::from_utf8(body).unwrap();
            seen.lock().await.push(text.split(' ').next().unwrap().parse().unwrap());
            sleep(pause).await;
            let revision = revision.fetch_add(1, Ordering::Relaxed) + 1;
            let response = format!("HTTP/1.1 204 No Content\r\nmetcd-revision: {revision}\r\n\r\n");
            // The client may have disconnected.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }

    fn args(rate: f64, duration: Duration) -> WatchArgs {
        WatchArgs {
            client_key: None,
            watchers: 1,
            rate,
            duration,
            value_size: 64,
            key: "k".to_owned(),
        }
    }

    /// Runs a load against a slow server. Returns the report, the elapsed time and the timestamps in the values.
    async fn load(pause: Duration, rate: f64, in_flight: usize) -> (serde_json::Value, Duration, Vec<u64>) {
        let (url, moments) = slow_server(pause).await;
        let tally = Arc::new(Mutex::new(Tally::default()));
        let client = Client::new([url]).unwrap().with_timeout(Duration::from_secs(60));
        let args = args(rate, Duration::from_millis(400));
        let start = Instant::now();
        let last = write(&client, &args, in_flight, &tally, start).await.unwrap();
        let took = start.elapsed();
        let report = tally.lock().await.to_json(1.0);
        assert_eq!(report["latency_us"]["put"]["count"], last, "all puts must have completed: {report}");
        let mut moments = moments.lock().await.clone();
        moments.sort_unstable();
        (report, took, moments)
    }

    /// Asserts that each value contains its scheduled time, regardless of when it was sent.
    fn are_due_every(interval_us: u64, moments: &[u64]) {
        for (number, moment) in (0..).zip(moments) {
            let due = number * interval_us;
            assert!((due..=due + SLACK.as_micros() as u64).contains(moment), "{moments:?}");
        }
    }

    #[tokio::test]
    async fn puts_start_on_schedule_without_waiting_for_responses() {
        let (report, took, moments) = load(Duration::from_secs(1), 50.0, 256).await;
        assert_eq!(moments.len(), 20);
        are_due_every(20_000, &moments);
        assert!(took < Duration::from_secs(20), "sequential puts would take 20 s: {took:?}");
        assert!(report["latency_us"]["put"]["min"].as_u64() >= Some(990_000), "{report}");
    }

    #[tokio::test]
    async fn delay_from_the_concurrency_limit_is_measured_and_reported() {
        // The total delay stays far below `TIMEOUT`, after which puts are skipped.
        let (report, took, moments) = load(Duration::from_millis(50), 50.0, 1).await;
        assert_eq!(moments.len(), 20);
        are_due_every(20_000, &moments);
        assert!(took >= Duration::from_secs(1), "{took:?}");
        let late = &report["begun_late"];
        assert!(
            late["count"].as_u64() >= Some(18) && late["max_us"].as_u64() >= Some(500_000),
            "{report}"
        );
        assert!(report["latency_us"]["put"]["max"].as_u64() >= Some(550_000), "{report}");
    }
}
