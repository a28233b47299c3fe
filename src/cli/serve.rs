//! `metcd serve`: flags → configuration → logging → runtime → server → exit code.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use clap::builder::{PossibleValue, StringValueParser, TypedValueParser};
use metcd_client::socket_url::SocketUrl;
use metcd_server::startup::{self, ServerError, StoreSetting, descriptors};
use metcd_server::telemetry::{self, LogHandle};
use metcd_setup::config::generated::GeneratedDir;
use metcd_setup::config::{self, Config, ConfigError, Flag, FlagValue, Loaded, Sources};
use metcd_setup::datadir::{DataDir, file_system, nearby};
use metcd_storage::linux;
use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::CliError;
use super::client::local::{DEFAULT_FILE_VARIABLE, is_image};
use super::io::signals::{has_terminal, is_ignored};

const EXAMPLES: &str = "\
Examples:
  # A single member: clients on 127.0.0.1:3379, data in ./metcd-data
  metcd serve
  # A file, with one key changed
  metcd serve --config config/node2.toml --data-dir /var/lib/metcd
  # The first of three initial members
  metcd serve --id 1 --listen-client 10.0.0.1:3379 --listen-peer 10.0.0.1:3380 \\
      --member 1=http://10.0.0.1:3380 \\
      --member 2=http://10.0.0.2:3380 \\
      --member 3=http://10.0.0.3:3380
  # One more member for a running cluster
  metcd serve --id 4 --data-dir d4 --join http://127.0.0.1:3379 \\
      --listen-client 127.0.0.1:6379 --listen-peer 127.0.0.1:6380
  # Any key; all of them are in config/metcd.toml
  metcd serve --set raft.tick=100ms --set log.level=debug

Precedence, lowest first: built-in defaults, --config, METCD__SECTION__KEY in the environment, flags.";

pub(super) const WITNESS_EXAMPLES: &str = "\
Examples:
  # The third of three initial members. Members 1 and 2 run `metcd serve` with the same list
  metcd witness --id 3 --listen-client 10.0.0.3:3379 --listen-peer 10.0.0.3:3380 \\
      --member 1=http://10.0.0.1:3380 \\
      --member 2=http://10.0.0.2:3380 \\
      --member 3=http://10.0.0.3:3380
  # A witness for two running members
  metcd witness --id 3 --listen-client 10.0.0.3:3379 --listen-peer 10.0.0.3:3380 \\
      --join http://10.0.0.1:3379

Run the witness on a third machine. The command equals `metcd serve --set node.witness=true`.";

/// Flags of `metcd serve`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    config: ConfigArgs,
}

/// Flags that set configuration keys. The values are strings, which the configuration loader validates.
#[derive(Debug, Default, Args)]
pub(crate) struct ConfigArgs {
    /// Read settings from a TOML file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Member ID [node.id].
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    id: Option<String>,
    /// Member name [node.name].
    #[arg(long, value_name = "S")]
    name: Option<String>,
    /// Data directory [node.data_dir].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Listen address for clients [listen.client], or a Unix socket as unix://PATH.
    #[arg(long, value_name = "ADDR")]
    listen_client: Option<String>,
    /// Listen address for peers [listen.peer].
    #[arg(long, value_name = "ADDR")]
    listen_peer: Option<String>,
    /// URL advertised to clients [advertise.client_url].
    #[arg(long, value_name = "URL")]
    advertise_client_url: Option<String>,
    /// URL advertised to peers [advertise.peer_url].
    #[arg(long, value_name = "URL")]
    advertise_peer_url: Option<String>,
    /// An initial member; repeat for each member and use the same list on all of them [cluster.members].
    #[arg(long = "member", value_name = "ID=PEER_URL")]
    members: Vec<String>,
    /// A client URL of the running cluster to join; may be repeated [cluster.join].
    #[arg(long, value_name = "CLIENT_URL")]
    join: Vec<String>,
    /// memory, sled or rocksdb [store.backend].
    #[arg(long, value_name = "BACKEND", value_parser = WellKnown(StoreBackend::NAMES), hide_possible_values = true)]
    store: Option<String>,
    /// sled, raft-engine or rocksdb [wal.engine].
    #[arg(long, value_name = "ENGINE", value_parser = WellKnown(WalEngine::NAMES), hide_possible_values = true)]
    wal: Option<String>,
    /// Set any key; may be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    sets: Vec<String>,
}

/// Accepts any string and offers these values for shell completion.
#[derive(Debug, Clone)]
struct WellKnown(&'static [&'static str]);

impl TypedValueParser for WellKnown {
    type Value = String;

    fn parse_ref(&self, command: &clap::Command, arg: Option<&clap::Arg>, value: &OsStr) -> Result<String, clap::Error> {
        StringValueParser::new().parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

impl ConfigArgs {
    /// Loads the configuration from the file, the environment and these flags.
    ///
    /// # Errors
    /// A usage error if only flags are malformed, otherwise a failure.
    pub(crate) fn load(&self) -> Result<Loaded, CliError> {
        self.load_for(config::DATA_AND_ACCESS)
    }

    /// See [`config::load_for`].
    pub(super) fn load_for(&self, strict: &[&str]) -> Result<Loaded, CliError> {
        self.load_with(None, strict)
    }

    /// Loads the configuration for a restore, with the data directory that the next start uses.
    pub(super) fn load_for_restore(&self) -> Result<Config, CliError> {
        let Loaded { mut config, origins, .. } = self.load_for(&["node.data_dir", "cluster.name", "cluster.members"])?;
        let origin = origins.get("node.data_dir").map_or("", String::as_str);
        if let Some(generated) = GeneratedDir::new(&config.node.data_dir, origin) {
            config.node.data_dir = generated.for_restore(is_image()).map_err(CliError::Failed)?;
        } else if config.node.data_dir.is_relative() && self.config.is_some() && self.data_dir.is_none() {
            let absolute = std::path::absolute(&config.node.data_dir).map_err(CliError::failed)?;
            super::io::output::warn(&format!(
                "warning: node.data_dir is relative: a member finds the restore in {} only if it starts in this working directory",
                absolute.display()
            ));
        }
        Ok(config)
    }

    fn load_with(&self, extra: Option<Flag>, strict: &[&str]) -> Result<Loaded, CliError> {
        let sources = Sources {
            file: self.config.clone(),
            env: std::env::vars_os().collect(),
            flags: self.flags()?.into_iter().chain(extra).collect(),
        };
        load_with_default_file(sources, strict).map_err(|error| {
            let text = error.to_string();
            if error.is_usage() {
                CliError::Usage(text)
            } else {
                CliError::Failed(text)
            }
        })
    }

    fn flags(&self) -> Result<Vec<Flag>, CliError> {
        let is_socket = |text: &String| SocketUrl::parse(text).is_some();
        let socket = Vec::from_iter(self.listen_client.clone().filter(is_socket));
        let address = self.listen_client.clone().filter(|_| socket.is_empty());
        let sockets_only = socket.first().map(|_| "true".to_owned());
        let texts = [
            ("--id", "node.id", &self.id),
            ("--name", "node.name", &self.name),
            ("--data-dir", "node.data_dir", &self.data_dir),
            ("--listen-client", "listen.client", &address),
            ("--listen-client", "listen.sockets_only", &sockets_only),
            ("--listen-peer", "listen.peer", &self.listen_peer),
            ("--advertise-client-url", "advertise.client_url", &self.advertise_client_url),
            ("--advertise-peer-url", "advertise.peer_url", &self.advertise_peer_url),
            ("--store", "store.backend", &self.store),
            ("--wal", "wal.engine", &self.wal),
        ];
        let lists = [
            ("--listen-client", "listen.sockets", &socket),
            ("--member", "cluster.members", &self.members),
            ("--join", "cluster.join", &self.join),
        ];
        let texts = texts
            .into_iter()
            .filter_map(|(name, path, value)| Some(flag(name, path, FlagValue::Text(value.clone()?))));
        let lists = lists.into_iter().filter(|(_, _, items)| !items.is_empty());
        let lists = lists.map(|(name, path, items)| flag(name, path, FlagValue::List(items.clone())));
        texts
            .chain(lists)
            .map(Ok)
            .chain(self.sets.iter().map(|set| parse_set(set)))
            .collect()
    }
}

/// Loads the configuration. The default file does not apply to a member that has a data directory without it.
fn load_with_default_file(mut sources: Sources, strict: &[&str]) -> Result<Loaded, ConfigError> {
    let without = config::load_for(&sources, &[]);
    let default_file = super::client::args::file_or_variable(None, DEFAULT_FILE_VARIABLE);
    if sources.file.is_some() || !default_file.as_ref().is_some_and(|file| file.exists()) {
        return config::load_for(&sources, strict);
    }
    let built_in = Config::default();
    let has_own_data = |own: &Loaded| own.config.node.data_dir != built_in.node.data_dir;
    if DataDir::is_bound(&built_in.node.data_dir) || without.as_ref().is_ok_and(has_own_data) {
        return config::load_for(&sources, strict);
    }
    sources.file = default_file;
    let mut loaded = config::load_for(&sources, strict)?;
    // The loopback URL in the file of the image must not replace the URL that follows from --listen-client.
    if loaded.config.advertise.client_url == built_in.advertise.client_url
        && let Ok(without) = without
    {
        loaded.config.advertise.client_url = without.config.advertise.client_url;
    }
    Ok(loaded)
}

fn flag(name: &str, path: &str, value: FlagValue) -> Flag {
    Flag {
        path: path.to_owned(),
        value,
        origin: name.to_owned(),
    }
}

fn parse_set(set: &str) -> Result<Flag, CliError> {
    let wrong = || CliError::Usage(format!("--set {set}: write it like --set raft.tick=100ms"));
    let (path, value) = set.split_once('=').ok_or_else(wrong)?;
    Ok(flag(&format!("--set {path}"), path.trim(), FlagValue::Text(value.to_owned())))
}

/// Runs a member until it receives a shutdown signal or fails.
pub(crate) fn run(args: &ServeArgs) -> Result<(), CliError> {
    // Configuration errors exit with code 2, which supervisors do not retry.
    run_with(args.config.load().map_err(CliError::usage)?, &[])
}

/// Like [`run`], for a witness.
pub(crate) fn run_witness(args: &ConfigArgs) -> Result<(), CliError> {
    let witness = flag("metcd witness", "node.witness", FlagValue::Text("true".to_owned()));
    let loaded = args.load_with(Some(witness), config::DATA_AND_ACCESS);
    run_with(loaded.map_err(CliError::usage)?, &[])
}

/// Like [`run`], with a loaded configuration. `notes` are logged at startup.
pub(super) fn run_with(mut loaded: Loaded, notes: &[String]) -> Result<(), CliError> {
    // Huge pages would give an idle member nine times the memory, without a gain in speed.
    linux::decline_huge_pages();
    // Without this limit per size class, a thread takes back each of its full pages in which it frees a small block, and keeps it while
    // idle. Concurrent lists of the sled store then need twice the memory. mimalloc has the same limit for thread pools.
    mimalloc::option_set(mimalloc::sys::mi_option_page_max_reclaim, 32);
    record_generated(&mut loaded);
    let kept_store = startup::keep_stored_backend(&mut loaded);
    let Loaded { config, mut warnings, .. } = loaded;
    let name = config.name().unwrap_or_else(|| "joining".to_owned());
    let has_log_file = !telemetry::writes_to_stderr(&config.log);
    let log = telemetry::init(&config.log, &name).map_err(CliError::usage)?;
    descriptors::raise_limit();
    let of_the_machine = [
        descriptors::warning(&config),
        file_system::warning(&config.node.data_dir),
        file_system::engine_warning(&config, linux::IS_FSYNC_DURABLE),
        nearby::warning(&config),
    ];
    warnings.extend(of_the_machine.into_iter().flatten());
    warn(&warnings, has_log_file);
    notes.iter().chain(&kept_store).for_each(|note| tracing::info!("{note}"));
    let result = run_to_the_end(config, log.clone());
    // The caller prints the error on stderr.
    if let Err(error) = &result
        && has_log_file
    {
        tracing::error!("{error}");
    }
    log.close();
    result
}

/// Lets commands in other working directories find the data directory of a generated file.
fn record_generated(loaded: &mut Loaded) {
    let origin = loaded.origins.get("node.data_dir").map_or("", String::as_str);
    let Some(generated) = GeneratedDir::new(&loaded.config.node.data_dir, origin) else {
        return;
    };
    if let Some(other) = generated.other_data() {
        loaded.warnings.push(format!(
            "this member serves the data in its working directory, and not the data in {}: if keys are missing, check node.data_dir",
            other.display()
        ));
    }
    // The directory of the file can be read-only. A restore in another working directory then fails.
    let _ = generated.record_start();
}

/// Logs startup warnings. Also prints them on stderr if the log is a file or filters out warnings.
fn warn(warnings: &[String], has_log_file: bool) {
    let is_seen = tracing::enabled!(tracing::Level::WARN) && !has_log_file;
    for warning in warnings {
        tracing::warn!("{warning}");
        if !is_seen {
            super::print_error(&format!("metcd: warning: {warning}"));
        }
    }
}

fn run_to_the_end(config: Config, log: LogHandle) -> Result<(), CliError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if config.node.witness {
        // Each thread has its own heap.
        builder.worker_threads(1);
    }
    let runtime = builder
        .enable_all()
        .thread_name("metcd-worker")
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start the runtime's threads: {error}")))?;
    let result = runtime.block_on(serve(config, log));
    // Do not wait for tasks that are blocked on a disk or a peer.
    runtime.shutdown_background();
    result
}

async fn serve(config: Config, log: LogHandle) -> Result<(), CliError> {
    let stop = stop_signal().map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))?;
    match startup::run(config, StoreSetting::Explicit, log, Box::pin(stop)).await {
        Ok(()) => Ok(()),
        Err(error @ (ServerError::StartAgain | ServerError::ConvertAgain)) => {
            if matches!(error, ServerError::StartAgain) {
                tracing::warn!("another cluster lists this member, whose own cluster has no data; starting again");
            }
            Err(CliError::Failed(format!(
                "{error} (the automatic restart failed: {})",
                restart_process()
            )))
        }
        Err(error) if error.is_configuration() => Err(CliError::Usage(error.to_string())),
        Err(error) => Err(CliError::Failed(error.to_string())),
    }
}

/// Replaces this process with the same command. It keeps its process ID, so a supervisor sees no exit. Returns only after a failure.
fn restart_process() -> std::io::Error {
    let mut args = std::env::args_os();
    match std::env::current_exe() {
        // The first argument selects the flags of etcd.
        Ok(program) => Command::new(program).arg0(args.next().unwrap_or_default()).args(args).exec(),
        Err(error) => error,
    }
}

async fn reload_on(mut signal: Signal) {
    while signal.recv().await.is_some() {
        telemetry::reopen_files();
        tracing::info!("received SIGHUP; reopening log files and reloading certificates and peer secrets");
        startup::reload::request();
    }
}

/// Resolves at the first SIGTERM or SIGINT. A second signal exits immediately.
///
/// On a terminal, SIGHUP means that the terminal was closed and also stops the member. Otherwise, and under `nohup`, it triggers a reload.
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let is_interactive = has_terminal() && !is_ignored(SignalKind::hangup());
    let hang_up = signal(SignalKind::hangup())?;
    let mut hang_up = if is_interactive {
        Some(hang_up)
    } else {
        tokio::spawn(reload_on(hang_up));
        None
    };
    let (first, stopped) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut next = async || {
            tokio::select! {
                _ = terminate.recv() => "SIGTERM",
                _ = interrupt.recv() => "SIGINT",
                Some(_) = async { hang_up.as_mut()?.recv().await } => "SIGHUP",
            }
        };
        let name = next().await;
        tracing::info!(signal = name, "shutting down gracefully; a second signal exits immediately");
        // Fails only if the server has already stopped.
        let _ = first.send(());
        next().await;
        end_process(1);
    });
    Ok(async {
        let _ = stopped.await;
    })
}

/// Exits without running the exit handlers of libraries. The log and the store are already closed or recover as after a crash. A task that
/// is still being dropped may hold the store, and RocksDB aborts if its exit handlers run while a database is open.
pub(super) fn end_process(code: u8) -> ! {
    signal_hook::low_level::exit(i32::from(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_sets_its_key() {
        let some = |text: &str| Some(text.to_owned());
        let args = ConfigArgs {
            config: None,
            id: some("2"),
            name: some("n"),
            data_dir: some("d"),
            listen_client: some("127.0.0.1:1"),
            listen_peer: some("127.0.0.1:2"),
            advertise_client_url: some("http://a:1"),
            advertise_peer_url: some("http://a:2"),
            members: vec!["2=http://a:2".to_owned(), "1=http://b:2".to_owned()],
            join: Vec::new(),
            store: some("sled"),
            wal: some("raft-engine"),
            sets: vec!["raft.tick=20ms".to_owned()],
        };
        let flags = args.flags().expect("flags");
        let config = config::load(&Sources {
            flags,
            ..Sources::default()
        })
        .expect("load")
        .config;
        assert_eq!(
            (config.node.id, config.node.name.as_deref(), config.node.data_dir.to_str()),
            (Some(2), Some("n"), Some("d"))
        );
        assert_eq!((config.listen.client.port(), config.listen.peer.port()), (1, 2));
        assert_eq!(
            (config.advertise.client_url.as_str(), config.advertise.peer_url.as_str()),
            ("http://a:1", "http://a:2")
        );
        assert_eq!(config.cluster.members.iter().map(|m| m.id).collect::<Vec<_>>(), [1, 2]);
        assert_eq!((config.store.backend.name(), config.wal.engine.name()), ("sled", "raft-engine"));
        assert_eq!(config.raft.tick.as_millis(), 20);
    }

    #[test]
    fn malformed_flag_is_a_usage_error() {
        let args = ConfigArgs {
            id: Some("zero".to_owned()),
            ..ConfigArgs::default()
        };
        let flags = args.flags().expect("flags");
        let error = config::load(&Sources {
            flags,
            ..Sources::default()
        })
        .expect_err("not a number");
        assert!(error.is_usage() && error.to_string().starts_with("--id: "), "{error}");
        assert!(parse_set("raft.tick").is_err_and(|e| e.to_string().contains("--set raft.tick=100ms")));
    }
}
