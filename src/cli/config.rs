//! `metcd config check` and `metcd config show`.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use metcd_server::startup::files;
use metcd_setup::config::{self, Config, Sources};

use super::client::ClientArgs;
use super::io::output::warn;
use super::serve::ConfigArgs;
use super::{CliError, print, print_error};

/// `metcd config …`
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file and the files it refers to, and report misspelled environment variables.
    #[command(after_help = "Example:\n  metcd config check config/node1.toml")]
    Check {
        /// The TOML file.
        file: PathBuf,
    },
    /// Print the effective value and the source of every key. Accepts the flags of `serve`.
    #[command(
        after_help = "Examples:\n  metcd config show\n  METCD__RAFT__TICK=100ms metcd config show --config config/node1.toml --set log.level=debug"
    )]
    Show(Box<ConfigArgs>),
}

/// Runs the command.
pub(crate) fn run(command: &ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Check { file } => check(file.clone()),
        ConfigCommand::Show(args) => {
            let mut loaded = args.load()?;
            metcd_server::startup::keep_stored_backend(&mut loaded);
            loaded.warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
            print(&config::show(&loaded))
        }
    }
}

fn check(file: PathBuf) -> Result<(), CliError> {
    let name = file.display().to_string();
    let mut sources = Sources {
        file: Some(file),
        ..Sources::default()
    };
    let mut loaded = config::load(&sources).map_err(|error| report(&name, &error.problems))?;
    // The file must be valid without the environment, which only decides whether a misspelled variable has the effective value.
    sources.env = std::env::vars_os().collect();
    let effective = config::load_for(&sources, &[]).unwrap_or_else(|_| loaded.clone());
    let misspelled = config::misspelled_variables(&sources.env, &effective.config, config::DATA_AND_ACCESS, &[]);
    let mut problems: Vec<String> = files::problems(&loaded.config).iter().map(ToString::to_string).collect();
    problems.extend(misspelled.errors.iter().map(ToString::to_string));
    if !problems.is_empty() {
        return Err(report(&name, &problems));
    }
    let certificates = files::certificate_warnings(&loaded.config);
    loaded.warnings.extend(authentication_warning(&loaded.config));
    loaded.warnings.extend(misspelled.warnings);
    let of_clients = ClientArgs::default().endpoints().err();
    loaded
        .warnings
        .extend(of_clients.map(|error| format!("client commands fail: {error}")));
    let warnings = loaded
        .warnings
        .iter()
        .chain(&certificates)
        .map(|warning| format!("{name}: warning: {warning}\n"));
    print(&warnings.chain([format!("{name}: ok\n")]).collect::<String>())
}

/// Only a running member knows whether authentication is enabled, so this warning is conditional.
fn authentication_warning(config: &config::Config) -> Option<String> {
    let address = config.open_client_listener()?;
    let has_credentials = config.auth.root_token_file.is_some() || config.cluster.join_token_file.is_some();
    (!has_credentials).then(|| format!(
"listen.client = \"{address}\" accepts other machines, and auth.root_token_file is not set: clients need no credentials unless `metcd auth enable` was run"
))
}

/// Returns a single problem as the error. Prints several problems one per line and returns a summary.
fn report(name: &str, problems: &[impl Display]) -> CliError {
    if let [problem] = problems {
        return CliError::Failed(problem.to_string());
    }
    problems.iter().for_each(|problem| print_error(&problem.to_string()));
    let count = problems.len();
    CliError::Failed(format!("{name} is invalid: {count} problems to correct"))
}

/// Loads the configuration from an optional file and the environment. See [`config::load_for`].
pub(super) fn load(file: Option<&Path>, strict: &[&str]) -> Result<Config, CliError> {
    let sources = Sources {
        file: file.map(Path::to_owned),
        env: std::env::vars_os().collect(),
        flags: Vec::new(),
    };
    Ok(config::load_for(&sources, strict).map_err(CliError::failed)?.config)
}
