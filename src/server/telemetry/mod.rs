//! Logging. `metcd serve` initializes it once, as its first step.
//!
//! *Invariants*
//! - Logging never blocks the member. Lines pass through a bounded queue to a writer thread. If a slow disk or a blocked pipe fills the
//!   queue, lines are dropped and counted ([`LogHandle::dropped_lines`]).
//! - Every line contains the member name.
//! - The filter does not apply to [`ACCESS_TARGET`]. `log.access_log` enables these events. With a log directory they have a separate file.
//! - With a log directory, [`AUDIT_TARGET`] also bypasses the filter and has a separate file, which is always in JSON Lines format.

mod audit;
mod files;
mod format;
mod histogram;
mod torn_tail;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{EnvFilter, FilterExt, filter_fn};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

pub(crate) use audit::admit_rejection;
use files::RotatingFile;
pub use files::reopen_files;
use format::{NodeLines, NodeName, ZapLines};
pub(crate) use histogram::{Histogram, HistogramView};
pub(crate) use metcd_core::state::auth::AUDIT_TARGET;
use metcd_setup::config::{LogConfig, LogFormat, parse_filter};

/// Target of access log events.
pub(crate) const ACCESS_TARGET: &str = "access";

/// The entry of `log.outputs` for standard error.
const STDERR: &str = "stderr";

/// Queue capacity of each writer thread. Further lines are dropped.
const QUEUED_LINES: usize = 16_384;

/// An error during the initialization of logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log directory or a log file cannot be opened.
    #[error("log.directory {directory}: {source}: create it, or make it writable for this user")]
    Directory { directory: String, source: io::Error },
    /// A file in `log.outputs` cannot be opened.
    #[error("log.outputs {path}: {source}: choose a file that this user can write")]
    Output { path: String, source: io::Error },
    /// See [`parse_filter`].
    #[error("log.level: {0}")]
    Filter(String),
    /// The process already has a global subscriber.
    #[error("logging is already initialized")]
    Twice,
}

type FilterHandle = reload::Handle<EnvFilter, Registry>;
type BoxedLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Changes logging at run time. Cheap to clone.
#[derive(Clone)]
pub struct LogHandle {
    inner: Arc<Inner>,
}

struct Inner {
    filter: FilterHandle,
    filter_text: Mutex<String>,
    node: NodeName,
    dropped: Vec<ErrorCounter>,
    guards: Mutex<Vec<WorkerGuard>>,
}

impl LogHandle {
    /// Returns the text of the active filter.
    pub(crate) fn filter(&self) -> String {
        self.inner.filter_text.lock().clone()
    }

    /// Replaces the filter.
    ///
    /// # Errors
    /// See [`parse_filter`]. The old filter stays active.
    pub(crate) fn set_filter(&self, text: &str) -> Result<(), String> {
        let filter = parse_filter(text)?;
        let mut current = self.inner.filter_text.lock();
        self.inner.filter.reload(filter).map_err(|e| e.to_string())?;
        text.trim().clone_into(&mut current);
        Ok(())
    }

    /// Sets the member name for subsequent lines. Used when a joining member receives its ID.
    pub(crate) fn set_node(&self, name: &str) {
        name.clone_into(&mut self.inner.node.write());
    }

    /// Returns the number of lines dropped because the log disk or pipe was too slow.
    pub(crate) fn dropped_lines(&self) -> usize {
        self.inner.dropped.iter().map(ErrorCounter::dropped_lines).sum()
    }

    /// Flushes the queues and stops logging, within about one second. Call it before the process exits.
    pub fn close(&self) {
        audit::close_window();
        self.inner.guards.lock().clear();
    }
}

/// Initializes logging for the process.
///
/// # Errors
/// See [`TelemetryError`].
pub fn init(config: &LogConfig, node: &str) -> Result<LogHandle, TelemetryError> {
    let (layers, handle) = layers(config, node)?;
    tracing_subscriber::registry()
        .with(layers)
        .try_init()
        .map_err(|_| TelemetryError::Twice)?;
    log_panics(handle.clone());
    Ok(handle)
}

/// Makes a panic flush its message to the log and abort the process, in every build profile. Unwinding would run the destructors of the
/// storage engines, and raft-engine would retry a failed sync (rule 5).
fn log_panics(handle: LogHandle) {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        tracing::error!(panic = %panic, "internal error, aborting the process");
        handle.close();
        std::process::abort();
    }));
}

fn layers(config: &LogConfig, node: &str) -> Result<(Vec<BoxedLayer>, LogHandle), TelemetryError> {
    let filter = parse_filter(&config.level).map_err(TelemetryError::Filter)?;
    let (filter, filter_handle) = reload::Layer::new(filter);
    let node: NodeName = Arc::new(RwLock::new(node.to_owned()));
    let mut outputs = Outputs::default();
    let main_writer = outputs.open_main(config)?;
    let is_access = |meta: &tracing::Metadata<'_>| meta.target() == ACCESS_TARGET;
    let is_audit = |meta: &tracing::Metadata<'_>| meta.target() == AUDIT_TARGET;
    let has_audit_file = config.directory.is_some();
    let main_filter = filter.and(filter_fn(move |meta| !(is_access(meta) || has_audit_file && is_audit(meta))));
    let main_filter = main_filter.and(torn_tail::HideTornTail);
    let mut layers = vec![layer_of(config.format, &node, main_writer.clone()).with_filter(main_filter).boxed()];
    if config.access_log {
        let writer = match &config.directory {
            Some(directory) => Writers(vec![outputs.open_in(directory, "access", config)?]),
            None => main_writer,
        };
        layers.push(layer_of(config.format, &node, writer).with_filter(filter_fn(is_access)).boxed());
    }
    if let Some(directory) = &config.directory {
        let lines = layer_of(LogFormat::Json, &node, Writers(vec![outputs.open_in(directory, "audit", config)?]));
        layers.push(lines.with_filter(filter_fn(is_audit)).boxed());
    }
    let inner = Inner {
        filter: filter_handle,
        filter_text: Mutex::new(config.level.trim().to_owned()),
        node,
        dropped: outputs.dropped,
        guards: Mutex::new(outputs.guards),
    };
    Ok((layers, LogHandle { inner: Arc::new(inner) }))
}

fn layer_of(format: LogFormat, node: &NodeName, writer: Writers) -> BoxedLayer {
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(move || writer.clone());
    let (node, rest) = (node.clone(), tracing_subscriber::fmt::format());
    match format {
        LogFormat::Text => layer.event_format(NodeLines { node, rest }).boxed(),
        LogFormat::Json => layer.json().event_format(NodeLines { node, rest: rest.json() }).boxed(),
        LogFormat::Zap => layer.json().event_format(ZapLines { node, rest: rest.json() }).boxed(),
    }
}

/// The writer threads.
#[derive(Default)]
struct Outputs {
    dropped: Vec<ErrorCounter>,
    guards: Vec<WorkerGuard>,
}

impl Outputs {
    /// Opens `metcd.log` in the directory and `log.outputs`, or stderr if neither is configured.
    fn open_main(&mut self, config: &LogConfig) -> Result<Writers, TelemetryError> {
        let mut writers = Vec::new();
        if let Some(directory) = &config.directory {
            writers.push(self.open_in(directory, "metcd", config)?);
        }
        if writes_to_stderr(config) {
            writers.push(self.start("metcd", io::stderr()));
        }
        for output in BTreeSet::from_iter(&config.outputs) {
            match output.as_str() {
                STDERR => {}
                "stdout" => writers.push(self.start("metcd", io::stdout())),
                path => {
                    let file = RotatingFile::open(PathBuf::from(path), config.into());
                    let path = path.to_owned();
                    writers.push(self.start("metcd", file.map_err(|source| TelemetryError::Output { path, source })?));
                }
            }
        }
        Ok(Writers(writers))
    }

    /// Opens `<directory>/<stem>.log`.
    fn open_in(&mut self, directory: &Path, stem: &str, config: &LogConfig) -> Result<NonBlocking, TelemetryError> {
        let file = RotatingFile::open(directory.join(format!("{stem}.log")), config.into());
        let directory = directory.display().to_string();
        Ok(self.start(stem, file.map_err(|source| TelemetryError::Directory { directory, source })?))
    }

    fn start(&mut self, thread_name: &str, output: impl io::Write + Send + 'static) -> NonBlocking {
        let builder = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUED_LINES);
        let (writer, guard) = builder.thread_name(thread_name).finish(output);
        self.dropped.push(writer.error_counter());
        self.guards.push(guard);
        writer
    }
}

/// Returns whether stderr is a destination of the log.
pub fn writes_to_stderr(config: &LogConfig) -> bool {
    config.outputs.iter().any(|output| output == STDERR) || config.outputs.is_empty() && config.directory.is_none()
}

/// Queues each line for all destinations of a log. A blocked destination does not delay the others.
#[derive(Clone)]
struct Writers(Vec<NonBlocking>);

impl io::Write for Writers {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.iter_mut().try_for_each(|writer| writer.write_all(line))?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metcd_setup::config::LogRotation;

    use super::*;

    fn config(directory: &Path, format: LogFormat) -> LogConfig {
        LogConfig {
            level: "info".to_owned(),
            format,
            directory: Some(directory.to_owned()),
            rotation: LogRotation::default(),
            keep_files: 1,
            access_log: true,
            ..metcd_setup::config::Config::default().log
        }
    }

    /// Logs `emit` into files and returns (metcd.log, access.log).
    fn logged(format: LogFormat, emit: impl FnOnce(&LogHandle)) -> (String, String) {
        let directory = tempfile::tempdir().expect("tempdir");
        let (layers, handle) = layers(&config(directory.path(), format), "node7").expect("layers");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layers), || emit(&handle));
        handle.close();
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect(name);
        (read("metcd.log"), read("access.log"))
    }

    #[test]
    fn every_line_names_the_member_and_the_access_log_is_separate() {
        let (log, access) = logged(LogFormat::Text, |handle| {
            tracing::info!(answer = 42, "started");
            tracing::info!(target: ACCESS_TARGET, status = 204, "PUT /a");
            handle.set_node("node9");
            tracing::warn!("renamed");
        });
        let lines: Vec<&str> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{log}");
        assert!(
            lines[0].contains("node7") && lines[0].contains("started") && lines[0].contains("answer=42"),
            "{log}"
        );
        assert!(lines[1].contains("node9") && lines[1].contains("renamed"), "{log}");
        assert!(
            access.lines().count() == 1 && access.contains("PUT /a") && access.contains("status=204"),
            "{access}"
        );
    }

    #[test]
    fn json_lines_are_json_and_name_the_node() {
        let (log, access) = logged(LogFormat::Json, |_| {
            tracing::info!(answer = 42, "started");
            tracing::info!(target: ACCESS_TARGET, status = 204, "PUT /a");
        });
        for (text, message) in [(log, "started"), (access, "PUT /a")] {
            let line: serde_json::Value = serde_json::from_str(text.trim()).expect("one JSON object");
            assert_eq!(line["node"], "node7");
            assert_eq!(line["fields"]["message"], message);
        }
    }

    #[test]
    fn text_of_users_is_escaped_in_both_formats() {
        const HOSTILE: &str = "a\x1b[2J\nforged\x7f\u{9b}\u{202e}";
        for format in [LogFormat::Text, LogFormat::Json] {
            let (log, _) = logged(format, |_| tracing::info!(name = %HOSTILE, "{HOSTILE}"));
            assert!(
                log.contains("forged") && !log.trim_end().contains(metcd_client::text::escape::is_unsafe),
                "{log:?}"
            );
            if format == LogFormat::Json {
                assert_eq!(
                    serde_json::from_str::<serde_json::Value>(&log).expect("JSON")["fields"]["name"],
                    HOSTILE
                );
            }
        }
    }

    #[test]
    fn the_audit_log_is_a_separate_json_file() {
        let directory = tempfile::tempdir().expect("tempdir");
        let config = LogConfig {
            level: "off".to_owned(),
            ..config(directory.path(), LogFormat::Text)
        };
        let (layers, handle) = layers(&config, "node7").expect("layers");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layers), || {
            tracing::info!(target: AUDIT_TARGET, user = "alice", token = 7);
        });
        handle.close();
        let [audit, log] = ["audit.log", "metcd.log"].map(|name| std::fs::read_to_string(directory.path().join(name)).expect(name));
        let line: serde_json::Value = serde_json::from_str(&audit).expect("one JSON object");
        assert_eq!(
            (&line["node"], &line["fields"]["user"], &line["fields"]["token"]),
            (&"node7".into(), &"alice".into(), &7.into())
        );
        assert_eq!(log, "");
    }

    #[test]
    fn the_filter_changes_at_run_time_and_a_bad_one_changes_nothing() {
        let (log, access) = logged(LogFormat::Text, |handle| {
            tracing::debug!("hidden");
            handle.set_filter("debug").expect("a level");
            tracing::debug!("shown");
            assert!(handle.set_filter("debgu").is_err_and(|e| e.contains("debug")));
            assert_eq!(handle.filter(), "debug");
            handle.set_filter("off").expect("a level");
            tracing::error!("hidden too");
            tracing::info!(target: ACCESS_TARGET, "GET /a");
        });
        assert!(log.lines().count() == 1 && log.contains("shown"), "{log}");
        assert!(access.contains("GET /a"), "the filter does not apply to the access log");
    }

    #[test]
    fn filters_of_the_manual_select_their_modules() {
        for (filter, expected) in [
            ("info,metcd::transport=debug", [true, false, false]),
            ("info,metcd::consensus=debug", [false, true, false]),
            ("debug,metcd::transport::stream=off", [false, true, true]),
            ("metcd_core=debug", [false, true, true]),
            ("off,metcd=debug", [true, true, true]),
        ] {
            let (log, _) = logged(LogFormat::Text, |handle| {
                handle.set_filter(filter).unwrap();
                tracing::debug!(target: "metcd_server::transport::stream", "sent");
                tracing::debug!(target: "metcd_core::consensus::batching", "packed");
                tracing::debug!(target: "metcd_core::replica", "admitted");
            });
            assert_eq!(
                ["sent", "packed", "admitted"].map(|text| log.contains(text)),
                expected,
                "{filter}: {log}"
            );
        }
    }
}
