//! The load generator. Each connection sends one request at a time, in a closed loop or at a fixed rate.
//!
//! At a fixed rate, latency is measured from the scheduled time of a request. A server stall therefore counts for every delayed request (no
//! coordinated omission). Timer slack on an idle connection is excluded.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::Uri;
use metcd_client::Trust;
use metcd_client::socket_url::SocketUrl;
use metcd_core::testing::random::Random;
use metcd_setup::tls::secure;
use tokio::net::TcpStream;
use tokio::task::LocalSet;
use tokio::time::{sleep, sleep_until};

use super::args::LoadArgs;
use super::conn::Connection;
use super::keys::{Distribution, push_key};
use super::report::{Kind, Tally};
use crate::cli::CliError;
use crate::cli::io::process::interrupted;

/// Delay before reconnecting.
const PAUSE: Duration = Duration::from_millis(20);
/// Default time to wait for requests in flight at the end of the measurement.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// A target server and the path that precedes the keys.
#[derive(Debug, Clone)]
pub(super) struct Base {
    pub(super) url: String,
    pub(super) uri: Uri,
    pub(super) trust: Trust,
    /// `host:port`.
    pub(super) address: String,
    /// Replaces `address` for connecting.
    pub(super) socket: Option<SocketUrl>,
    /// Has no trailing slash.
    pub(super) path: String,
    pub(super) token: Option<String>,
}

impl Base {
    async fn connect(&self) -> io::Result<Connection> {
        let stream = match &self.socket {
            Some(socket) => socket.connect().await?,
            None => {
                let stream = TcpStream::connect(&self.address).await?;
                stream.set_nodelay(true)?;
                stream
            }
        };
        let stream = secure(stream, &self.uri, &self.trust).await.map_err(io::Error::other)?;
        Ok(Connection::new(stream))
    }
}

/// One run of the generator.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) args: LoadArgs,
    pub(super) bases: Vec<Base>,
    /// Percentage of reads.
    pub(super) reads: u8,
    /// Writes each key once, in order.
    pub(super) fill: bool,
    pub(super) distribution: Distribution,
    pub(super) get_query: &'static str,
    /// Time to wait for requests in flight at the end.
    pub(super) timeout: Duration,
}

/// Counters shared by the workers and the progress bar.
#[derive(Debug, Default)]
pub(super) struct Live {
    /// Requests started during the measurement. Also provides their sequence numbers.
    begun: AtomicU64,
    /// Completed requests, including the warm-up.
    pub(super) answered: AtomicU64,
    pub(super) failed: AtomicU64,
    /// The signal that interrupted the run, or 0.
    signal: AtomicU8,
}

impl Live {
    /// Returns an error if a signal interrupted the run.
    pub(super) fn ended(&self) -> Result<(), CliError> {
        match self.signal.load(Ordering::Relaxed) {
            0 => Ok(()),
            signal => Err(CliError::Interrupted(signal)),
        }
    }
}

/// Runs the plan until it completes or a signal arrives. Returns the combined statistics of all threads.
pub(super) fn run(plan: &Plan, live: &Arc<Live>) -> io::Result<Tally> {
    let start = Instant::now();
    let mut total = Tally::default();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..plan.args.threads)
            .map(|thread| scope.spawn(move || run_thread(plan, live, thread, start)))
            .collect();
        for thread in threads {
            let tally = thread.join().map_err(|_| io::Error::other("a thread of the generator failed"))??;
            total.add(&tally);
        }
        Ok::<(), io::Error>(())
    })?;
    Ok(total)
}

fn run_thread(plan: &Plan, live: &Arc<Live>, thread: u32, start: Instant) -> io::Result<Tally> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tally = Rc::new(RefCell::new(Tally::default()));
    let local = LocalSet::new();
    let plan = Rc::new(plan.clone());
    for number in (thread..plan.args.connections).step_by(plan.args.threads as usize) {
        let worker = Worker::new(plan.clone(), live.clone(), tally.clone(), number, start);
        local.spawn_local(worker.run());
    }
    let limit = tokio::time::Instant::from_std(start + plan.args.warm_up + plan.args.duration + plan.timeout);
    runtime.block_on(async {
        // Requests still in flight at the limit are dropped and not counted.
        tokio::select! {
            _ = tokio::time::timeout_at(limit, local) => {}
            signal = interrupted() => live.signal.store(signal, Ordering::Relaxed),
        }
    });
    drop(runtime);
    Ok(tally.take())
}

struct Worker {
    plan: Rc<Plan>,
    live: Arc<Live>,
    tally: Rc<RefCell<Tally>>,
    number: u32,
    base: Base,
    random: Random,
    request: Vec<u8>,
    value: Vec<u8>,
    measure_from: Instant,
    end: Instant,
    start: Instant,
}

impl Worker {
    fn new(plan: Rc<Plan>, live: Arc<Live>, tally: Rc<RefCell<Tally>>, number: u32, start: Instant) -> Worker {
        let base = plan.bases[number as usize % plan.bases.len()].clone();
        let mut random = Random(plan.args.seed.wrapping_add(u64::from(number) << 32));
        let value = (0..plan.args.value_size).map(|_| b'a' + random.scaled(26) as u8).collect();
        let measure_from = start + plan.args.warm_up;
        Worker {
            end: measure_from + plan.args.duration,
            plan,
            live,
            tally,
            number,
            base,
            random,
            request: Vec::with_capacity(1024),
            value,
            measure_from,
            start,
        }
    }

    async fn run(mut self) {
        let mut connection: Option<Connection> = None;
        let mut turn: u64 = 0;
        loop {
            let Some((due, begun)) = self.due(turn).await else { return };
            let measured = due >= self.measure_from;
            let Some(ordinal) = self.begin(measured) else { return };
            turn += 1;
            let kind = self.next_request(ordinal);
            let responded = self.ask_in_time(&mut connection).await;
            self.live.answered.fetch_add(1, Ordering::Relaxed);
            let ok = responded
                .as_ref()
                .is_ok_and(|&status| status < 400 || (status == 404 && kind == Kind::Get));
            if !ok {
                self.live.failed.fetch_add(1, Ordering::Relaxed);
            }
            let is_spoilt = self.plan.fill && !ok;
            if measured {
                let latency = begun.elapsed();
                self.tally
                    .borrow_mut()
                    .note(kind, responded.as_ref().map_err(ToString::to_string).copied(), ok, latency);
            }
            if is_spoilt {
                // The measurement requires all keys.
                return;
            }
            if responded.is_err() {
                sleep(PAUSE).await;
            }
        }
    }

    /// Waits until the next request is due. Returns its scheduled time and the start of its latency, or `None` at the end of the run.
    async fn due(&self, turn: u64) -> Option<(Instant, Instant)> {
        let now = Instant::now();
        let due = match self.plan.args.rate {
            None => now,
            Some(rate) => {
                let number = turn * u64::from(self.plan.args.connections) + u64::from(self.number);
                self.start + Duration::from_secs_f64(number as f64 / rate)
            }
        };
        if due >= self.end || now >= self.end + self.plan.timeout {
            return None;
        }
        if due <= now {
            return Some((due, due));
        }
        sleep_until(tokio::time::Instant::from_std(due)).await;
        Some((due, Instant::now()))
    }

    /// Returns the sequence number of the request, or `None` if the request limit is reached.
    fn begin(&self, measured: bool) -> Option<u64> {
        if !measured {
            return Some(0);
        }
        let ordinal = self.live.begun.fetch_add(1, Ordering::Relaxed);
        self.plan.args.requests.is_none_or(|requests| ordinal < requests).then_some(ordinal)
    }

    fn next_request(&mut self, ordinal: u64) -> Kind {
        let reads = self.plan.reads > 0 && self.random.scaled(100) < u64::from(self.plan.reads);
        let key = if self.plan.fill {
            ordinal
        } else {
            self.plan.distribution.next(&mut self.random)
        };
        let out = &mut self.request;
        out.clear();
        out.extend_from_slice(if reads { b"GET " } else { b"PUT " });
        out.extend_from_slice(self.base.path.as_bytes());
        out.push(b'/');
        push_key(out, &self.plan.args.prefix, key, self.plan.args.key_size.into());
        if reads {
            out.extend_from_slice(self.plan.get_query.as_bytes());
        }
        out.extend_from_slice(b" HTTP/1.1\r\nhost: ");
        out.extend_from_slice(self.base.address.as_bytes());
        if let Some(token) = &self.base.token {
            out.extend_from_slice(b"\r\nauthorization: Bearer ");
            out.extend_from_slice(token.as_bytes());
        }
        if reads {
            out.extend_from_slice(b"\r\n\r\n");
            return Kind::Get;
        }
        out.extend_from_slice(b"\r\ncontent-length: ");
        out.extend_from_slice(itoa::Buffer::new().format(self.value.len()).as_bytes());
        out.extend_from_slice(b"\r\n\r\n");
        out.extend_from_slice(&self.value);
        Kind::Put
    }

    /// Applies a timeout per request during the fill, which has no fixed duration.
    async fn ask_in_time(&self, connection: &mut Option<Connection>) -> io::Result<u16> {
        if !self.plan.fill {
            return self.ask(connection).await;
        }
        let result = tokio::time::timeout(self.plan.timeout, self.ask(connection)).await;
        result.unwrap_or_else(|_elapsed| Err(io::Error::new(io::ErrorKind::TimedOut, "request timed out")))
    }

    async fn ask(&self, connection: &mut Option<Connection>) -> io::Result<u16> {
        let mut open = match connection.take() {
            Some(open) => open,
            None => self.base.connect().await?,
        };
        let status = open.exchange(&self.request).await?;
        if !open.is_closing() {
            *connection = Some(open);
        }
        Ok(status)
    }
}
