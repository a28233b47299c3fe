use std::convert::Infallible;
use std::sync::Arc;

use axum::{
    Router,
    body::{Body, Bytes},
    http::{Request, StatusCode},
    routing::{get, post},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{Notify, oneshot},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::*;

mod http10;
mod http2;
mod http2_kept;
mod pipelining;
mod shutdown;
#[cfg(target_os = "linux")]
mod socket_options;
mod tls;
mod unread_body;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    address: SocketAddr,
    stats: Arc<ServeStats>,
    acceptor: Option<Arc<Acceptor>>,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(router: Router, limits: ServeLimits) -> Server {
        Server::start_with(None, router, limits).await
    }

    /// Starts a TLS server.
    async fn secure(acceptor: Acceptor, limits: ServeLimits) -> Server {
        Server::start_with(Some(Arc::new(acceptor)), router(), limits).await
    }

    fn acceptor(&self) -> &Acceptor {
        self.acceptor.as_ref().expect("TLS is configured")
    }

    async fn start_with(acceptor: Option<Arc<Acceptor>>, router: Router, limits: ServeLimits) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let (stop, stopped) = oneshot::channel::<()>();
        let stats = Arc::new(ServeStats::default());
        let task = tokio::spawn(serve(listener, acceptor.clone(), router, limits, stats.clone(), async move {
            let _ = stopped.await;
        }));
        Server {
            address,
            stats,
            acceptor,
            stop: Some(stop),
            task,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.expect("connect")
    }

    /// Opens a connection and sends `bytes`.
    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.expect("sent");
        stream
    }

    fn order_stop(&mut self) {
        self.stop.take().expect("not stopped yet").send(()).expect("the server runs");
    }

    async fn stopped(self) {
        timeout(TIMEOUT, self.task).await.expect("stops in time").expect("no panic");
    }
}

fn router() -> Router {
    Router::new()
        .route("/", get(|| async { "hello" }))
        .route(
            "/echo",
            post(|body: Body| async move {
                match axum::body::to_bytes(body, 1 << 20).await {
                    Ok(bytes) => Ok(bytes),
                    Err(err) if is_body_timeout(&err) => Err(StatusCode::REQUEST_TIMEOUT),
                    Err(_) => Err(StatusCode::BAD_REQUEST),
                }
            }),
        )
        .route("/large", get(|| async { Bytes::from(vec![b'x'; 64 << 20]) }))
}

fn short(limit: Duration) -> ServeLimits {
    ServeLimits {
        header_timeout: limit,
        member: Arc::new(3.into()),
        ..ServeLimits::default()
    }
}

fn with_grace(shutdown_grace: Duration) -> ServeLimits {
    ServeLimits {
        shutdown_grace,
        ..ServeLimits::default()
    }
}

const SHORT: Duration = Duration::from_millis(300);

/// Fails with `message` if the condition is still true after the timeout.
async fn wait_while(message: &str, condition: impl Fn() -> bool) {
    let begin = Instant::now();
    while condition() {
        assert!(begin.elapsed() < TIMEOUT, "{message}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns a streamed body of `count` chunks with `bytes` each.
fn chunked(count: usize, bytes: usize) -> Body {
    let chunks = (0..count).map(move |_| Ok::<_, Infallible>(Bytes::from(vec![b'x'; bytes])));
    Body::from_stream(futures_util::stream::iter(chunks))
}

/// Reads until the server closes or resets the connection.
async fn read_to_end(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut all))
        .await
        .expect("the server closes the connection");
    all
}

/// Reads one response with a `content-length`.
async fn read_response(stream: &mut TcpStream) -> String {
    let mut text = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let n = timeout(TIMEOUT, stream.read(&mut buffer))
            .await
            .expect("a response in time")
            .expect("readable");
        assert!(n > 0, "closed during a response: {}", String::from_utf8_lossy(&text));
        text.extend_from_slice(&buffer[..n]);
        let so_far = String::from_utf8_lossy(&text).into_owned();
        if let Some((head, body)) = so_far.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "))
                .map_or(0, |n| n.parse().expect("a number"));
            if body.len() >= length {
                return so_far;
            }
        }
    }
}

fn assert_problem(answer: &[u8], status: u16, code: &str) {
    let text = String::from_utf8_lossy(answer);
    assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{text}");
    assert!(
        text.contains("application/problem+json") && text.contains(&format!(r#""code":"{code}""#)),
        "{text}"
    );
    assert!(text.contains("metcd-member: 3"), "{text}");
    let date = text.lines().find_map(|line| line.strip_prefix("date: ")).expect("a date");
    assert!(httpdate::parse_http_date(date).is_ok(), "{date}");
}

#[tokio::test]
async fn incomplete_first_headers_time_out() {
    let server = Server::start(router(), short(SHORT)).await;
    for sent in [&b""[..], b"GET / HT", b"GET / HTTP/1.1\r\nhost: a\r\n"] {
        let begin = Instant::now();
        let mut stream = server.send(sent).await;
        assert_problem(&read_to_end(&mut stream).await, 408, "request_timeout");
        assert!(
            begin.elapsed() >= SHORT - Duration::from_millis(60),
            "too early: {:?}",
            begin.elapsed()
        );
    }
    assert_eq!(server.stats.view().head_timeouts, 3);
}

/// Preface, SETTINGS and `GET /` on stream 1.
fn http2_get_root() -> Vec<u8> {
    let get_root = [0x82, 0x84, 0x86, 0x41, 1, b'a'];
    [http2::begin(), http2::frame(HEADERS, 5, 1, &get_root)].concat()
}

const HEADERS: u8 = 1;
const GOAWAY: u8 = 7;

/// Returns the header and the payload of the next HTTP/2 frame.
async fn read_frame(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> ([u8; 9], Vec<u8>) {
    let mut head = [0; 9];
    timeout(TIMEOUT, stream.read_exact(&mut head))
        .await
        .expect("a frame in time")
        .expect("a frame");
    let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
    stream.read_exact(&mut payload).await.expect("its payload");
    (head, payload)
}

/// The payload of the next HTTP/2 frame of that type.
async fn next_frame(stream: &mut (impl tokio::io::AsyncRead + Unpin), wanted: u8) -> Vec<u8> {
    loop {
        let (head, payload) = read_frame(stream).await;
        if head[3] == wanted {
            return payload;
        }
    }
}

#[tokio::test]
async fn http2_with_prior_knowledge_is_served() {
    let server = Server::start(router(), ServeLimits::default()).await;
    let mut stream = server.send(&http2_get_root()).await;
    assert_eq!(next_frame(&mut stream, HEADERS).await.first(), Some(&0x88), ":status 200");
}

#[tokio::test]
async fn incomplete_later_headers_time_out() {
    let server = Server::start(router(), short(SHORT)).await;
    let mut stream = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut stream).await.ends_with("hello"));
    // The header timeout does not apply to an idle connection.
    tokio::time::sleep(SHORT * 2).await;
    stream.write_all(b"GET / HT").await.expect("sent");
    assert_problem(&read_to_end(&mut stream).await, 408, "request_timeout");
}

#[tokio::test]
async fn idle_connection_is_closed_without_a_response() {
    let limits = ServeLimits {
        idle_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut stream = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut stream).await.ends_with("hello"));
    assert!(read_to_end(&mut stream).await.is_empty());
}

#[tokio::test]
async fn invalid_headers_get_a_problem_document() {
    let server = Server::start(router(), short(TIMEOUT)).await;
    // hyper's buffer can grow to twice its limit. The router rejects what fits into it.
    let long_header = format!("GET / HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "y".repeat(600_000));
    let target_of = |length| format!("GET /{} HTTP/1.1\r\nhost: a\r\n\r\n", "k".repeat(length));
    // Only the last target always overflows the buffer.
    let [long_target, longer_target, longest_target] = [70_000, 400_000, 600_000].map(target_of);
    let many_headers = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(200));
    for (sent, status, code) in [
        (long_header.as_str(), 431, "headers_too_large"),
        (many_headers.as_str(), 431, "headers_too_large"),
        (long_target.as_str(), 414, "uri_too_long"),
        (longer_target.as_str(), 414, "uri_too_long"),
        (longest_target.as_str(), 414, "uri_too_long"),
        ("NONSENSE\r\n\r\n", 400, "invalid_request"),
    ] {
        let mut stream = server.connect().await;
        // The write can fail because the server responds before it has read everything.
        let _ = stream.write_all(sent.as_bytes()).await;
        assert_problem(&read_to_end(&mut stream).await, status, code);
    }
}

#[tokio::test]
async fn invalid_headers_on_a_reused_connection_get_a_problem_document() {
    let server = Server::start(router(), short(TIMEOUT)).await;
    let mut stream = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut stream).await.ends_with("hello"));
    stream.write_all(b"BAD\x01REQUEST\r\n\r\n").await.expect("sent");
    assert_problem(&read_to_end(&mut stream).await, 400, "invalid_request");
}

#[tokio::test]
async fn body_that_resembles_a_hyper_error_is_not_modified() {
    const LOOKALIKE: &str = "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\n\r\n";
    let server = Server::start(Router::new().route("/", get(|| async { LOOKALIKE })), short(TIMEOUT)).await;
    let mut stream = server.connect().await;
    for _ in 0..3 {
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.expect("sent");
        assert!(read_response(&mut stream).await.ends_with(LOOKALIKE));
    }
}

#[tokio::test]
async fn stalled_body_fails_in_the_handler() {
    let limits = ServeLimits {
        body_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut stream = server
        .send(b"POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nhalf")
        .await;
    assert!(String::from_utf8_lossy(&read_to_end(&mut stream).await).starts_with("HTTP/1.1 408"));
}

#[tokio::test]
async fn unread_response_is_aborted() {
    let limits = ServeLimits {
        write_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let _unread = server.send(b"GET /large HTTP/1.1\r\nhost: a\r\n\r\n").await;
    wait_while("still open", || server.stats.view().open > 0 || server.stats.view().accepted == 0).await;
    assert_eq!(server.stats.view().write_timeouts, 1);
}

#[tokio::test]
async fn finished_charge_does_not_count_the_rest_of_its_response() {
    const CHUNK_BYTES: usize = 64 << 20;
    let budget = ResponseBudget::new(CHUNK_BYTES as u64, Arc::new(u64::MAX.into()));
    let of_handler = budget.clone();
    let respond = move |is_finished: bool| {
        let charge = of_handler.charge();
        if is_finished {
            charge.finish();
        }
        charge.attach();
        chunked(1, CHUNK_BYTES)
    };
    let finished = respond.clone();
    let router = Router::new()
        .route("/finished", get(move || async move { finished(true) }))
        .route("/charged", get(move || async move { respond(false) }));
    let server = Server::start(router, ServeLimits::default()).await;
    for (path, is_counted) in [("/finished", false), ("/charged", true)] {
        let mut stream = server.send(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await;
        stream.read_exact(&mut [0; 4096]).await.expect("the start of the body");
        assert_eq!(budget.is_scarce(), is_counted, "{path}");
    }
}

#[tokio::test]
async fn charge_of_a_handler_in_the_body_counts_and_evicts_its_response() {
    let budget = ResponseBudget::new(1 << 20, Arc::new(u64::MAX.into()));
    let of_handler = budget.clone();
    let respond = move || async move {
        let handler = futures_util::stream::once(async move {
            of_handler.charge().attach();
            Ok(Bytes::from("open"))
        });
        let body = Body::from_stream(futures_util::StreamExt::chain(handler, chunked(1, 64 << 20).into_data_stream()));
        (axum::Extension(HandlerInBody), axum::Extension(WriteTimeout(None)), body)
    };
    let server = Server::start(Router::new().route("/", get(respond)), ServeLimits::default()).await;
    // An overdrawn budget needs the memory of each stuck response.
    let other = budget.charge();
    other.resize(1 << 30);
    let _http1 = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let _http2 = server.send(&http2_get_root()).await;
    wait_while("a response is not evicted", || server.stats.view().write_timeouts < 2).await;
}

#[tokio::test]
async fn response_can_override_the_write_timeout() {
    let patient = |timeout| move || async move { (axum::Extension(WriteTimeout(timeout)), chunked(64, 256 << 10)) };
    let router = router()
        .route("/patient", get(patient(None)))
        .route("/impatient", get(patient(Some(SHORT))));
    let limits = ServeLimits {
        write_timeout: 2 * SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router, limits).await;
    let mut patient = server.send(b"GET /patient HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    // Waiting for both other responses to time out takes longer than either timeout.
    for (path, accepted) in [("/impatient", 2), ("/large", 3)] {
        let mut stream = server.connect().await;
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        wait_while(&format!("{path} is still open"), || {
            server.stats.view().open > 1 || server.stats.view().accepted < accepted
        })
        .await;
    }
    assert_eq!(server.stats.view().write_timeouts, 2);
    assert!(read_to_end(&mut patient).await.len() > 16 << 20);
}

#[tokio::test]
async fn connections_over_the_limit_get_429() {
    let limits = ServeLimits {
        max_connections: 1,
        member: Arc::new(3.into()),
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let mut first = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut first).await.ends_with("hello"));
    let mut second = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let turned_away = read_to_end(&mut second).await;
    assert_problem(&turned_away, 429, "overloaded");
    let text = String::from_utf8_lossy(&turned_away);
    assert!(
        text.contains("\r\nretry-after: 1\r\n") && text.contains(r#""outcome":"not_applied""#),
        "{text}"
    );
    drop(first);
    wait_while("the first is still counted", || server.stats.view().open > 0).await;
    let mut third = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut third).await.ends_with("hello"));
}

#[tokio::test]
async fn rejection_waits_for_the_request() {
    let limits = ServeLimits {
        max_connections: 0,
        member: Arc::new(3.into()),
        ..ServeLimits::default()
    };
    let server = Server::start(router(), limits).await;
    let begin = Instant::now();
    let mut silent = server.connect().await;
    let turned_away = read_to_end(&mut silent).await;
    assert!(
        begin.elapsed() >= problem::LINGER,
        "response after {:?} without a request",
        begin.elapsed()
    );
    assert_problem(&turned_away, 429, "overloaded");
}

/// Returns a route that signals its start and then waits for a signal to respond.
fn gated() -> (Router, Arc<Notify>, Arc<Notify>) {
    let (running, go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (inner_running, inner_go) = (running.clone(), go.clone());
    let handler = move || {
        let (running, go) = (inner_running.clone(), inner_go.clone());
        async move {
            running.notify_one();
            go.notified().await;
            "done"
        }
    };
    (Router::new().route("/", get(handler)), running, go)
}

/// Adds `/background`, which returns a large [`Background`] response.
fn with_background() -> Router {
    let answer = || async { (axum::Extension(Background), chunked(64, 256 << 10)) };
    router().route("/background", get(answer))
}

const GET_BACKGROUND: &[u8] = b"GET /background HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

#[tokio::test]
async fn unread_background_response_does_not_block_others() {
    let server = Server::start(with_background(), ServeLimits::default()).await;
    let mut stopped = Vec::new();
    for _ in 0..8 {
        stopped.push(server.send(GET_BACKGROUND).await);
    }
    for _ in 0..3 {
        let mut stream = server.send(GET_BACKGROUND).await;
        assert!(read_to_end(&mut stream).await.len() > 16 << 20);
        let mut other = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert!(read_response(&mut other).await.ends_with("hello"));
    }
    for mut stream in stopped {
        assert!(read_to_end(&mut stream).await.len() > 16 << 20);
    }
}

#[tokio::test]
async fn fragment_in_target_is_rejected() {
    let server = Server::start(router(), short(TIMEOUT)).await;
    for target in ["/#", "/?a=#b", "/echo#"] {
        let mut stream = server.connect().await;
        // Reuse the connection and send the request in chunks.
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nx: #\r\n\r\n").await.expect("sent");
        assert!(read_response(&mut stream).await.ends_with("hello"));
        for chunk in ["GET ", &target[..1], &target[1..], " HTTP/1.1\r\nhost: a\r\n\r\n"] {
            stream.write_all(chunk.as_bytes()).await.expect("sent");
            stream.flush().await.expect("flushed");
            tokio::task::yield_now().await;
        }
        let answer = String::from_utf8_lossy(&read_to_end(&mut stream).await).into_owned();
        assert!(
            answer.starts_with("HTTP/1.1 400 ") && answer.contains("escape blanks, quotes, #"),
            "{answer}"
        );
    }
    let mut stream = server.send(b"POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\na#b").await;
    assert!(read_response(&mut stream).await.ends_with("a#b"), "the body is not modified");
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let server = Server::start(router(), ServeLimits::default()).await;
    for (request, status, end) in [
        ("GET / HTTP/1.1\r\nhost: a\r\n\r\n", "200", "hello"),
        ("POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc", "200", "abc"),
        (
            "GET / HTTP/1.1\r\nhost: a\r\n\r\nPOST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc",
            "200",
            "abc",
        ),
        (
            "POST /echo HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
            "200",
            "abc",
        ),
        ("POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf", "400", ""),
    ] {
        let mut stream = server.send(request.as_bytes()).await;
        stream.shutdown().await.expect("closed");
        let answer = read_to_end(&mut stream).await;
        let answer = String::from_utf8_lossy(&answer);
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")) && answer.ends_with(end),
            "{request:?}: {answer}"
        );
    }
}

#[tokio::test]
async fn half_closed_client_gets_a_large_response() {
    let server = Server::start(router(), ServeLimits::default()).await;
    let mut stream = server.send(b"GET /large HTTP/1.1\r\nhost: a\r\n\r\n").await;
    stream.shutdown().await.expect("closed");
    // Let the socket buffers fill.
    tokio::time::sleep(SHORT).await;
    let answer = read_to_end(&mut stream).await;
    assert!(answer.len() > 64 << 20, "{} bytes", answer.len());
}

#[tokio::test]
async fn half_closed_client_gets_a_late_response() {
    let (router, running, go) = gated();
    let server = Server::start(router, ServeLimits::default()).await;
    let mut stream = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    running.notified().await;
    stream.shutdown().await.expect("closed");
    // Let the server notice the half-close. The test also passes if it does not.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    go.notify_one();
    assert!(read_to_end(&mut stream).await.ends_with(b"done"));
}

#[tokio::test]
async fn half_closed_connection_times_out() {
    let (router, running, _go) = gated();
    let watch = get(|| async {
        (
            axum::Extension(Background),
            Body::from_stream(futures_util::stream::pending::<Result<Bytes, Infallible>>()),
        )
    });
    let limits = ServeLimits {
        half_closed_timeout: SHORT,
        // The connection timer starts with this value.
        header_timeout: SHORT,
        ..ServeLimits::default()
    };
    let server = Server::start(router.route("/watch", watch), limits).await;
    for path in ["/", "/watch"] {
        let mut stream = server.connect().await;
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        if path == "/" {
            running.notified().await;
        }
        stream.shutdown().await.expect("closed");
        read_to_end(&mut stream).await;
    }
    wait_while("the connection is still counted", || server.stats.view().open > 0).await;
}

#[tokio::test]
async fn a_control_character_in_a_header_is_not_blamed_on_the_url() {
    let server = Server::start(router(), short(TIMEOUT)).await;
    for (target, token, hint) in [
        ("/", "mct_1_a\r", "carriage return"),
        ("/", "\x01", "headers"),
        ("/a b", "a", "in a URL"),
    ] {
        let mut stream = server.connect().await;
        let request = format!("GET {target} HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let response = read_to_end(&mut stream).await;
        assert_problem(&response, 400, "invalid_request");
        let response = String::from_utf8_lossy(&response);
        assert!(
            response.contains(hint) && response.contains("URL") == hint.contains("URL"),
            "{response}"
        );
    }
}
