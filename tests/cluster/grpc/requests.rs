//! Requests that etcd accepts.

use std::io::Read as _;

use metcd_harness::soon;

use super::client::*;
use super::*;

fn put(value_bytes: usize) -> Vec<u8> {
    [KEY_A, &field(2, &vec![b'x'; value_bytes])].concat()
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    flate2::read::GzEncoder::new(message, flate2::Compression::fast())
        .read_to_end(&mut compressed)
        .unwrap();
    compressed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_authority_is_accepted_in_any_encoding() {
    let (_cluster, mut client) = start(Setup::of(1)).await;
    for authority in [
        "valid:1",
        "a:2379,b:2379",
        "[::1]:1,[::2]:2",
        "#initially=[http://a:1;http://b:2]",
        "https://a:1",
        "%2Frun%2Fetcd",
        "ü ü",
        "/",
        "",
    ] {
        for encode in [literal, huffman] {
            // The name is a static index, a literal or a dynamic index, with and without indexing.
            for name in [
                vec![0x41],
                [vec![0x40], encode(":authority")].concat(),
                vec![0x7e],
                vec![0x01],
                vec![0x1f, 0x30],
            ] {
                for field in [[name, encode(authority)].concat(), vec![0xbe]] {
                    client.authority = field;
                    assert_eq!(client.call(RANGE, KEY_A).status, OK, "{authority}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gzip_is_accepted_up_to_the_decompressed_size_limit() {
    let (cluster, mut client) = start(Setup::of(1)).await;
    client.is_compressed = true;
    assert_eq!(client.call(PUT, &gzip(KEY_A)).status, UNIMPLEMENTED, "no grpc-encoding");
    client.metadata.push(("grpc-encoding", "gzip".to_owned()));
    for (bytes, status) in [(100_000, OK), (1_600_000, INVALID_ARGUMENT), (8 << 20, RESOURCE_EXHAUSTED)] {
        assert_eq!(client.call(PUT, &gzip(&put(bytes))).status, status, "{bytes}");
    }
    assert_eq!(cluster.get(1, "a").await, (200, "x".repeat(100_000)));
    assert_eq!(client.call(PUT, &gzip(KEY_A)[..16]).status, INTERNAL);

    let stream = client.open(WATCH);
    client.send(stream, &gzip(WATCH_A));
    client.is_compressed = false;
    client.send(stream, WATCH_A);
    client.expect_messages(stream, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_write_replicates_to_members_with_default_limits() {
    let mut cluster = Cluster::prepare(Setup::of(3).steady().set("limits.request_timeout=60s")).await;
    cluster
        .node(1)
        .add_args(&["--set", "etcd.max_request_bytes=32MiB", "--set", "limits.max_value_bytes=32MiB"]);
    cluster.start_each(1..=3);
    cluster.all_ready().await;
    cluster.have_lead(1, 2).await;
    let largest = (32 << 20) - 8;
    for (id, bytes, status) in [
        (2, 1_600_000, INVALID_ARGUMENT),
        (1, largest + 1, INVALID_ARGUMENT),
        (1, largest, OK),
    ] {
        let mut client = Client::connect(cluster.node(id).client_port);
        assert_eq!(client.call(PUT, &put(bytes)).status, status, "{bytes}");
    }
    for id in 1..=3 {
        assert_eq!(cluster.get(id, "a").await.1.len(), largest);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_serving_without_a_quorum_and_during_startup() {
    const SERVING: &[u8] = b"\x08\x01";
    const NOT_SERVING: &[u8] = b"\x08\x02";
    let (mut cluster, mut client) = start(Setup::of(2)).await;
    let readiness = client.open("/grpc.health.v1.Health/Watch");
    client.send(readiness, &field(1, b"readiness"));
    client.wait(readiness, |response| {
        response.messages.last().is_some_and(|status| status == SERVING)
    });
    cluster.node(2).kill();
    soon("quorum loss", async || cluster.get(1, "readyz").await.0 == 503).await;
    assert_eq!(client.call(HEALTH, b"").messages, [SERVING]);
    let watch = client.open("/grpc.health.v1.Health/Watch");
    client.send(watch, b"");
    assert_eq!(client.wait(watch, |response| !response.messages.is_empty()).messages, [SERVING]);
    client.wait(readiness, |response| {
        response.messages.last().is_some_and(|status| status == NOT_SERVING)
    });

    // Without a quorum, a joining member cannot complete its startup.
    cluster.joiner(Some(3)).start();
    soon("the listener", async || cluster.get(3, "livez").await.0 == 200).await;
    assert_eq!(Client::connect(cluster.node(3).client_port).call(HEALTH, b"").messages, [SERVING]);
    assert!(!super::is_ready(cluster.node(3).client_port));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_metric_is_not_zero_without_a_limit() {
    let (cluster, _) = start(Setup::of(1).set("limits.max_store_bytes=0")).await;
    let (_, metrics) = cluster.get(1, "metrics").await;
    assert!(metrics.contains(&format!("\netcd_server_quota_backend_bytes {}\n", i64::MAX)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_streams_are_split_into_documents() {
    let (cluster, _) = start(Setup::of(1)).await;
    let too_large = format!(r#"{{"x":"{}"}}"#, "x".repeat(100_000));
    for (path, body, status, lines) in [
        ("lease/keepalive", " {\"ID\":1,\"x\":\"}\"}\n{\"ID\":2}{}\n", 200, 3),
        ("watch", "{\"create_request\":{", 400, 1),
        ("watch", "nonsense", 400, 1),
        ("watch", &too_large, 400, 1),
    ] {
        let request = metcd_harness::client().post(format!("{}/v3/{path}", cluster.url(1)));
        let response = request.body(body.to_owned()).send().await.unwrap();
        assert_eq!(response.status(), status, "{body:.40}");
        let text = response.text().await.unwrap();
        assert_eq!((text.lines().count(), text.contains("error")), (lines, status != 200), "{text}");
    }
}
