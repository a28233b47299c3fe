//! Close-delimited responses to HTTP/1.0 clients, such as nginx with its default settings.

use super::*;

/// Serves `/whole`, and `/broken`, which fails after its first chunks.
fn pieces() -> Router {
    let answer = |broken: bool| {
        move || async move {
            let pieces = (0..8).map(|_| Ok(Bytes::from(vec![b'x'; 1000])));
            // Yield, so that the previous chunks are sent.
            let end = futures_util::stream::once(async move {
                tokio::task::yield_now().await;
                if broken {
                    Err(std::io::Error::other("aborted"))
                } else {
                    Ok(Bytes::from("end"))
                }
            });
            Body::from_stream(futures_util::StreamExt::chain(futures_util::stream::iter(pieces), end))
        }
    };
    router().route("/whole", get(answer(false))).route("/broken", get(answer(true)))
}

async fn ask(server: &Server, request: &str) -> (usize, Result<(), std::io::ErrorKind>) {
    let mut stream = server.send(request.as_bytes()).await;
    let mut answer = Vec::new();
    let end = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.expect("an end in time");
    (answer.len(), end.map(drop).map_err(|error| error.kind()))
}

#[tokio::test]
async fn only_an_aborted_response_ends_with_a_reset() {
    let server = Server::start(pieces(), ServeLimits::default()).await;
    for _ in 0..20 {
        let (bytes, end) = ask(&server, "GET /whole HTTP/1.0\r\nhost: a\r\n\r\n").await;
        assert!(bytes > 8000 && end.is_ok(), "{bytes} {end:?}");
    }
    let (_, end) = ask(&server, "GET /broken HTTP/1.0\r\nhost: a\r\n\r\n").await;
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
    for request in [
        "HEAD /whole HTTP/1.0",
        "HEAD /broken HTTP/1.0",
        "GET / HTTP/1.0",
        "GET /nothing HTTP/1.0",
    ] {
        let (bytes, end) = ask(&server, &format!("{request}\r\nhost: a\r\n\r\n")).await;
        assert!(bytes > 0 && end.is_ok(), "{request}: {bytes} {end:?}");
    }
}

#[tokio::test]
async fn response_aborted_by_shutdown_ends_with_a_reset() {
    let endless = get(|| async {
        let first = futures_util::stream::iter([Ok::<_, Infallible>(Bytes::from("first"))]);
        Body::from_stream(futures_util::StreamExt::chain(first, futures_util::stream::pending()))
    });
    let mut server = Server::start(Router::new().route("/", endless), with_grace(SHORT)).await;
    let mut stream = server.send(b"GET / HTTP/1.0\r\nhost: a\r\n\r\n").await;
    let mut answer = Vec::new();
    while !answer.ends_with(b"first") {
        let read = timeout(TIMEOUT, stream.read_buf(&mut answer))
            .await
            .expect("in time")
            .expect("readable");
        assert!(read > 0, "closed");
    }
    server.order_stop();
    let end = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.expect("an end in time");
    assert_eq!(end.map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionReset));
    server.stopped().await;
}
