//! The address at which `metcd --local` reaches the running member. Flags can set it, so other processes cannot derive it.
//!
//! The member locks the file while it listens. A file without a lock is stale: it remains from a crash, from before a rollback, or is a
//! copy. Earlier releases ignore the file.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use metcd_client::socket_url::SocketUrl;
use metcd_storage::disk::{Locked, sync_dir, temporary_name};
use serde::{Deserialize, Serialize};

use crate::config::Config;

pub(super) const ADDRESS_NAME: &str = "local-address.toml";

/// The first client listener of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalAddress {
    pub url: String,
    /// The server certificate, if TLS is enabled.
    pub certificate: Option<PathBuf>,
}

/// The recorded address, which is deleted on drop.
#[derive(Debug)]
pub struct RecordedAddress {
    path: PathBuf,
    _lock: Locked,
}

impl LocalAddress {
    /// Returns the address of a member that has bound `listen.client` as `listening`.
    pub fn new(config: &Config, listening: SocketAddr) -> LocalAddress {
        let certificate = config.tls_client.cert.as_deref().map(absolute);
        let scheme = if certificate.is_some() { "https" } else { "http" };
        let url = match config.listen.sockets.first() {
            Some(socket) if config.listen.sockets_only => socket_url(socket),
            Some(_) | None => format!("{scheme}://{}", reachable(listening)),
        };
        LocalAddress { url, certificate }
    }

    /// Returns the address of the member that runs on a directory, if it has recorded one.
    pub fn read(data_dir: &Path) -> Option<LocalAddress> {
        let file = File::open(data_dir.join(ADDRESS_NAME)).ok()?;
        // Another program can have the address of a member that has exited.
        if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return None;
        }
        toml::from_str(&io::read_to_string(file).ok()?).ok()
    }

    /// Writes and locks the file. The lock precedes the name, so that a reader cannot prevent it.
    pub fn record(&self, data_dir: &Path) -> io::Result<RecordedAddress> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let path = data_dir.join(ADDRESS_NAME);
        let temporary = temporary_name(&path);
        let mut file = File::create(&temporary)?;
        file.try_lock()?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        sync_dir(data_dir)?;
        Ok(RecordedAddress { path, _lock: Locked(file) })
    }
}

impl Drop for RecordedAddress {
    fn drop(&mut self) {
        // A remaining file is stale.
        let _ = fs::remove_file(&self.path);
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the URL with an absolute path, unless that exceeds the length limit of a socket.
fn socket_url(socket: &SocketUrl) -> String {
    let path = absolute(Path::new(&socket.path)).display().to_string();
    let url = SocketUrl { path, ..*socket }.to_string();
    match SocketUrl::parse(&url) {
        Some(Ok(_)) => url,
        Some(Err(_)) | None => socket.to_string(),
    }
}

/// Replaces a wildcard address with the loopback address.
fn reachable(listening: SocketAddr) -> SocketAddr {
    match listening.ip().to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, listening.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, listening.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => listening,
    }
}
