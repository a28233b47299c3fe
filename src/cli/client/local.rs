//! `--local`: finds the local member from its configuration and its data directory.

use std::path::{Path, PathBuf};

use metcd_setup::config::{self, Sources};
use metcd_setup::datadir::address::LocalAddress;
use metcd_setup::datadir::{ADMIN_TOKEN, DataDir};

use crate::cli::CliError;

/// Path of the packaged configuration file.
const INSTALLED: &str = "/etc/metcd/metcd.toml";
/// Names the default of `--config`. The image sets it, because arguments replace its entire command.
pub(in crate::cli) const DEFAULT_FILE_VARIABLE: &str = "METCD_DEFAULT_CONFIG";

/// Connection settings for the local member.
pub(in crate::cli) struct Local {
    pub(in crate::cli) data_dir: PathBuf,
    pub(super) address: LocalAddress,
    /// The admin token from the data directory, or the reason why it cannot be read.
    pub(super) token: Result<String, String>,
}

/// Finds the data directory like `metcd serve`, from `file` or the packaged file, and the environment.
pub(in crate::cli) fn find(file: Option<&Path>) -> Result<Local, CliError> {
    let installed = || Some(Path::new(INSTALLED)).filter(|path| path.exists());
    let sources = Sources {
        file: file.or_else(installed).map(Path::to_owned),
        env: std::env::vars_os().collect(),
        flags: Vec::new(),
    };
    let mut data_dir = config::data_dir(&sources).map_err(CliError::failed)?;
    // A flag of the container can select a subdirectory of the volume. If the volume itself has data, a subdirectory is another cluster.
    if file.is_none() && is_image() && !DataDir::is_bound(&data_dir) {
        data_dir = running_inside(&data_dir).unwrap_or(data_dir);
    }
    let address = match LocalAddress::read(&data_dir) {
        Some(recorded) => recorded,
        // The member is stopped or has an earlier release, or this user cannot read its directory.
        None => {
            let config = config::load_for(&sources, &[]).map_err(CliError::failed)?.config;
            LocalAddress::new(&config, config.listen.client)
        }
    };
    let token_file = data_dir.join(ADMIN_TOKEN);
    let token = metcd_client::text::read_file(&token_file).map_err(|error| {
        format!(
            "--local cannot read the admin token {} ({error}): run the command as the user of the server, in its working directory \
             or with --local=CONFIG",
            token_file.display()
        )
    });
    Ok(Local { data_dir, address, token })
}

/// Whether this process runs in the container image.
pub(in crate::cli) fn is_image() -> bool {
    std::env::var_os(DEFAULT_FILE_VARIABLE).is_some_and(|file| !file.is_empty())
}

/// Returns the only subdirectory on which a member runs.
fn running_inside(directory: &Path) -> Option<PathBuf> {
    let children = std::fs::read_dir(directory)
        .ok()?
        .flatten()
        .map(|entry| config::own_directory(&entry.path(), false));
    let running: Vec<PathBuf> = children.filter(|child| LocalAddress::read(child).is_some()).collect();
    match running.as_slice() {
        [only] => Some(only.clone()),
        _ => None,
    }
}
