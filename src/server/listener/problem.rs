//! Error responses of the listener: for invalid or late request headers, and for connections over the limit.

use std::{
    mem::MaybeUninit,
    net::{Shutdown, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::date;
use super::shared::ListenerShared;
use super::tls::{Acceptor, TLS_HANDSHAKE};

/// Maximum number of rejected connections that linger. Additional connections are closed immediately.
pub(super) const MAX_LINGERING: usize = 64;
/// Time to wait for a rejected client's request, and then for the rest of its data. Closing earlier would reset the connection and could
/// discard the response before it is read.
pub(super) const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: usize = 64 * 1024;
const INVALID_TARGET: &str = "this is not a well-formed HTTP/1.1 or HTTP/2 request (in a URL, escape blanks, quotes, #, < and >)";

/// Builds a complete HTTP/1.1 response with a problem document and `Connection: close`. The method is unknown, so the document always
/// includes the outcome `not_applied`.
pub(super) fn answer(status: u16, member: &AtomicU64) -> Vec<u8> {
    let (title, code, detail, more) = match status {
        408 => (
            "Request Timeout",
            "request_timeout",
            "timed out waiting for the request headers",
            "",
        ),
        414 => ("URI Too Long", "uri_too_long", "the request target is too long", ""),
        431 => (
            "Request Header Fields Too Large",
            "headers_too_large",
            "the request headers are too large or have too many fields",
            "",
        ),
        429 => (
            "Too Many Requests",
            "overloaded",
            "too many connections (limits.max_connections, or the limit of open files)",
            "retry-after: 1\r\n",
        ),
        _ => ("Bad Request", "invalid_request", INVALID_TARGET, ""),
    };
    let status = if title == "Bad Request" { 400 } else { status };
    document(status, title, code, detail, more, member, None)
}

/// Like [`answer`] with 400, for a request whose target is valid.
pub(super) fn invalid_headers(member: &AtomicU64) -> Vec<u8> {
    let detail = "this is not a well-formed HTTP/1.1 or HTTP/2 request (check the headers for control characters, such as a carriage \
                  return after a token from a file)";
    document(400, "Bad Request", "invalid_request", detail, "", member, None)
}

/// Like [`answer`] with 400, for a request that hyper has accepted.
pub(super) fn invalid_target(member: &AtomicU64) -> Response<Full<Bytes>> {
    let body = body_of(400, "Bad Request", "invalid_request", INVALID_TARGET).to_string();
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    for (name, value) in [
        (header::CONTENT_TYPE, "application/problem+json"),
        (header::CACHE_CONTROL, "no-store, no-transform"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONNECTION, "close"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    if let id @ 1.. = member.load(Relaxed) {
        response.headers_mut().insert("metcd-member", id.into());
    }
    response
}

fn body_of(status: u16, title: &str, code: &str, detail: &str) -> serde_json::Value {
    serde_json::json!({"type": "about:blank", "title": title, "status": status, "detail": detail, "code": code, "outcome": "not_applied"})
}

fn document(status: u16, title: &str, code: &str, detail: &str, more: &str, member: &AtomicU64, client_url: Option<&str>) -> Vec<u8> {
    let mut body = body_of(status, title, code, detail);
    if let Some(url) = client_url {
        body["client_url"] = url.into();
    }
    let body = body.to_string();
    let member = match member.load(Relaxed) {
        0 => String::new(),
        id => format!("metcd-member: {id}\r\n"),
    };
    format!(
        "HTTP/1.1 {status} {title}\r\ndate: {}\r\ncontent-type: application/problem+json\r\ncache-control: no-store, no-transform\r\n\
         x-content-type-options: nosniff\r\n{member}{more}\
         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        date::now(),
        body.len()
    )
    .into_bytes()
}

/// Returns the status if `head` is a response that hyper generated: a 4xx status without a body.
pub(super) fn automatic_status(head: &[u8]) -> Option<u16> {
    let rest = head.strip_prefix(b"HTTP/1.1 ").or_else(|| head.strip_prefix(b"HTTP/1.0 "))?;
    let [b'4', tens @ b'0'..=b'9', ones @ b'0'..=b'9', b' ', ..] = rest else {
        return None;
    };
    head.ends_with(b"\r\n\r\n")
        .then(|| 400 + u16::from(tens - b'0') * 10 + u16::from(ones - b'0'))
}

/// Spawns a task that sends `429` to a connection over the limit and closes it.
pub(super) fn reject(mut stream: TcpStream, shared: &Arc<ListenerShared>) {
    shared.stats.note_turned_away();
    let Ok(place) = shared.lingering.clone().try_acquire_owned() else {
        return send_and_close(&stream, shared);
    };
    let shared = shared.clone();
    tokio::spawn(async move {
        // Wait for the request. Many clients treat an earlier response as a protocol error with an unknown outcome.
        let mut first = [0];
        let _ = timeout(LINGER, stream.peek(&mut first)).await;
        // A TLS client cannot read a plaintext response.
        if first != [TLS_HANDSHAKE] {
            send_and_linger(&mut stream, &answer(429, &shared.limits.member)).await;
        }
        drop(place);
    });
}

/// Rejects a plaintext request on a TLS port. At least one byte of the request has arrived.
pub(super) async fn reject_plain(mut stream: TcpStream, remote: SocketAddr, member: &AtomicU64, tls: &Acceptor) {
    let mut head = [0; 4096];
    let length = stream.peek(&mut head).await.unwrap_or(0);
    let head = &head[..length];
    if let Some((user, token)) = header_of(head, "authorization").map(|value| claimed(&value))
        && tls.may_warn()
    {
        tracing::warn!(
            %remote, user, token,
            "a token or password was sent in plaintext and may have been intercepted: replace it"
        );
    }
    // Echo the host only if it needs no escaping.
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b".:-_[]".contains(byte);
    let host = header_of(head, "host").filter(|host| !host.is_empty() && host.iter().all(is_plain));
    let url = match (tls.client_url(), host, stream.local_addr()) {
        (Some(url), ..) => url.to_owned(),
        (None, Some(host), Ok(_)) => format!("https://{}", String::from_utf8_lossy(&host)),
        (None, None, Ok(address)) => format!("https://{address}"),
        // A Unix socket has no IP address.
        (None, _, Err(_)) => "unixs://".to_owned(),
    };
    let detail = match tls.client_url() {
        Some(_) => format!("this is the TLS peer port; clients are served at {url}"),
        None => format!("this port requires TLS: use {url}, with --cacert for a private CA"),
    };
    let response = document(400, "Bad Request", "tls_required", &detail, "", member, Some(&url));
    send_and_linger(&mut stream, &response).await;
}

/// Returns a header of a possibly incomplete request.
fn header_of(head: &[u8], name: &str) -> Option<Vec<u8>> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut request = httparse::Request::new(&mut headers);
    request.parse(head).ok()?;
    let found = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(found.value.to_vec())
}

/// Extracts the user name and the token ID. The rest of the credentials is secret.
fn claimed(authorization: &[u8]) -> (Option<String>, Option<u64>) {
    let Some((scheme, value)) = std::str::from_utf8(authorization).ok().and_then(|text| text.split_once(' ')) else {
        return (None, None);
    };
    let value = value.trim();
    if !scheme.eq_ignore_ascii_case("basic") {
        return (None, token_id(value));
    }
    let pair = STANDARD.decode(value).ok().and_then(|pair| String::from_utf8(pair).ok());
    match pair.as_deref().and_then(|pair| pair.split_once(':')) {
        Some((user, secret)) => (Some(user.to_owned()), token_id(secret)),
        None => (None, None),
    }
}

/// Returns the ID in `mct_<id>_<secret>`.
fn token_id(token: &str) -> Option<u64> {
    token.strip_prefix("mct_")?.split_once('_')?.0.parse().ok()
}

async fn send_and_linger(stream: &mut TcpStream, answer: &[u8]) {
    let polite = async {
        stream.write_all(answer).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(LINGER_BYTES as u64), &mut tokio::io::sink()).await
    };
    // A slow or disconnected client cannot be notified.
    let _ = timeout(LINGER, polite).await;
}

/// Rejects a connection without lingering, because descriptors are almost exhausted.
pub(super) fn reject_immediately(stream: &TcpStream, shared: &ListenerShared) {
    shared.stats.note_turned_away();
    send_and_close(stream, shared);
}

/// A client that has already sent its request gets the response. Other clients may get a reset.
fn send_and_close(stream: &TcpStream, shared: &ListenerShared) {
    let socket = SockRef::from(stream);
    if shared.tls.is_none() {
        // The client may have disconnected.
        let _ = socket.send(&answer(429, &shared.limits.member));
    }
    let _ = socket.shutdown(Shutdown::Write);
    let mut request = [MaybeUninit::uninit(); 4096];
    let _ = socket.recv(&mut request);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_only_user_and_token_id_from_plaintext_credentials() {
        let head = b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: Basic YWxpY2U6bWN0XzdfYWE=\r\n\r\n";
        let value = header_of(head, "authorization").expect("the header");
        assert_eq!(claimed(&value), (Some("alice".to_owned()), Some(7)));
        assert_eq!(claimed(b"Bearer mct_8_aa"), (None, Some(8)));
        assert_eq!(claimed(b"Basic YWxpY2U6cHc="), (Some("alice".to_owned()), None));
        for other in [&b"Bearer aa"[..], b"Basic !", b"", b"\xff x"] {
            assert_eq!(claimed(other), (None, None));
        }
    }

    #[test]
    fn recognizes_only_empty_4xx_responses_as_generated_by_hyper() {
        assert_eq!(
            automatic_status(b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\n\r\n"),
            Some(431)
        );
        assert_eq!(automatic_status(b"HTTP/1.1 200 OK\r\n\r\n"), None);
        assert_eq!(automatic_status(b"HTTP/1.1 4"), None);
        assert_eq!(automatic_status(b"\0\0\x12\x04\0"), None);
        assert_eq!(automatic_status(b"HTTP/1.1 404 Not Found\r\n\r\nbody"), None);
    }

    #[test]
    fn responses_are_complete_and_have_json_bodies() {
        for status in [400, 408, 414, 429, 431] {
            let text = String::from_utf8(answer(status, &AtomicU64::new(7))).expect("ASCII");
            let (head, body) = text.split_once("\r\n\r\n").expect("headers and a body");
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
            let length = format!("content-length: {}", body.len());
            for field in [&length, "metcd-member: 7", "cache-control: no-store, no-transform"] {
                assert!(
                    head.contains(&format!("\r\n{field}\r\n")) || head.ends_with(&format!("\r\n{field}")),
                    "{field}: {head}"
                );
            }
            let json: serde_json::Value = serde_json::from_str(body).expect("JSON");
            assert_eq!(json["status"], status);
        }
    }
}
