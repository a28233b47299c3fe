//! `metcd bench`: generates load and measures it on the client side.

mod args;
mod conn;
mod keys;
mod load;
mod report;
mod watch;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::Uri;
use indicatif::ProgressBar;

pub(crate) use args::BenchCommand;

use metcd_client::Trust;
use metcd_client::member_url::without_password;
use metcd_client::socket_url::SocketUrl;
use serde::Serialize;

use self::args::{Choice, LoadArgs, WatchArgs};
use self::keys::{Distribution, Zipf};
use self::load::{Base, Live, Plan};
use self::report::Tally;
use super::client::{ClientArgs, runtime};
use super::io::output::{self, Format, bold};
use super::io::progress::progress_bar;
use super::{CliError, print};

/// Refresh interval of the progress bar.
const DRAWN_EVERY: Duration = Duration::from_millis(200);
/// Time limit for writing the keys before a read benchmark.
const FILL_LIMIT: Duration = Duration::from_secs(3600);

pub(crate) fn run(args: &ClientArgs, command: &BenchCommand) -> Result<(), CliError> {
    match command {
        BenchCommand::Put(load) => run_load(args, "put", load, 0),
        BenchCommand::Get(load) => run_load(args, "get", load, 100),
        BenchCommand::Mixed { load, reads } => run_load(args, "mixed", load, *reads),
        BenchCommand::Watch(watch) => run_watch(args, watch),
    }
}

fn run_load(args: &ClientArgs, name: &str, load: &LoadArgs, reads: u8) -> Result<(), CliError> {
    let plan = plan(args, load, reads)?;
    if reads > 0 && !load.no_fill {
        fill(&plan, load)?;
    }
    let live = Arc::new(Live::default());
    let total = load.warm_up + load.duration;
    let (tally, took) = with_progress(name, total, &live, || load::run(&plan, &live))?;
    let measured = took.saturating_sub(load.warm_up).max(Duration::from_millis(1));
    let title = format!(
        "{name}: {}, {} connections, {} keys of {} bytes, values of {} bytes{}",
        plan.bases.iter().map(|base| base.url.as_str()).collect::<Vec<_>>().join(","),
        load.connections,
        load.keys,
        load.key_size,
        load.value_size,
        load.rate.map(|rate| format!(", target {rate} requests/s")).unwrap_or_default(),
    );
    conclude(args, name, &title, &tally, measured, live.ended())
}

fn plan(args: &ClientArgs, load: &LoadArgs, reads: u8) -> Result<Plan, CliError> {
    let trust = args.trust()?;
    let bases = args.endpoints()?.into_iter().map(|url| base(&url, &trust, args.token()));
    let bases = bases.collect::<Result<Vec<_>, _>>()?;
    if usize::from(load.key_size) < load.prefix.len() + 1 {
        return Err(CliError::Usage(format!(
            "--key-size {} is too small for the prefix {:?}",
            load.key_size, load.prefix
        )));
    }
    Ok(Plan {
        bases,
        args: LoadArgs {
            threads: load.threads.min(load.connections),
            ..load.clone()
        },
        reads,
        fill: false,
        distribution: match load.distribution {
            Choice::Zipf if load.theta > 0.0 => Distribution::Zipf(Zipf::new(load.keys, load.theta)),
            Choice::Zipf | Choice::Uniform => Distribution::Uniform { keys: load.keys },
        },
        get_query: if args.serializable { "?consistency=serializable" } else { "" },
        timeout: args.timeout.unwrap_or(load::TIMEOUT),
    })
}

/// Parses a base URL. Keys are appended to its path.
fn base(url: &str, trust: &Trust, token: Option<String>) -> Result<Base, CliError> {
    let wrong = || CliError::Usage(format!("{:?} is not a base URL: expected http://host:port", without_password(url)));
    let socket = SocketUrl::parse(url).transpose().map_err(CliError::Usage)?;
    let uri: Uri = match &socket {
        Some(socket) => socket.http_url(),
        None => url.parse().map_err(|_| wrong())?,
    };
    let default_port = match uri.scheme_str() {
        Some("http") => 80,
        Some("https") => 443,
        _ => return Err(wrong()),
    };
    let authority = uri.authority().filter(|_| uri.query().is_none()).ok_or_else(wrong)?;
    let port = authority.port_u16().unwrap_or(default_port);
    Ok(Base {
        url: url.to_owned(),
        trust: trust.clone(),
        address: format!("{}:{port}", authority.host()),
        path: uri.path().trim_end_matches('/').to_owned(),
        uri,
        socket,
        token,
    })
}

/// Writes every key once, so that reads find them.
fn fill(plan: &Plan, load: &LoadArgs) -> Result<(), CliError> {
    let plan = Plan {
        reads: 0,
        fill: true,
        args: LoadArgs {
            rate: None,
            connections: load.connections.max(16),
            warm_up: Duration::ZERO,
            duration: FILL_LIMIT,
            requests: Some(load.keys),
            ..plan.args.clone()
        },
        ..plan.clone()
    };
    let live = Arc::new(Live::default());
    let (tally, _) = with_progress("fill", Duration::ZERO, &live, || load::run(&plan, &live))?;
    live.ended()
        .inspect_err(|_| output::warn("interrupted while writing the keys, before the measurement started"))?;
    match tally.failure() {
        Some(failure) => Err(CliError::Failed(format!(
            "the keys could not be written ({failure}): check `metcd status`"
        ))),
        None => Ok(()),
    }
}

/// Runs `work` with a progress bar if stderr is a terminal. Returns the result and the elapsed time.
fn with_progress(
    name: &str,
    total: Duration,
    live: &Arc<Live>,
    work: impl FnOnce() -> io::Result<Tally> + Send,
) -> Result<(Tally, Duration), CliError> {
    let bar = bar(name, total);
    let start = Instant::now();
    let (done, finished) = std::sync::mpsc::sync_channel::<()>(1);
    let tally = std::thread::scope(|scope| {
        scope.spawn({
            let bar = &bar;
            move || draw(bar, live, start, &finished)
        });
        let tally = work();
        drop(done);
        tally
    });
    let took = start.elapsed();
    bar.finish_and_clear();
    let tally = tally.map_err(|error| CliError::Failed(format!("the load generator failed: {error}")))?;
    Ok((tally, took))
}

fn bar(name: &str, total: Duration) -> ProgressBar {
    let template = if total.is_zero() {
        "{prefix} {spinner} {msg}"
    } else {
        "{prefix} {wide_bar} {msg}"
    };
    progress_bar(name, Some(total.as_millis() as u64), template)
}

fn draw(bar: &ProgressBar, live: &Live, start: Instant, finished: &std::sync::mpsc::Receiver<()>) {
    let mut before = (start, 0);
    while finished.recv_timeout(DRAWN_EVERY) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
        let now = Instant::now();
        let responded = live.answered.load(Ordering::Relaxed);
        let rate = (responded - before.1) as f64 / (now - before.0).as_secs_f64();
        before = (now, responded);
        bar.set_position(start.elapsed().as_millis() as u64);
        bar.set_message(format!(
            "{rate:.0}/s, {responded} requests, {} failed",
            live.failed.load(Ordering::Relaxed)
        ));
    }
}

fn run_watch(args: &ClientArgs, watch: &WatchArgs) -> Result<(), CliError> {
    let session = args.session()?;
    let measured = runtime()?.block_on(async {
        // If this fails, nothing was written.
        let measured = watch::run(&session.client, watch).await?;
        watch::clean_up(&session.client, watch).await;
        Ok::<_, CliError>(measured)
    })?;
    let title = format!("watch: {} watchers, target {} changes/s", watch.watchers, watch.rate);
    conclude(args, "watch", &title, &measured.tally, measured.took, measured.ended)
}

/// The JSON output.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    tally: serde_json::Value,
    bench: &'a str,
    endpoints: Vec<String>,
    interrupted: bool,
}

/// Prints the report, even if the run was interrupted.
fn conclude(
    args: &ClientArgs,
    name: &str,
    title: &str,
    tally: &Tally,
    took: Duration,
    ended: Result<(), CliError>,
) -> Result<(), CliError> {
    let seconds = took.as_secs_f64();
    let was_interrupted = matches!(ended, Err(CliError::Interrupted(_)));
    match args.format() {
        Format::Json => output::json(&Report {
            tally: tally.to_json(seconds),
            bench: name,
            endpoints: args.endpoints()?,
            interrupted: was_interrupted,
        })?,
        Format::Plain => {
            print(&format!("{title}\n"))?;
            output::print_styled(&tally.to_text(seconds, bold))?;
        }
        Format::Table => tally.print_tables(seconds)?,
    }
    if was_interrupted {
        output::warn(&format!("interrupted: the report covers the requests completed in {seconds:.1} s"));
    }
    ended?;
    match (tally.succeeded, tally.failure()) {
        (0, Some(failure)) => Err(CliError::Failed(format!("no request succeeded ({failure}): check `metcd status`"))),
        (0, None) => Err(CliError::failed("all requests timed out: check `metcd status`")),
        _ => Ok(()),
    }
}
