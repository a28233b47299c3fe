//! `--local`: finds the local member from its configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::cli::CliError;
use crate::datadir::ADMIN_TOKEN;

/// Path of the packaged configuration file.
const INSTALLED: &str = "/etc/metcd/metcd.toml";

/// Connection settings for the local member.
pub(in crate::cli) struct Local {
    pub(in crate::cli) data_dir: PathBuf,
    pub(super) url: String,
    /// The server certificate, if TLS is enabled.
    pub(super) certificate: Option<PathBuf>,
    /// The admin token from the data directory, or the reason why it cannot be read.
    pub(super) token: Result<String, String>,
}

/// Loads the configuration like `metcd serve`, from `file` or the packaged file, and the environment.
pub(in crate::cli) fn find(file: Option<&Path>) -> Result<Local, CliError> {
    let installed = || Some(Path::new(INSTALLED)).filter(|path| path.exists());
    let config = crate::cli::config::load(file.or_else(installed))?;
    let data_dir = &config.node.data_dir;
    let token_file = data_dir.join(ADMIN_TOKEN);
    let token = crate::text::read_file(&token_file).map_err(|error| {
        format!(
            "--local cannot read the admin token {} ({error}): run the command as the user of the server, in its working directory \
             or with --local=CONFIG",
            token_file.display()
        )
    });
    let scheme = if config.tls_client.cert.is_some() { "https" } else { "http" };
    let socket = config.listen.sockets.first().filter(|_| config.listen.sockets_only);
    Ok(Local {
        data_dir: data_dir.clone(),
        url: socket.map_or_else(|| format!("{scheme}://{}", reachable(config.listen.client)), ToString::to_string),
        certificate: config.tls_client.cert,
        token,
    })
}

fn reachable(listening: SocketAddr) -> SocketAddr {
    if !listening.ip().is_unspecified() {
        return listening;
    }
    let ip = match listening {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::LOCALHOST),
        SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    SocketAddr::new(ip, listening.port())
}
