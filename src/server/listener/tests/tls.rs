//! TLS connections, and plaintext or invalid handshakes on a TLS port.

use metcd_setup::tls::{Authority, CertFiles, Usable, provider};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::rustls::{self, ClientConfig, HandshakeKind, RootCertStore};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

use super::*;

/// A CA and a directory for the certificates that it issues.
struct Pki {
    authority: Authority,
    roots: Arc<RootCertStore>,
    directory: tempfile::TempDir,
}

impl Pki {
    fn new() -> Pki {
        let (authority, files) = Authority::create().unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(files.cert.as_bytes()).unwrap()).unwrap();
        Pki {
            authority,
            roots: Arc::new(roots),
            directory: tempfile::tempdir().unwrap(),
        }
    }

    fn issue(&self) -> Usable {
        let issued = self.authority.sign_server(&["localhost".to_owned()], 7).unwrap();
        let files = CertFiles {
            cert: self.directory.path().join("cert.pem"),
            key: self.directory.path().join("key.pem"),
            ..CertFiles::default()
        };
        std::fs::write(&files.cert, issued.cert).unwrap();
        std::fs::write(&files.key, issued.key).unwrap();
        files.load(&files.read().unwrap()).unwrap()
    }

    /// Returns a client configuration with these ALPN protocols.
    fn client(&self, protocols: &[&str]) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let mut config = builder.with_root_certificates(self.roots.clone()).with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Arc::new(config)
    }
}

async fn connect(server: &Server, config: &Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(config.clone()).connect(name, server.connect().await).await
}

/// Returns the response to `GET /` over HTTP/1.1.
async fn get_root(stream: &mut TlsStream<TcpStream>) -> String {
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut response = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut response))
        .await
        .expect("a response in time")
        .unwrap();
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn alpn_selects_the_http_version() {
    let pki = Pki::new();
    let mut server = Server::secure(Acceptor::new(pki.issue().config, false), ServeLimits::default()).await;
    for (offered, agreed) in [
        (&["h2", "http/1.1"][..], Some("h2")),
        (&["http/1.1"], Some("http/1.1")),
        (&[], None),
    ] {
        let mut stream = connect(&server, &pki.client(offered)).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), agreed.map(str::as_bytes));
        if agreed != Some("h2") {
            let response = get_root(&mut stream).await;
            assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("hello"), "{response}");
        } else {
            let io = hyper_util::rt::TokioIo::new(stream);
            let (mut sender, connection) = hyper::client::conn::http2::handshake(hyper_util::rt::TokioExecutor::new(), io)
                .await
                .unwrap();
            tokio::spawn(connection);
            let request = axum::http::Request::get("https://localhost/").body(Body::empty()).unwrap();
            assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
        }
    }
    server.order_stop();
    server.stopped().await;
}

#[tokio::test]
async fn plaintext_and_invalid_handshakes_are_rejected() {
    let pki = Pki::new();
    let server = Server::secure(Acceptor::new(pki.issue().config, false), short(SHORT)).await;
    let mut plain = server
        .send(b"POST /echo HTTP/1.1\r\nhost: kv.example:1\r\ncontent-length: 1\r\n\r\nx")
        .await;
    let response = read_to_end(&mut plain).await;
    assert_problem(&response, 400, "tls_required");
    let response = String::from_utf8(response).unwrap();
    assert!(
        response.contains("use https://kv.example:1, with --cacert") && response.contains(r#""outcome":"not_applied""#),
        "{response}"
    );

    let error = connect(&server, &pki.client(&["gopher"])).await.unwrap_err();
    let alert = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    assert!(
        matches!(
            alert,
            Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol))
        ),
        "{error}"
    );

    // A ClientHello of TLS 1.1: random bytes, no session, one cipher suite, no compression.
    let hello = [&[3, 2][..], &[7; 32], &[0, 0, 2, 0xc0, 0x13, 1, 0]].concat();
    let length = hello.len() as u8;
    let record = [&[22, 3, 1, 0, length + 4, 1, 0, 0, length][..], &hello].concat();
    let mut old = server.send(&record).await;
    // An alert (21) that is fatal (2).
    assert!(matches!(read_to_end(&mut old).await.as_slice(), [21, _, _, 0, 2, 2, _]));

    for sent in [&b""[..], &record[..20]] {
        let mut slow = server.send(sent).await;
        assert_eq!(read_to_end(&mut slow).await, b"");
    }
    assert_eq!(server.stats.view().head_timeouts, 2);
}

/// Suggesting `https` would not help on the peer port.
#[tokio::test]
async fn peer_port_refers_clients_to_the_client_url() {
    let pki = Pki::new();
    let acceptor = Acceptor::new(pki.issue().config, false).for_members(Duration::ZERO, "https://kv.example:2".to_owned());
    let limits = ServeLimits {
        member: Arc::new(3.into()),
        ..ServeLimits::default()
    };
    let server = Server::secure(acceptor, limits).await;
    let mut plain = server.send(b"GET / HTTP/1.1\r\nhost: kv.example:1\r\n\r\n").await;
    let response = read_to_end(&mut plain).await;
    assert_problem(&response, 400, "tls_required");
    let response = String::from_utf8(response).unwrap();
    assert!(
        response.contains("peer port") && response.contains("clients are served at https://kv.example:2"),
        "{response}"
    );
    assert!(!response.contains("kv.example:1"), "{response}");
}

#[tokio::test]
async fn plaintext_is_served_during_a_migration_to_tls() {
    let pki = Pki::new();
    let server = Server::secure(Acceptor::new(pki.issue().config, true), ServeLimits::default()).await;
    let mut plain = server.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert!(read_response(&mut plain).await.ends_with("hello"));
    assert_eq!(server.stats.view().plain, 1);
    assert!(
        get_root(&mut connect(&server, &pki.client(&[])).await.unwrap())
            .await
            .ends_with("hello")
    );
}

#[tokio::test]
async fn new_certificate_applies_to_new_connections_and_invalidates_sessions() {
    let pki = Pki::new();
    let acceptor = Acceptor::new(pki.issue().config, false);
    let server = Server::secure(acceptor, ServeLimits::default()).await;
    let client = pki.client(&[]);
    let mut kinds = Vec::new();
    let mut shown = Vec::new();
    for round in 0..4 {
        if round == 2 {
            server.acceptor().replace(pki.issue().config);
        }
        let mut stream = connect(&server, &client).await.unwrap();
        // The session ticket arrives with the response.
        get_root(&mut stream).await;
        let session = stream.get_ref().1;
        kinds.push(session.handshake_kind());
        shown.push(session.peer_certificates().unwrap()[0].clone());
    }
    use HandshakeKind::{Full, Resumed};
    assert_eq!(kinds, [Full, Resumed, Full, Resumed].map(Some));
    assert!(shown[0] == shown[1] && shown[1] != shown[2] && shown[2] == shown[3]);
}

#[tokio::test]
async fn ending_connections_completes_their_requests() {
    let pki = Pki::new();
    let held = Arc::new(Notify::new());
    let (begun, release) = (held.clone(), Arc::new(Notify::new()));
    let go_on = release.clone();
    let router = Router::new().route(
        "/",
        get(|| async move {
            begun.notify_one();
            go_on.notified().await;
            "hello"
        }),
    );
    let acceptor = Arc::new(Acceptor::new(pki.issue().config, false));
    let server = Server::start_with(Some(acceptor.clone()), router, ServeLimits::default()).await;
    let (mut idle, mut busy) = (
        connect(&server, &pki.client(&[])).await.unwrap(),
        connect(&server, &pki.client(&[])).await.unwrap(),
    );
    busy.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    held.notified().await;
    acceptor.end_connections();
    let mut rest = Vec::new();
    // An unused connection is closed without a response.
    let _ = timeout(TIMEOUT, idle.read_to_end(&mut rest)).await.expect("closed in time");
    assert!(rest.is_empty());
    release.notify_one();
    timeout(TIMEOUT, busy.read_to_end(&mut rest))
        .await
        .expect("closed in time")
        .unwrap();
    assert!(rest.starts_with(b"HTTP/1.1 200") && rest.ends_with(b"hello"));
    // The listener stays open.
    release.notify_one();
    assert!(
        get_root(&mut connect(&server, &pki.client(&[])).await.unwrap())
            .await
            .ends_with("hello")
    );
}

#[tokio::test]
async fn malformed_authority_is_accepted_over_tls() {
    let pki = Pki::new();
    let server = Server::secure(Acceptor::new(pki.issue().config, false), ServeLimits::default()).await;
    let mut stream = connect(&server, &pki.client(&["h2"])).await.unwrap();
    for request in [http2_get_root(), http2::frame(HEADERS, 5, 3, b"\x82\x84\x86\x41\x07a:1,b:2")] {
        stream.write_all(&request).await.unwrap();
        assert_eq!(next_frame(&mut stream, 0).await, b"hello");
    }
}
