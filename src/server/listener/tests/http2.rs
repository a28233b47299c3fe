//! Resource limits of an HTTP/2 connection.

use super::*;

const RST_STREAM: u8 = 3;
/// Error codes of RFC 9113, section 7.
const REFUSED_STREAM: u32 = 7;
const ENHANCE_YOUR_CALM: u32 = 11;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

pub(super) fn begin() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &frame(4, 0, 0, &[])].concat()
}

fn error_code(payload: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*payload.last_chunk()?))
}

/// Rapid reset (CVE-2023-44487): streams that are reset immediately bypass the limit of concurrent streams.
#[tokio::test]
async fn reset_flood_closes_the_connection() {
    let limits = ServeLimits {
        max_streams: 100,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut stream = server.connect().await;
    let get_root = [0x82, 0x84, 0x86, 0x41, 1, b'a'];
    let mut sent = begin();
    for id in (1..20_000).step_by(2) {
        sent.extend(frame(HEADERS, 5, id, &get_root));
        sent.extend(frame(RST_STREAM, 0, id, &8_u32.to_be_bytes()));
    }
    // The server may close the connection before it has read everything.
    let (mut reading, mut writing) = stream.split();
    let write = async {
        let _ = writing.write_all(&sent).await;
    };
    let mut response = Vec::new();
    let read = async {
        let _ = reading.read_to_end(&mut response).await;
    };
    timeout(TIMEOUT, async { tokio::join!(write, read) }).await.expect("closed in time");
    let mut rest = response.as_slice();
    let mut goaway = None;
    while let Some((head, after)) = rest.split_first_chunk::<9>() {
        let length = usize::from(head[1]) << 8 | usize::from(head[2]);
        let Some((payload, after)) = after.split_at_checked(length) else {
            break;
        };
        if head[3] == GOAWAY {
            goaway = payload.get(..8).and_then(error_code);
        }
        rest = after;
    }
    // The connection can close without a GOAWAY.
    assert!(goaway.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{goaway:?}");
    // Other connections are still served.
    let mut other = server.send(&http2_get_root()).await;
    assert_eq!(next_frame(&mut other, HEADERS).await.first(), Some(&0x88));
}

#[tokio::test]
async fn only_streams_over_the_limit_are_rejected() {
    let limits = ServeLimits {
        max_streams: 3,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut stream = server.connect().await;
    let post_echo = [&[0x83, 0x86, 0x44, 5][..], b"/echo", &[0x41, 1, b'a']].concat();
    let mut sent = begin();
    for id in [1, 3, 5, 7] {
        sent.extend(frame(HEADERS, 4, id, &post_echo));
    }
    stream.write_all(&sent).await.expect("sent");
    let failed = next_frame(&mut stream, RST_STREAM).await;
    assert_eq!(error_code(&failed), Some(REFUSED_STREAM));
    // Complete the body of the first request.
    stream.write_all(&frame(0, 1, 1, b"body")).await.expect("sent");
    assert_eq!(next_frame(&mut stream, HEADERS).await.first(), Some(&0x88), ":status 200");
}

/// GET without a body on a stream: the path as a literal without indexing.
pub(super) fn get_path(stream: u32, path: &str) -> Vec<u8> {
    let head = [&[0x82, 0x86, 0x04, path.len() as u8][..], path.as_bytes(), &[0x41, 1, b'a']].concat();
    frame(HEADERS, 5, stream, &head)
}

/// The next frame: its type, its flags and its stream.
async fn any_frame(stream: &mut TcpStream) -> (u8, u8, u32) {
    let (head, _) = read_frame(stream).await;
    (head[3], head[4], u32::from_be_bytes([head[5], head[6], head[7], head[8]]))
}

/// The client sends no window updates, so it receives only 64 KiB of data. It still reads other frames.
#[tokio::test]
async fn unread_response_is_reset_and_the_connection_stays_open() {
    let go = Arc::new(Notify::new());
    let waiting = go.clone();
    let slow = get(move || async move {
        let last = futures_util::stream::once(async move {
            waiting.notified().await;
            Ok::<_, Infallible>(Bytes::from("last"))
        });
        let first = futures_util::stream::iter([Ok(Bytes::from("first"))]);
        (
            axum::Extension(WriteTimeout(Some(SHORT))),
            Body::from_stream(futures_util::StreamExt::chain(first, last)),
        )
    });
    let list = get(|| async { (axum::Extension(WriteTimeout(Some(SHORT))), chunked(64, 64 << 10)) });
    let limits = ServeLimits {
        write_timeout: 2 * SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router().route("/slow", slow).route("/list", list), limits).await;
    let mut stream = server.connect().await;
    let sent = [begin(), get_path(1, "/slow"), get_path(3, "/list"), get_path(5, "/large")].concat();
    stream.write_all(&sent).await.expect("sent");
    let mut reset = Vec::new();
    while reset.len() < 2 {
        let (kind, _, id) = any_frame(&mut stream).await;
        if kind == RST_STREAM {
            reset.push(id);
        }
    }
    reset.sort_unstable();
    // Stream 1 has been idle for longer, but has no unsent data.
    assert_eq!(reset, [3, 5]);
    assert_eq!(server.stats.view().write_timeouts, 2);
    go.notify_one();
    // Increase the connection window.
    stream
        .write_all(&[frame(8, 0, 0, &[0, 1, 0, 0]), get_path(7, "/")].concat())
        .await
        .expect("sent");
    let mut ended = Vec::new();
    while ended.len() < 2 {
        let (kind, flags, id) = any_frame(&mut stream).await;
        if kind == 0 && flags & 1 == 1 {
            ended.push(id);
        }
    }
    ended.sort_unstable();
    assert_eq!(ended, [1, 7]);
}

#[tokio::test]
async fn unread_response_does_not_delay_shutdown() {
    let mut server = Server::start(router(), with_grace(TIMEOUT * 2)).await;
    let mut stream = server.send(&[begin(), get_path(1, "/large")].concat()).await;
    while any_frame(&mut stream).await.0 != 0 {}
    server.order_stop();
    while any_frame(&mut stream).await.0 != RST_STREAM {}
    drop(stream);
    server.stopped().await;
}

/// Without batching, each frame costs a packet and a system call.
#[tokio::test]
async fn concurrent_responses_are_batched() {
    let body = "x".repeat(3_000);
    let router = Router::new().route("/", get(move || std::future::ready(body.clone())));
    let server = Server::start(router, ServeLimits::default()).await;
    let mut stream = server.connect().await;
    let get_root = [0x82, 0x84, 0x86, 0x41, 1, b'a'];
    let mut sent = begin();
    for id in (1..40).step_by(2) {
        sent.extend(frame(HEADERS, 5, id, &get_root));
    }
    stream.write_all(&sent).await.expect("sent");
    let (mut response, mut reads, mut ended) = (Vec::new(), 0, 0);
    let all = async {
        while ended < 20 {
            let mut chunk = vec![0; 256 << 10];
            let bytes = stream.read(&mut chunk).await.expect("a response");
            assert_ne!(bytes, 0, "closed after {ended} responses");
            response.extend_from_slice(&chunk[..bytes]);
            reads += 1;
            ended = whole_answers(&response, 3_000);
        }
    };
    timeout(TIMEOUT, all).await.expect("in time");
    assert!(reads < 20, "{reads} reads");
}

/// Counts the streams with a complete body.
fn whole_answers(mut rest: &[u8], length: usize) -> usize {
    const DATA: u8 = 0;
    const END_STREAM: u8 = 1;
    let (mut bytes, mut ended) = (std::collections::HashMap::new(), 0);
    while let Some((head, after)) = rest.split_first_chunk::<9>() {
        let size = usize::from(head[1]) << 8 | usize::from(head[2]);
        let Some((_, after)) = after.split_at_checked(size) else { break };
        let of_stream = bytes.entry([head[5], head[6], head[7], head[8]]).or_insert(0);
        if head[3] == DATA {
            *of_stream += size;
            ended += usize::from(head[4] & END_STREAM != 0 && *of_stream == length);
        }
        rest = after;
    }
    ended
}
