//! Members behind nginx, HAProxy and Varnish, with default configurations and with the examples of docs/load-balancers.md.

use std::future::ready;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use metcd_harness::{Cluster, SOON, Setup, client, eventually, free_port, in_time};
use reqwest::Method;
use serde_json::json;

use crate::gateway::Gateway;
use crate::support::open_watch;

const PAGE: &str = include_str!("../../docs/load-balancers.md");

/// Returns the code block of the page in this language.
fn block(language: &str) -> &'static str {
    let begin = format!("```{language}\n");
    let text = PAGE.split(&begin).nth(1).unwrap_or_else(|| panic!("no {language} in the page"));
    text.split("```").next().unwrap()
}

/// Returns the documented configuration with the addresses of this cluster.
fn documented(language: &str, cluster: &Cluster, grpc_port: u16) -> String {
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.client_port).collect();
    documented_for(language, &ports, grpc_port)
}

fn documented_for(language: &str, members: &[u16], grpc_port: u16) -> String {
    let mut text = block(language).to_owned();
    for (port, member) in [3379, 4379, 5379].into_iter().zip(members) {
        let address = format!("127.0.0.1:{port}");
        assert!(text.contains(&address), "{language}: {address}");
        text = text.replace(&address, &format!("127.0.0.1:{member}"));
    }
    for listening in ["listen 8080", "bind :8080"] {
        let word = listening.split(' ').next().unwrap();
        text = text.replace(listening, &format!("{word} 127.0.0.1:{{port}}"));
    }
    text.replace("listen 2379", &format!("listen 127.0.0.1:{grpc_port}"))
        .replace("bind :2379", &format!("bind 127.0.0.1:{grpc_port}"))
}

/// Sends a request without normalizing its target and returns the status.
fn raw(port: u16, method: &str, target: &str, body: &str) -> u16 {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let length = body.len();
    let head = format!("{method} {target} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
    status.unwrap_or_else(|| panic!("{method} {target}: {response}"))
}

/// Reads a stream until it contains `wanted`. Times out if the proxy buffers the stream.
async fn read_until(response: &mut reqwest::Response, wanted: &str) {
    let mut text = String::new();
    let reading = async {
        while !text.contains(wanted) {
            let chunk = response
                .chunk()
                .await
                .unwrap()
                .unwrap_or_else(|| panic!("the stream closed before {wanted}"));
            text.push_str(&String::from_utf8_lossy(&chunk));
        }
    };
    assert!(tokio::time::timeout(SOON, reading).await.is_ok(), "{wanted} was not received");
}

async fn assert_transparent(cluster: &mut Cluster, gateway: &Gateway) {
    let url = gateway.url();
    // Path normalization would merge these keys.
    for target in ["/a//b", "/a/b", "/x/../y", "/y", "//a", "/a%2Fc", "/p+q", "/%2541", "/%ff"] {
        assert_eq!(raw(gateway.port, "PUT", target, target), 201, "{target}");
    }
    for target in ["/a//b", "/x/../y", "//a", "/%2541"] {
        assert_eq!(raw(cluster.nodes[0].client_port, "DELETE", target, ""), 204, "{target}");
        assert_eq!(raw(gateway.port, "GET", target, ""), 404, "{target}");
    }
    // The body exceeds nginx's default limit of 1 MiB.
    let half = "x".repeat(700 << 10);
    let txn = json!({"then": [{"put": {"key": "one", "value": half}}, {"put": {"key": "two", "value": half}}]});
    let response = client().post(format!("{url}/v1/txn")).json(&txn).send().await.unwrap();
    assert_eq!(response.status(), 200);
    // Same-origin writes from a browser are accepted.
    let page = client().put(format!("{url}/page")).header("origin", &url).send().await.unwrap();
    assert_eq!(page.status(), 201);

    let mut watch = open_watch(&format!("{url}/v1/watch?key=watched")).await;
    read_until(&mut watch, "event: open").await;
    assert_eq!(cluster.put(1, "watched", "now").await.unwrap(), 201);
    read_until(&mut watch, "\"now\"").await;
    drop(watch);

    cluster.node(1).kill();
    cluster.leader_of(&[2, 3]).await;
    eventually("writes through the proxy to succeed again", SOON, async || {
        for number in 0..9 {
            let response = client().put(format!("{url}/after{number}")).body("x").send().await.ok()?;
            response.status().is_success().then_some(())?;
        }
        Some(())
    })
    .await;
    cluster.start_member(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_as_documented_serves_three_members() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let Some(gateway) = Gateway::nginx(&documented("nginx", &cluster, free_port())) else {
        return;
    };
    assert_transparent(&mut cluster, &gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_as_documented_serves_three_members() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let Some(gateway) = Gateway::haproxy(&documented("haproxy", &cluster, free_port())) else {
        return;
    };
    assert_transparent(&mut cluster, &gateway).await;
}

/// Starts a server that closes the connection without a response after a request for `/lost`. Returns its port.
async fn forgetful_member(lost: Arc<AtomicUsize>) -> u16 {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let respond = service_fn(move |request: http::Request<Incoming>| {
        if request.uri().path() != "/lost" {
            return ready(Ok(http::Response::new(Body::empty())));
        }
        lost.fetch_add(1, Ordering::SeqCst);
        ready(Err(std::io::Error::other("crashed")))
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(socket), respond.clone()));
        }
    });
    port
}

/// The members need their own threads to respond to HAProxy's health checks while the start of Varnish blocks the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_documented_proxy_repeats_a_write_that_was_sent() {
    let lost = Arc::new(AtomicUsize::new(0));
    let mut ports = Vec::new();
    for _ in 0..3 {
        ports.push(forgetful_member(lost.clone()).await);
    }
    let gateways = [
        Gateway::nginx(&documented_for("nginx", &ports, free_port())),
        Gateway::haproxy(&documented_for("haproxy", &ports, free_port())),
        Gateway::varnish(ports[0], block("vcl")),
    ];
    for (proxy, gateway) in gateways.iter().enumerate() {
        let Some(gateway) = gateway else { continue };
        for (method, body) in [(Method::DELETE, ""), (Method::PUT, ""), (Method::PUT, "x"), (Method::POST, "x")] {
            // Some proxies repeat a request only on a reused connection.
            for _ in 0..3 {
                assert_eq!(client().get(gateway.url()).send().await.unwrap().status(), 200);
            }
            let request = client().request(method.clone(), format!("{}/lost", gateway.url()));
            let response = request.body(body).send().await;
            assert!(!response.is_ok_and(|response| response.status().is_success()));
            assert_eq!(lost.swap(0, Ordering::SeqCst), 1, "proxy {proxy}: {method} {body}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_passes_a_write_to_the_next_member_if_the_connection_fails() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let member = cluster.nodes[0].client_port;
    let Some(gateway) = Gateway::nginx(&documented_for("nginx", &[free_port(), member, member], free_port())) else {
        return;
    };
    // nginx keeps a body of this size in a file.
    let value = "x".repeat(100_000);
    assert_eq!(raw(gateway.port, "PUT", "/a//b", &value), 201);
    assert_eq!(cluster.get(1, "a//b").await, (200, value));
}

/// A distribution's nginx with one line: `proxy_pass`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_nginx_does_not_buffer_streams() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let site = format!(
        "server {{ listen 127.0.0.1:{{port}}; location / {{ proxy_pass {}; }} }}",
        cluster.url(1)
    );
    let Some(gateway) = Gateway::nginx(&site) else { return };
    for (accept, open) in [("text/event-stream", "event: open"), ("application/x-ndjson", "\"type\":\"open\"")] {
        let watch = client()
            .get(format!("{}/v1/watch?key=a", gateway.url()))
            .timeout(SOON * 10)
            .header("accept", accept);
        let mut watch = in_time("response headers", watch.send()).await.unwrap();
        read_until(&mut watch, open).await;
        cluster.put(1, "a", accept).await.unwrap();
        read_until(&mut watch, accept).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn varnish_as_documented_serves_current_values() {
    let cluster = Cluster::start(Setup::of(1)).await;
    let Some(gateway) = Gateway::varnish(cluster.nodes[0].client_port, block("vcl")) else {
        return;
    };
    let get = async |query: &str, accept: &str| {
        let request = client().get(format!("{}/a{query}", gateway.url())).header("accept", accept);
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    assert_eq!(get("", "*/*").await.0, 404);
    for value in ["one", "two"] {
        cluster.put(1, "a", value).await.unwrap();
        assert_eq!(get("", "*/*").await, (200, value.to_owned()));
        assert!(get("", "application/json").await.1.contains("mod_revision"));
    }
    // Varnish removes conditional headers and cannot handle a 304 for an unconditional request.
    assert_eq!(get("?wait=50ms&after=3", "*/*").await, (200, "two".to_owned()));
    let (waited, ()) = tokio::join!(get("?wait=20s&after=3", "*/*"), async {
        cluster.put(1, "a", "three").await.unwrap();
    });
    assert_eq!(waited, (200, "three".to_owned()));
    // Request coalescing must not block the second watch.
    let mut watches = Vec::new();
    for _ in 0..2 {
        let mut watch = open_watch(&format!("{}/v1/watch?key=a", gateway.url())).await;
        read_until(&mut watch, "event: open").await;
        watches.push(watch);
    }
}

/// Starts a gRPC call with one message on a new connection. A `streaming` call keeps its request body open.
async fn grpc(port: u16, method: &str, message: &[u8], streaming: bool) -> Incoming {
    let connect = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.ok();
    let socket = TokioIo::new(eventually("the gRPC port to open", SOON, connect).await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await.unwrap();
    tokio::spawn(connection);
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let body = if streaming {
        Body::from_stream(stream::iter([std::io::Result::Ok(frame)]).chain(stream::pending()))
    } else {
        Body::from(frame)
    };
    let request = http::Request::post(format!("http://127.0.0.1:{port}/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let response = in_time("a response", sender.send_request(request.body(body).unwrap()))
        .await
        .unwrap();
    assert_eq!(response.status(), 200, "{method}");
    response.into_body()
}

async fn next_data(body: &mut Incoming) -> bytes::Bytes {
    let frame = in_time("a frame in time", body.frame()).await;
    frame.expect("an open stream").unwrap().into_data().expect("data")
}

async fn assert_idle_watch_survives(gateway: Option<Gateway>, port: u16, key: u8, idle: Duration) {
    let Some(_gateway) = gateway else { return };
    // WatchRequest { create_request: { key } }
    let mut watch = grpc(port, "Watch/Watch", &[0x0a, 3, 0x0a, 1, key], true).await;
    let mut received = next_data(&mut watch).await.to_vec();
    tokio::time::sleep(idle).await;
    // PutRequest { key, value: "event" }
    let put = grpc(port, "KV/Put", &[&[0x0a, 1, key, 0x12, 5][..], b"event"].concat(), false).await;
    assert_eq!(put.collect().await.unwrap().trailers().expect("trailers")["grpc-status"], "0");
    while !String::from_utf8_lossy(&received).contains("event") {
        received.extend(next_data(&mut watch).await);
    }
}

/// Runs both proxies with `inherited` in place of the timeouts that their gRPC sections have to override.
async fn assert_proxies_carry_grpc(inherited: &str, idle: Duration) {
    let cluster = Cluster::start(Setup::default()).await;
    let (nginx_port, haproxy_port) = (free_port(), free_port());
    let defaults = ["client_body", "grpc_read", "grpc_send"].map(|name| format!("{name}_timeout {inherited};\n"));
    let nginx = Gateway::nginx(&(defaults.concat() + &documented("nginx", &cluster, nginx_port)));
    let haproxy = Gateway::haproxy(&documented("haproxy", &cluster, haproxy_port).replace("75s", inherited));
    tokio::join!(
        assert_idle_watch_survives(nginx, nginx_port, b'n', idle),
        assert_idle_watch_survives(haproxy, haproxy_port, b'h', idle)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_grpc_watches_outlast_the_default_proxy_timeouts() {
    assert_proxies_carry_grpc("1s", Duration::from_secs(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "release: takes 130 s"]
async fn grpc_watches_survive_two_idle_minutes() {
    assert_proxies_carry_grpc("60s", Duration::from_secs(130)).await;
}
