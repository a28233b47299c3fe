//! The kernel timeout that closes the connection of an unreachable client.

use super::*;

#[tokio::test]
async fn user_timeout_is_set_and_extended_for_long_write_timeouts() {
    let five_minutes = Duration::from_secs(300);
    let with_timeout = |timeout| get(move || async move { (axum::Extension(WriteTimeout(timeout)), "hello") });
    let router = router()
        .route("/backup", with_timeout(Some(five_minutes)))
        .route("/watch", with_timeout(None));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let mut client = TcpStream::connect(listener.local_addr().expect("address")).await.expect("connect");
    let (accepted, remote) = listener.accept().await.expect("accept");
    let socket = SockRef::from(&accepted).try_clone().expect("duplicate");
    start_connection(
        accepted,
        remote,
        None,
        Protocol::Configured,
        router,
        &listener_state(None, ServeLimits::default(), Arc::default()),
    )
    .await;
    for (path, expected) in [("/", TCP_USER_TIMEOUT), ("/backup", five_minutes), ("/watch", TCP_USER_TIMEOUT)] {
        client
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
            .await
            .expect("sent");
        read_response(&mut client).await;
        assert_eq!(socket.tcp_user_timeout().expect("option"), Some(expected), "{path}");
    }
}
