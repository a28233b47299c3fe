//! Graceful shutdown of a listener.

use super::*;

#[tokio::test]
async fn shutdown_sends_goaway_and_completes_http2_requests() {
    let (router, running, go) = gated();
    let mut server = Server::start(router, with_grace(TIMEOUT)).await;
    let mut stream = server.send(&http2_get_root()).await;
    running.notified().await;
    server.order_stop();
    next_frame(&mut stream, GOAWAY).await;
    go.notify_one();
    assert_eq!(next_frame(&mut stream, HEADERS).await.first(), Some(&0x88), ":status 200");
    drop(stream);
    server.stopped().await;
}

#[tokio::test]
async fn shutdown_completes_requests_and_rejects_new_connections() {
    let (router, running, go) = gated();
    let mut server = Server::start(router, with_grace(TIMEOUT)).await;
    let mut idle = server.connect().await;
    let mut busy = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    running.notified().await;
    server.order_stop();
    assert!(read_to_end(&mut idle).await.is_empty(), "an idle connection is closed");
    let begin = Instant::now();
    while TcpStream::connect(server.address).await.is_ok() {
        assert!(begin.elapsed() < TIMEOUT, "still accepting");
    }
    go.notify_one();
    assert!(String::from_utf8_lossy(&read_to_end(&mut busy).await).ends_with("done"));
    server.stopped().await;
}

#[tokio::test]
async fn shutdown_ends_after_the_grace_period() {
    let (router, running, _go) = gated();
    let mut server = Server::start(router, with_grace(SHORT)).await;
    let mut busy = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    running.notified().await;
    server.order_stop();
    assert!(read_to_end(&mut busy).await.is_empty());
    server.stopped().await;
}

#[tokio::test]
async fn shutdown_aborts_waiting_background_responses() {
    let mut server = Server::start(with_background(), with_grace(SHORT)).await;
    let mut streams = Vec::new();
    for _ in 0..8 {
        streams.push(server.send(GET_BACKGROUND).await);
    }
    server.order_stop();
    server.stopped().await;
}

#[tokio::test]
async fn stalled_body_does_not_delay_shutdown() {
    let limits = ServeLimits {
        shutdown_grace: TIMEOUT * 2,
        body_timeout: TIMEOUT * 2,
        ..ServeLimits::default()
    };
    let (taken_in, mut arrived) = tokio::sync::mpsc::channel(2);
    let echo = router().layer(axum::middleware::map_request(move |request: Request<Body>| {
        taken_in.try_send(()).expect("the test listens");
        std::future::ready(request)
    }));
    let mut server = Server::start(echo, limits).await;
    let mut one = server
        .send(b"POST /echo HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf")
        .await;
    arrived.recv().await.expect("received");
    // The same over HTTP/2, whose requests run in tasks of their own.
    let post_echo = [&[0x83, 0x86, 0x44, 5][..], b"/echo", &[0x41, 1, b'a']].concat();
    let mut two = server
        .send(&[http2::begin(), http2::frame(HEADERS, 4, 1, &post_echo)].concat())
        .await;
    arrived.recv().await.expect("received");

    server.order_stop();
    let response = read_to_end(&mut one).await;
    assert!(response.starts_with(b"HTTP/1.1 408 "), "{}", String::from_utf8_lossy(&response));
    // The status is a literal whose name refers to the static table (RFC 7541, appendix A).
    let head = next_frame(&mut two, HEADERS).await;
    assert!(head.windows(3).any(|status| status == b"408") || head[0] & 0x3f == 8, "{head:?}");
    drop(two);
    server.stopped().await;
}

#[tokio::test]
async fn requests_sent_before_shutdown_are_served() {
    let mut server = Server::start(router(), ServeLimits::default()).await;
    let mut kept = server.connect().await;
    let request = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    kept.write_all(request).await.expect("sent");
    assert!(read_response(&mut kept).await.ends_with("hello"));
    // The server task does not run between here and the shutdown signal.
    let mut waiting = std::net::TcpStream::connect(server.address).expect("in the backlog");
    std::io::Write::write_all(&mut waiting, request).expect("sent");
    kept.try_write(request).expect("sent");
    server.order_stop();

    waiting.set_nonblocking(true).expect("set");
    let mut waiting = TcpStream::from_std(waiting).expect("a socket");
    for (name, stream) in [("kept", &mut kept), ("waiting", &mut waiting)] {
        let response = read_to_end(stream).await;
        assert!(response.ends_with(b"hello"), "{name}: {}", String::from_utf8_lossy(&response));
    }
    server.stopped().await;
}

#[tokio::test]
async fn incomplete_headers_do_not_delay_shutdown() {
    let limits = ServeLimits {
        shutdown_grace: TIMEOUT * 2,
        header_timeout: TIMEOUT * 2,
        ..ServeLimits::default()
    };
    let mut server = Server::start(router(), limits).await;
    let mut streams = Vec::new();
    for half in ["", "GET / HT", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        streams.push(server.send(half.as_bytes()).await);
    }
    let mut stream = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut stream).await.ends_with("hello"));
    server.order_stop();
    server.stopped().await;
}
