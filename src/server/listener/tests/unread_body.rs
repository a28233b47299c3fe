//! HTTP/1 connections after a handler has dropped its request body.

use std::io::Write as _;

use super::*;

const HEAD: &[u8] = b"POST /drop HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\n";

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

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_arrives_during_the_handler_is_not_taken_for_a_request_line() {
    let client = Arc::new(parking_lot::Mutex::new(None::<std::net::TcpStream>));
    let of_handler = client.clone();
    let send_body = move || async move {
        of_handler.lock().take().expect("a client").write_all(b"{}\n").expect("sent");
        // Another thread notices the bytes meanwhile. If it is too slow, the connection is closed and the test starts again.
        tokio::task::block_in_place(|| std::thread::sleep(Duration::from_millis(10)));
    };
    let server = Server::start(router().route("/drop", post(send_body)), ServeLimits::default()).await;
    let begin = Instant::now();
    loop {
        assert!(begin.elapsed() < TIMEOUT, "no connection was kept");
        let socket = server.connect().await.into_std().expect("a socket");
        socket.set_nodelay(true).expect("an option");
        *client.lock() = Some(socket.try_clone().expect("a copy"));
        let mut stream = TcpStream::from_std(socket).expect("a socket");
        stream.write_all(HEAD).await.expect("sent");
        if read_response(&mut stream).await.contains("connection: close") {
            continue;
        }
        stream.write_all(b"GET /#b HTTP/1.1\r\nhost: a\r\n\r\n").await.expect("sent");
        let response = read_response(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
        return;
    }
}
