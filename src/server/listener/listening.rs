//! Listening sockets: TCP, TCP for both IP versions, and Unix sockets.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use metcd_client::socket_url::as_tcp;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};

/// The kernel lowers it to `net.core.somaxconn`, which tokio requests only for Unix sockets. All clients connect at once after a failover.
const BACKLOG: u32 = i32::MAX.cast_unsigned();
/// Clients of a Unix socket count as clients on loopback.
const SOCKET_CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Request extension for a listener that other machines cannot reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalListener {
    /// A loopback address. Set only with [`super::ServeLimits::marks_loopback`].
    Loopback,
    /// A Unix socket.
    Socket,
}

/// A listening socket of any kind.
pub(crate) enum Listening {
    Tcp(TcpListener),
    /// A TCP port that serves both TLS and plaintext.
    Mixed(TcpListener),
    Unix(SocketFile),
}

impl From<TcpListener> for Listening {
    fn from(listener: TcpListener) -> Listening {
        Listening::Tcp(listener)
    }
}

impl Listening {
    /// Returns the next connection and its client. An IPv4 client of an IPv6 socket has its IPv4 address.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Listening::Tcp(listener) | Listening::Mixed(listener) => {
                let (stream, mut remote) = listener.accept().await?;
                remote.set_ip(remote.ip().to_canonical());
                Ok((stream, remote))
            }
            Listening::Unix(file) => Ok((as_tcp(file.listener.accept().await?.0)?, SOCKET_CLIENT)),
        }
    }

    pub(super) fn local(&self) -> Option<LocalListener> {
        match self {
            Listening::Tcp(listener) | Listening::Mixed(listener) => {
                let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
                is_loopback.then_some(LocalListener::Loopback)
            }
            Listening::Unix(_) => Some(LocalListener::Socket),
        }
    }
}

/// Binds exactly this address.
pub(crate) fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    listen(socket, address)
}

fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Binds an address. As in Go, a wildcard of either IP version accepts both versions, or only IPv4 on a machine without IPv6.
pub(crate) async fn bind_dual_stack(address: SocketAddr) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return bind_tcp(address);
    }
    let bind_both = || {
        let socket = TcpSocket::new_v6()?;
        SockRef::from(&socket).set_only_v6(false)?;
        listen(socket, (Ipv6Addr::UNSPECIFIED, address.port()).into())
    };
    match bind_both() {
        Err(error) if error.kind() != ErrorKind::AddrInUse => bind_tcp((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        bound => bound,
    }
}

/// A listening Unix socket. Its file is deleted on drop.
pub(crate) struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode.
    identity: (u64, u64),
}

impl SocketFile {
    /// Creates the socket with the permissions of the umask. Replaces the socket of a crashed process, but no other file.
    pub(crate) async fn bind(path: &Path) -> io::Result<SocketFile> {
        if let Ok(found) = fs::symlink_metadata(path) {
            if !found.file_type().is_socket() {
                return Err(io::Error::new(ErrorKind::AlreadyExists, "the file exists and is not a socket"));
            }
            match UnixStream::connect(path).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path)?,
                Err(error) => return Err(error),
                Ok(_) => return Err(io::Error::new(ErrorKind::AddrInUse, "the socket is in use")),
            }
        }
        let listener = UnixListener::bind(path)?;
        share_with_service_group(path)?;
        Ok(SocketFile {
            listener,
            identity: identity(path)?,
            path: path.to_owned(),
        })
    }
}

/// A connection needs write permission. The umask of the service gives its group only read permission, to protect the data and the logs.
fn share_with_service_group(socket: &Path) -> io::Result<()> {
    let is_of_service = std::env::var_os("RUNTIME_DIRECTORY").is_some_and(|dir| socket.parent() == Some(Path::new(&dir)));
    if is_of_service && fs::metadata(socket)?.mode() & 0o777 == 0o750 {
        fs::set_permissions(socket, fs::Permissions::from_mode(0o770))?;
    }
    Ok(())
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()))
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|found| found == self.identity) {
            // The next start replaces a remaining file.
            let _ = fs::remove_file(&self.path);
        }
    }
}
