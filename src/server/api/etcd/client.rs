//! Minimal gRPC client for importing data from etcd.
//!
//! Each connection uses HTTP/2 to one server. The caller handles reconnection. Response sizes are checked before buffering.

use std::convert::Infallible;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use metcd_setup::tls::secure;
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::message::{FRAME_HEAD, frame};
pub use super::status::{Code, Status};
use metcd_client::Trust;
use metcd_client::member_url::MemberUrl;
use metcd_client::remedy::{self, Remedies};

/// Ping interval while a call is in flight. etcd disconnects clients that ping every 5 s or more often.
const PING_AFTER: Duration = Duration::from_secs(10);
/// The connection is closed if a ping is not acknowledged within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Flow control window of one response.
const STREAM_WINDOW: u32 = 8 << 20;
/// h2 charges up to 256 bytes per small unread frame against half this window. The size covers a full stream window of 16-byte
/// messages, so a paused import gets flow control instead of a closed connection. The stream windows bound the memory.
const CONNECTION_WINDOW: u32 = 32 * STREAM_WINDOW;
/// Capacity of a stream's request queue. Senders wait while it is full.
const REQUESTS: usize = 4;

/// The flags of `metcd import`, the only user of this client.
static REMEDIES: Remedies = Remedies {
    ca: "with --etcd-cacert FILE",
    certificate: "with --etcd-cert FILE and --etcd-key FILE",
    ..remedy::OF_LIBRARY
};

type Outgoing = UnsyncBoxBody<Bytes, Infallible>;

/// Error of a call.
#[derive(Debug, thiserror::Error)]
pub enum Trouble {
    /// The connection failed or was lost. The call can be retried on another server.
    #[error("{0}")]
    Lost(String),
    /// One side rejected the TLS handshake.
    #[error("{0}")]
    Handshake(String),
    /// The server returned an error status.
    #[error("{} ({})", .0.message, .0.code.name())]
    Refused(Status),
    /// The response has this size in bytes, which exceeds the limit. It was not read.
    #[error("a response of {0} bytes")]
    TooLarge(usize),
}

fn lost(error: &dyn std::error::Error) -> Trouble {
    Trouble::Lost(metcd_client::text::root_cause(error))
}

/// A connection to one server. Clones share it.
#[derive(Debug, Clone)]
pub struct Connection {
    sender: SendRequest<Outgoing>,
    url: String,
    token: Option<HeaderValue>,
}

impl Connection {
    /// Connects to `url`. `trust` must come from [`Trust::for_http2`].
    pub async fn open(url: &MemberUrl, trust: &Trust) -> Result<Connection, Trouble> {
        Connection::open_with_pings(url, trust, Some(PING_AFTER)).await
    }

    async fn open_with_pings(url: &MemberUrl, trust: &Trust, ping_after: Option<Duration>) -> Result<Connection, Trouble> {
        let url = url.to_string();
        let uri: Uri = url.parse().map_err(|error| lost(&error))?;
        let is_secure = uri.scheme_str() == Some("https");
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let tcp = TcpStream::connect((host, port)).await.map_err(|error| lost(&error))?;
        // A failure affects only latency.
        let _ = tcp.set_nodelay(true);
        let socket = secure(tcp, &uri, trust).await;
        let socket = socket
            .map_err(|error| metcd_setup::tls::handshake_failure(&*error, &REMEDIES).map_or_else(|| lost(&*error), Trouble::Handshake))?;
        let (sender, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(ping_after)
            .keep_alive_timeout(PING_TIMEOUT)
            .handshake(TokioIo::new(socket))
            .await
            .map_err(|error| lost(&error))?;
        // The task ends when the last sender is dropped. Connection errors are reported to each call.
        tokio::spawn(connection);
        Ok(Connection { sender, url, token: None })
    }

    /// Sends this token from `Authenticate` with all later calls.
    pub fn log_in(&mut self, token: &str) -> Result<(), Trouble> {
        let token = HeaderValue::try_from(token).map_err(|error| lost(&error))?;
        self.token = Some(token);
        Ok(())
    }

    /// Makes a unary call, such as `etcdserverpb.KV/Range`, with a response of at most `max_bytes`.
    pub async fn call<A: Message + Default>(&self, name: &str, request: &impl Message, max_bytes: usize) -> Result<A, Trouble> {
        let mut responses = self.send(name, Full::new(frame(request)).boxed_unsync(), max_bytes).await?;
        let response = responses.next().await?;
        match response {
            // Read the status from the trailers.
            Some(response) => responses.next().await.map(|_: Option<A>| response),
            None => Err(Trouble::Lost("the response is empty".to_owned())),
        }
    }

    /// Opens a bidirectional stream. `first` is sent immediately because a server may delay its response headers until then.
    pub async fn converse<Q: Message + 'static>(
        &self,
        name: &str,
        first: Q,
        max_bytes: usize,
    ) -> Result<(mpsc::Sender<Q>, ResponseStream), Trouble> {
        let (requests_tx, requests) = mpsc::channel::<Q>(REQUESTS);
        // The new queue is empty.
        let _ = requests_tx.try_send(first);
        let frames = stream::unfold(requests, |mut requests| async {
            let request = requests.recv().await?;
            Some((Ok(Frame::data(frame(&request))), requests))
        });
        let responses = self.send(name, StreamBody::new(frames).boxed_unsync(), max_bytes).await?;
        Ok((requests_tx, responses))
    }

    async fn send(&self, name: &str, body: Outgoing, max_bytes: usize) -> Result<ResponseStream, Trouble> {
        let mut request = Request::post(format!("{}/{name}", self.url))
            .body(body)
            .map_err(|error| lost(&error))?;
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("te", HeaderValue::from_static("trailers"));
        // A member without a leader then fails the call instead of blocking it.
        headers.insert("hasleader", HeaderValue::from_static("true"));
        if let Some(token) = &self.token {
            headers.insert("token", token.clone());
        }
        let response = self.sender.clone().send_request(request).await.map_err(|error| lost(&error))?;
        if let Some(status) = Status::read(response.headers()) {
            return Err(Trouble::Refused(status));
        }
        let is_grpc = |value: &HeaderValue| value.as_bytes().starts_with(b"application/grpc");
        if response.status() != StatusCode::OK || !response.headers().get(CONTENT_TYPE).is_some_and(is_grpc) {
            return Err(Trouble::Lost(format!("not an etcd server: HTTP status {}", response.status())));
        }
        Ok(ResponseStream {
            body: response.into_body(),
            buffer: BytesMut::new(),
            max_bytes,
        })
    }
}

/// Response messages of a call.
#[derive(Debug)]
pub struct ResponseStream {
    body: Incoming,
    buffer: BytesMut,
    max_bytes: usize,
}

impl ResponseStream {
    /// Returns the next message, or `None` after a successful end. Cancellation safe.
    pub async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Trouble> {
        loop {
            if let Some(message) = self.take()? {
                return A::decode(message).map(Some).map_err(|error| lost(&error));
            }
            let Some(frame) = self.body.frame().await else {
                return Err(Trouble::Lost("the response was aborted".to_owned()));
            };
            match frame.map_err(|error| lost(&error))?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => return ended(frame.trailers_ref()),
            }
        }
    }

    fn take(&mut self) -> Result<Option<Bytes>, Trouble> {
        let Some(mut head) = self.buffer.get(..FRAME_HEAD) else {
            return Ok(None);
        };
        let is_compressed = head.get_u8() != 0;
        let length = head.get_u32() as usize;
        if is_compressed {
            return Err(Trouble::Lost("the response is compressed, which is not supported".to_owned()));
        }
        if length > self.max_bytes {
            return Err(Trouble::TooLarge(length));
        }
        if self.buffer.len() < FRAME_HEAD + length {
            // Allocate once for the whole message.
            self.buffer.reserve(FRAME_HEAD + length - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(FRAME_HEAD);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// Converts the trailers to the result of the call.
fn ended<A>(trailers: Option<&HeaderMap>) -> Result<Option<A>, Trouble> {
    match trailers.and_then(Status::read) {
        Some(Status { code: Code::Ok, .. }) => Ok(None),
        Some(status) => Err(Trouble::Refused(status)),
        None => Err(Trouble::Lost("the response has no gRPC status".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    async fn skip_to_frame(socket: &mut TcpStream, kind: u8) {
        let mut header = [0; 9];
        while header[3] != kind {
            socket.read_exact(&mut header).await.expect("the connection stays open");
            socket.read_exact(&mut vec![0; usize::from(header[2])]).await.unwrap();
        }
    }

    #[tokio::test]
    async fn full_window_of_small_unread_messages_keeps_the_connection() {
        const COUNT: usize = STREAM_WINDOW as usize / 40;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = MemberUrl::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let server = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut [0; 24]).await.unwrap();
            skip_to_frame(&mut socket, 1).await;
            let settings_and_ack = b"\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0";
            let headers = b"\0\0\x13\x01\x04\0\0\0\x01\x88\x5f\x10application/grpc";
            let data = [&b"\0\0\x28\0\0\0\0\0\x01"[..], &frame(&vec![7_u8; 33])].concat();
            let ping = b"\0\0\x08\x06\0\0\0\0\0pingping";
            socket
                .write_all(&[&settings_and_ack[..], headers, &data.repeat(COUNT), ping].concat())
                .await
                .unwrap();
            skip_to_frame(&mut socket, 6).await;
            socket
        });
        // This server responds to no ping, so a ping would limit the duration of the test.
        let connection = Connection::open_with_pings(&url, &Trust::system(), None).await.unwrap();
        let (_requests, mut responses) = connection.converse("a.B/C", (), 100).await.unwrap();
        let _socket = server.await.unwrap();
        for _ in 0..COUNT {
            assert_eq!(responses.next().await.unwrap(), Some(vec![7_u8; 33]));
        }
    }
}
