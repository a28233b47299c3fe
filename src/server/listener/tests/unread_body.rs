//! HTTP/1 connections after a handler has dropped its request body.

use std::io::Write as _;

use super::*;

const HEAD: &[u8] = b"POST /drop HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\n";
const WITH_FRAGMENT: &[u8] = b"GET /#b HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

#[tokio::test]
async fn the_response_announces_whether_the_connection_is_reusable() {
    let server = Server::start(router().route("/drop", post(|| async {})), ServeLimits::default()).await;
    let mut stream = server.send(&[HEAD, b"{}\n"].concat()).await;
    let response = read_response(&mut stream).await;
    assert!(!response.contains("connection: close"), "{response}");
    stream.write_all(HEAD).await.expect("sent");
    let response = read_response(&mut stream).await;
    assert!(response.contains("connection: close"), "{response}");
    assert_eq!(read_to_end(&mut stream).await, b"");
}

/// The client's socket, which the handler uses to send the body at an exact moment.
#[derive(Clone, Default)]
struct LateBody(Arc<parking_lot::Mutex<Option<std::net::TcpStream>>>);

impl LateBody {
    /// Opens a connection and sends only the headers.
    async fn begin(&self, server: &Server) -> TcpStream {
        let socket = server.connect().await.into_std().expect("a socket");
        socket.set_nodelay(true).expect("an option");
        *self.0.lock() = Some(socket.try_clone().expect("a copy"));
        let mut stream = TcpStream::from_std(socket).expect("a socket");
        stream.write_all(HEAD).await.expect("sent");
        stream
    }

    /// Sends the body without yielding to hyper. Before a timer fires, the runtime polls its sockets.
    fn send(&self) {
        self.0.lock().take().expect("a client").write_all(b"{}\n").expect("sent");
        let timer = tokio::time::sleep(Duration::from_millis(10));
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(timer));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_arrives_during_the_handler_is_not_taken_for_a_request_line() {
    let late = LateBody::default();
    let of_handler = late.clone();
    let handler = move || async move { of_handler.send() };
    let server = Server::start(router().route("/drop", post(handler)), ServeLimits::default()).await;
    let begin = Instant::now();
    let mut stream = late.begin(&server).await;
    while read_response(&mut stream).await.contains("connection: close") {
        assert!(begin.elapsed() < TIMEOUT, "no connection was kept");
        stream = late.begin(&server).await;
    }
    stream.write_all(WITH_FRAGMENT).await.expect("sent");
    let response = read_response(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_arrives_at_the_end_of_its_response_is_not_taken_for_a_request_line() {
    let late = LateBody::default();
    let of_handler = late.clone();
    let handler = move |request: Body| async move {
        Body::from_stream(futures_util::stream::once(async move {
            of_handler.send();
            drop(request);
            Ok::<_, Infallible>("end")
        }))
    };
    let server = Server::start(router().route("/drop", post(handler)), ServeLimits::default()).await;
    let mut stream = late.begin(&server).await;
    let mut response = Vec::new();
    while !response.ends_with(b"end\r\n0\r\n\r\n") {
        response.push(timeout(TIMEOUT, stream.read_u8()).await.expect("in time").expect("a response"));
    }
    // The write fails if the server has closed the connection.
    let _ = stream.write_all(WITH_FRAGMENT).await;
    let rest = read_to_end(&mut stream).await;
    assert!(!rest.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&rest));
}
