//! Endpoints that are Unix sockets. The pool identifies a server by scheme and authority, so the authority contains the encoded path.

use std::borrow::Cow;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Uri, header};
use hyper_util::rt::TokioIo;
use tower_service::Service;

use crate::socket_url::SocketUrl;
use crate::tls::connect::{BoxError, Connection, Connector, secure};
use crate::tls::trust::Trust;

const SCHEME: &str = "socket";

/// Returns the start of the request URLs of an endpoint.
pub(super) fn base_of(endpoint: &str) -> Cow<'_, str> {
    match SocketUrl::parse(endpoint) {
        // An authority is not case-sensitive, which rules out Base64.
        Some(Ok(_)) => endpoint
            .bytes()
            .fold(format!("{SCHEME}://"), |url, byte| url + &format!("{byte:02x}"))
            .into(),
        Some(Err(_)) | None => endpoint.into(),
    }
}

/// Inverts [`base_of`].
fn socket_of(url: &Uri) -> Option<SocketUrl> {
    let encoded = url.host().filter(|_| url.scheme_str() == Some(SCHEME))?;
    let byte = |at: usize| u8::from_str_radix(encoded.get(at..at + 2)?, 16).ok();
    let bytes = (0..encoded.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?;
    String::from_utf8(bytes).ok()?.try_into().ok()
}

/// Keeps the encoded path out of the `Host` header.
pub(super) fn set_host<B>(request: &mut Request<B>) {
    if request.uri().scheme_str() == Some(SCHEME) {
        request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
    }
}

/// Connects to Unix sockets, and passes all other URLs to `tcp`.
#[derive(Debug, Clone)]
pub(super) struct WithSockets {
    pub(super) tcp: Connector,
    pub(super) trust: Trust,
}

impl Service<Uri> for WithSockets {
    type Response = Connection;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Connection, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(cx)
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let Some(socket) = socket_of(&url) else {
            return self.tcp.call(url);
        };
        let trust = self.trust.clone();
        Box::pin(async move {
            let stream = secure(socket.connect().await?, &socket.http_url(), &trust).await?;
            let connection: Connection = TokioIo::new(Box::new(stream));
            Ok(connection)
        })
    }
}
