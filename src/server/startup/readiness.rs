//! Reports the first readiness in the log and to systemd (`Type=notify`), and then deletes the copies of earlier repairs.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metcd_setup::config::Config;
use metcd_setup::datadir::copies;
use metcd_storage::linux;

use crate::api::Api;

const INTERVAL: Duration = Duration::from_millis(50);
/// The socket of the service manager, see sd_notify(3).
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Waits until `/readyz` would succeed for the first time.
pub(crate) async fn report(config: Arc<Config>, api: Api) {
    super::etcd_lines::settings(&config);
    let obsolete = match config.as_etcd {
        Some(_) => copies::of_earlier_repairs(&config.node.data_dir),
        None => Vec::new(),
    };
    while !api.is_ready().await {
        tokio::time::sleep(INTERVAL).await;
    }
    // Until the repair has succeeded, the operator can need an earlier copy.
    if !obsolete.is_empty() {
        tokio::task::spawn_blocking(move || delete(&obsolete));
    }
    super::etcd_lines::connected(&config, &api);
    tracing::info!("ready to serve client requests");
    super::etcd_lines::serving(&config);
    if let Some(socket) = std::env::var_os(NOTIFY_SOCKET)
        && let Err(error) = notify(&socket)
    {
        tracing::warn!(%error, "cannot report readiness to {NOTIFY_SOCKET}; the service manager may stop this member");
    }
}

fn delete(obsolete: &[PathBuf]) {
    for path in obsolete {
        let copy = path.display();
        match copies::delete(path) {
            Ok(()) => tracing::warn!(%copy, "deleted the copy of an earlier repair; the copy of the latest repair stays"),
            Err(error) => tracing::warn!(%copy, %error, "cannot delete the copy of an earlier repair; the next start tries again"),
        }
    }
}

fn notify(address: &OsStr) -> io::Result<usize> {
    const READY: &[u8] = b"READY=1";
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    if let Some(name) = address.as_encoded_bytes().strip_prefix(b"@") {
        return socket.send_to_addr(READY, &linux::abstract_address(name)?);
    }
    socket.send_to(READY, address)
}
