//! Lifetime of HTTP/2 connections. gRPC clients connect in advance and use one connection for all calls.

use futures_util::StreamExt as _;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::mpsc;

use super::http2::{begin, frame, get_path};
use super::*;

const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACK: u8 = 1;

/// Acknowledges the next `count` pings.
async fn answer_pings(stream: &mut TcpStream, count: usize) {
    for _ in 0..count {
        let ping = next_frame(stream, PING).await;
        stream.write_all(&frame(PING, ACK, 0, &ping)).await.expect("sent");
    }
}

#[tokio::test]
async fn idle_connection_stays_open_while_it_acknowledges_pings() {
    // Long enough to tolerate scheduling delays.
    let idle_timeout = Duration::from_secs(4);
    let limits = ServeLimits {
        header_timeout: SHORT / 3,
        idle_timeout,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut stream = server.connect().await;
    let opened = Instant::now();
    stream.write_all(&begin()).await.expect("sent");
    answer_pings(&mut stream, 10).await;
    assert!(opened.elapsed() > idle_timeout, "the pings did not cover the idle timeout");
    let silent = Instant::now();
    stream.write_all(&get_path(1, "/")).await.expect("sent");
    assert_eq!(next_frame(&mut stream, HEADERS).await.first(), Some(&0x88), ":status 200");
    read_to_end(&mut stream).await;
    assert!(silent.elapsed() > idle_timeout * 3 / 4, "ended after {:?}", silent.elapsed());
    assert_eq!(server.stats.view().head_timeouts, 0);
}

#[tokio::test]
async fn incomplete_preface_and_header_block_time_out() {
    let limits = ServeLimits {
        idle_timeout: 2 * SHORT,
        ..short(SHORT)
    };
    let server = Server::start(router(), limits).await;
    // HEADERS without END_HEADERS requires a CONTINUATION frame.
    let half_headers = frame(HEADERS, 0, 1, &[0x82]);
    for sent in [begin()[..12].to_vec(), begin()[..24].to_vec(), [begin(), half_headers].concat()] {
        let mut stream = server.send(&sent).await;
        read_to_end(&mut stream).await;
    }
    assert_eq!(server.stats.view().head_timeouts, 1);
}

#[tokio::test]
async fn a_connection_may_have_ten_thousand_streams() {
    let server = Server::start(router(), ServeLimits::default()).await;
    let mut stream = server.send(&begin()).await;
    let settings = next_frame(&mut stream, SETTINGS).await;
    let max_streams = settings.chunks(6).find_map(|setting| setting.strip_prefix(&[0, 3]));
    let max_streams = u32::from_be_bytes(max_streams.expect("a limit").try_into().expect("four bytes"));
    assert!(max_streams >= 10_000, "{max_streams}");
}

#[tokio::test]
async fn paused_client_keeps_its_streams() {
    let list = get(|| async { (axum::Extension(WriteTimeout(None)), chunked(256, 64 << 10)) });
    let limits = ServeLimits {
        write_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router().route("/list", list), limits).await;
    let mut stream = server.connect().await;
    // Use maximum windows, so that the socket buffer is the limit.
    let window = frame(SETTINGS, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    let of_all = frame(8, 0, 0, &[0x7f, 0, 0, 0]);
    stream
        .write_all(&[begin(), window, of_all, get_path(1, "/list")].concat())
        .await
        .expect("sent");
    tokio::time::sleep(4 * SHORT).await;
    let mut received = 0;
    while received < 16 << 20 {
        received += next_frame(&mut stream, 0).await.len();
    }
    assert_eq!(server.stats.view().write_timeouts, 0);
}

/// Echoes the request body as a stream.
fn echo_stream() -> Router {
    Router::new().route("/echo", post(|request: Request<Body>| async move { request.into_body() }))
}

/// Sends two messages, separated by more than the body timeout, and returns the responses.
async fn talk(server: &Server, content_type: &str) -> Vec<Option<Bytes>> {
    let io = TokioIo::new(server.connect().await);
    let (mut client, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .expect("HTTP/2");
    tokio::spawn(connection);
    let (messages, mut to_send) = mpsc::channel::<&'static str>(1);
    let body = futures_util::stream::poll_fn(move |cx| to_send.poll_recv(cx));
    let body = StreamBody::new(body.map(|text| Ok::<_, Infallible>(Frame::data(Bytes::from(text)))));
    let request = Request::post(format!("http://{}/echo", server.address)).header("content-type", content_type);
    messages.send("one").await.expect("taken");
    let response = timeout(TIMEOUT, client.send_request(request.body(body).expect("a request")));
    let mut response = response.await.expect("in time").expect("response headers").into_body();
    let mut heard = Vec::new();
    for next in ["two", "three"] {
        let frame = timeout(TIMEOUT, response.frame()).await.expect("in time");
        heard.push(frame.and_then(|frame| frame.ok()?.into_data().ok()));
        tokio::time::sleep(3 * SHORT).await;
        // The stream may already be reset.
        let _ = messages.send(next).await;
    }
    heard
}

#[tokio::test]
async fn the_body_of_a_grpc_request_may_stay_open() {
    let limits = ServeLimits {
        body_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(echo_stream(), limits).await;
    assert_eq!(
        talk(&server, "application/grpc+proto").await,
        [Some("one".into()), Some("two".into())]
    );
    let mut heard = vec![None];
    // Retry if a scheduling delay made the first message time out.
    for _ in 0..10 {
        if heard[0].is_none() {
            heard = talk(&server, "text/plain").await;
        }
    }
    assert_eq!(heard, [Some("one".into()), None]);
}

#[tokio::test]
async fn http1_body_may_stay_open_after_the_response_starts() {
    let limits = ServeLimits {
        body_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(echo_stream(), limits).await;
    let mut stream = server.connect().await;
    let head = b"POST /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    stream.write_all(head).await.expect("sent");
    let mut response = Vec::new();
    for message in [&b"3\r\none\r\n"[..], b"3\r\ntwo\r\n"] {
        stream.write_all(message).await.expect("sent");
        while !response.ends_with(message) {
            let read = timeout(TIMEOUT, stream.read_buf(&mut response)).await.expect("in time");
            assert!(read.expect("readable") > 0, "closed after {}", String::from_utf8_lossy(&response));
        }
        tokio::time::sleep(3 * SHORT).await;
    }
}
