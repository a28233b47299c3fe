//! `metcd cert`: creates and inspects TLS certificates and peer secrets.

mod backup;
mod ca;
mod client;
mod new;
mod show;

use std::fmt::Display;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use metcd_setup::tls::PeerSecret;

use super::client::ClientArgs;
use super::{CliError, print};

/// `metcd cert …`
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create certificates, secrets and a configuration file for each member of a secure cluster, or a client certificate.
    New(new::NewArgs),
    /// Add a certificate to the revocation list of the CA.
    Revoke(client::RevokeArgs),
    /// Show a certificate and its problems. Exits with code 1 if there are any.
    #[command(
        after_help = "Examples:\n  metcd cert show secure/member1/cert.pem\n  metcd cert show https://127.0.0.1:3379 --cacert secure/ca.pem"
    )]
    Show {
        /// A PEM file, or the URL of a server.
        #[arg(value_name = "FILE|URL")]
        what: String,
    },
    /// Create a peer secret, which members use to authenticate each other, or a key for the backup.
    #[command(
        after_help = "Example:\n  metcd cert secret peer.secret\n\nThe file can contain several secrets. The first is used, and all are \
         accepted. To rotate the secret, complete each step on all members: append the new secret, move it to the first line, \
         remove the old secret."
    )]
    Secret {
        /// File to create [default: standard output].
        file: Option<PathBuf>,
    },
}

pub(crate) fn run(client: &ClientArgs, command: &CertCommand) -> Result<(), CliError> {
    match command {
        CertCommand::New(args) => new::run(args),
        CertCommand::Revoke(args) => client::revoke(args),
        CertCommand::Show { what } => show::run(client, what),
        CertCommand::Secret { file: Some(file) } => write_new(file, &secret_line(), PRIVATE),
        CertCommand::Secret { file: None } => print(&secret_line()),
    }
}

fn secret_line() -> String {
    format!("{}\n", PeerSecret::random().reveal())
}

/// File mode of keys and secrets.
const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

fn failed(path: &Path, error: impl Display) -> CliError {
    CliError::Failed(format!("{}: {error}", path.display()))
}

/// Creates a directory and its parents, accessible only to the owner.
fn make_directory(path: &Path) -> Result<(), CliError> {
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| failed(path, error))
}

/// Creates a file. Fails if the file exists.
fn write_new(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| failed(path, error))
}

/// Replaces a file atomically.
fn replace(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let next = path.with_extension("new");
    // An interrupted run may have left the temporary file.
    let _ = std::fs::remove_file(&next);
    write_new(&next, text, mode)?;
    std::fs::rename(&next, path).map_err(|error| failed(path, error))
}
