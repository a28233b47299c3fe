//! TCP and TLS connector for hyper clients.

use std::net::IpAddr;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::{self, Connected, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower_service::Service;

use super::trust::{Trust, verdict};

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Connector that uses TLS for `https` URLs and verifies the server certificate.
#[derive(Debug, Clone)]
pub struct Connector {
    tcp: HttpConnector,
    trust: Trust,
}

impl Connector {
    /// Wraps a TCP connector.
    pub fn new(mut tcp: HttpConnector, trust: Trust) -> Connector {
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Connector { tcp, trust }
    }
}

impl Service<Uri> for Connector {
    type Response = Connection;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Connection, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let (connecting, trust) = (self.tcp.call(url.clone()), self.trust.clone());
        Box::pin(async move {
            let tcp = connecting.await?.into_inner();
            let socket: Box<dyn Io> = Box::new(secure(tcp, &url, &trust).await?);
            Ok(TokioIo::new(socket))
        })
    }
}

/// A plaintext or TLS stream.
pub type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Performs the TLS handshake if `url` uses `https`.
///
/// # Errors
/// Fails if the certificate is not trusted or the server closes the connection.
pub async fn secure(tcp: TcpStream, url: &Uri, trust: &Trust) -> Result<Socket, BoxError> {
    if url.scheme_str() != Some("https") {
        return Ok(Either::Left(tcp));
    }
    let name = server_name(url.host().unwrap_or_default())?;
    match TlsConnector::from(trust.config()?).connect(name, tcp).await {
        Ok(stream) => Ok(Either::Right(Box::new(stream))),
        Err(error) => Err(verdict(&error).map_or_else(|| error.into(), Into::into)),
    }
}

/// Converts a URL host to a TLS server name, removing the brackets of an IPv6 address.
pub fn server_name(host: &str) -> Result<ServerName<'static>, BoxError> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => Ok(address.into()),
        Err(_) => Ok(ServerName::try_from(host.trim_end_matches('.').to_owned())?),
    }
}

/// A connection of the HTTP client.
pub type Connection = TokioIo<Box<dyn Io>>;

/// A [`Socket`] behind a type of this crate, for which hyper's `Connection` can be implemented.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl Io for Socket {}

impl connect::Connection for Box<dyn Io> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
