//! Large responses: their chunks, their memory, and the effect of stuck clients on other clients.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use metcd_harness::{Cluster, SOON, Setup, eventually, in_time, soon};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::{Value, json};

/// A request of one entry point.
#[derive(Debug, Clone)]
struct Call {
    path: String,
    headers: Vec<(&'static str, &'static str)>,
    body: Option<Vec<u8>>,
}

impl Call {
    fn get(path: String) -> Call {
        Call {
            path,
            headers: Vec::new(),
            body: None,
        }
    }

    fn post(path: &str, body: &Value) -> Call {
        Call {
            path: path.to_owned(),
            headers: vec![("content-type", "application/json")],
            body: Some(body.to_string().into()),
        }
    }

    fn grpc(method: &str, request: &Value) -> Call {
        let name = if method == "Txn" { "TxnRequest" } else { "RangeRequest" };
        let message = DynamicMessage::deserialize(descriptor(name), request).unwrap().encode_to_vec();
        Call {
            path: format!("/etcdserverpb.KV/{method}"),
            headers: vec![("content-type", "application/grpc")],
            body: Some([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()),
        }
    }

    fn with(mut self, name: &'static str, value: &'static str) -> Call {
        self.headers.push((name, value));
        self
    }

    fn is_grpc(&self) -> bool {
        self.path.starts_with("/etcdserverpb")
    }

    /// Returns the response headers on a new connection. With HTTP/2, the client takes 64 KiB until the body is read.
    async fn begin(&self, cluster: &Cluster, is_http2: bool) -> http::Response<Incoming> {
        let mut request = http::Request::builder()
            .method(if self.body.is_some() { "POST" } else { "GET" })
            .uri(format!("{}{}", cluster.url(1), self.path));
        for (name, value) in &self.headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::<Bytes>::from(self.body.clone().unwrap_or_default())).unwrap();
        let client = Client::builder(TokioExecutor::new())
            .http2_only(is_http2 || self.is_grpc())
            .http2_initial_stream_window_size(65_536_u32)
            .build_http();
        let response = tokio::time::timeout(SOON, client.request(request)).await;
        response.expect("response headers").unwrap()
    }

    async fn read(&self, cluster: &Cluster) -> Bytes {
        self.finish(self.begin(cluster, false).await).await
    }

    async fn finish(&self, response: http::Response<Incoming>) -> Bytes {
        assert_eq!(response.status(), 200, "{}", self.path);
        let body = in_time("the body", response.collect()).await.unwrap();
        if self.is_grpc() {
            assert_eq!(body.trailers().expect(&self.path)["grpc-status"], "0", "{}", self.path);
        }
        body.to_bytes()
    }
}

fn descriptor(name: &str) -> prost_reflect::MessageDescriptor {
    let pool = DescriptorPool::decode(&include_bytes!("../../src/storage/etcd_proto/descriptors.bin")[..]).unwrap();
    pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
}

/// Returns the only message of a unary call in the format of the JSON gateway.
fn message_of(body: &Bytes, name: &str) -> Value {
    assert_eq!(body[1..5], (body.len() as u32 - 5).to_be_bytes());
    let message = DynamicMessage::decode(descriptor(name), body.slice(5..)).unwrap();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(serde_json::value::Serializer, &options).unwrap()
}

fn parse(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap()
}

fn range(folder: &str) -> Value {
    json!({"key": BASE64_STANDARD.encode(format!("{folder}/")), "range_end": BASE64_STANDARD.encode(format!("{folder}0"))})
}

fn with_options(mut range: Value, options: &Value) -> Value {
    range.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    range
}

/// The entry points that send a list in chunks.
fn lists(folder: &str) -> Vec<Call> {
    let page = Call::get(format!("/v1/kv?prefix={folder}/"));
    vec![
        Call::grpc("Range", &range(folder)),
        Call::grpc("Range", &with_options(range(folder), &json!({"sort_target": "MOD"}))),
        Call::grpc("RangeStream", &range(folder)),
        Call::post("/v3/kv/range", &range(folder)),
        page.clone().with("accept", "application/x-ndjson"),
        page,
    ]
}

/// The entry points whose response is in memory as a whole.
fn pages(folder: &str) -> Vec<Call> {
    let txn = json!({"success": [{"request_range": range(folder)}]});
    vec![
        Call::grpc("Txn", &txn),
        Call::post("/v3/kv/txn", &txn),
        Call::get(format!("/v1/kv?prefix={folder}/&delimiter=/")),
        Call::get(format!("/v1/changes?prefix={folder}/")),
    ]
}

/// The values are compressed in the store, so each read allocates them.
async fn fill(cluster: &Cluster, folder: &str, keys: usize, value_bytes: usize) {
    let keys: Vec<usize> = (0..keys).collect();
    for batch in keys.chunks(((1 << 20) / value_bytes).clamp(1, 100)) {
        let put = |key| json!({"put": {"key": format!("{folder}/{key:04}"), "value": "v".repeat(value_bytes)}});
        let then: Vec<Value> = batch.iter().map(put).collect();
        Call::post("/v1/txn?timeout=50s", &json!({"then": then})).read(cluster).await;
    }
}

async fn start(store: &'static str) -> Cluster {
    Cluster::start(Setup::of(1).engines("sled", store).set("limits.max_store_bytes=64MiB")).await
}

/// Begins responses of 15 MiB until the member rejects one.
async fn exhaust(cluster: &Cluster, is_http2: bool) -> Vec<http::Response<Incoming>> {
    let call = Call::get("/v1/kv?prefix=large/&delimiter=/&timeout=500ms".to_owned());
    let mut stuck = Vec::new();
    soon("a rejected page", async || {
        let response = call.begin(cluster, is_http2).await;
        let is_rejected = response.status() == 429;
        stuck.push(response);
        is_rejected
    })
    .await;
    stuck
}

async fn aborted_responses(cluster: &Cluster) -> String {
    let (_, metrics) = cluster.get(1, "metrics").await;
    let line = metrics.lines().find(|line| line.starts_with("metcd_connections_write_timeouts"));
    line.unwrap().to_owned()
}

/// Transactions and folder lists are encoded at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_in_chunks_equals_a_list_that_is_encoded_at_once() {
    let cluster = start("memory").await;
    fill(&cluster, "k", 300, 8000).await;
    fill(&cluster, "large", 15, 1 << 20).await;
    for key in ["k/0100%00zero?ttl=1h", "k/0007"] {
        assert!(cluster.put(1, key, "").await.unwrap().is_success());
    }
    // Without spare memory, the member reads the keys of each chunk from the index again.
    for is_scarce in [false, true] {
        let _stuck = if is_scarce { exhaust(&cluster, true).await } else { Vec::new() };
        for options in [
            json!({}),
            json!({"limit": 290, "sort_order": "DESCEND"}),
            json!({"limit": 290, "sort_order": "DESCEND", "sort_target": "MOD"}),
            json!({"limit": 280, "min_mod_revision": 3, "max_create_revision": 4}),
            json!({"keys_only": true}),
            json!({"revision": 4}),
        ] {
            let request = with_options(range("k"), &options);
            let txn = Call::post("/v3/kv/txn", &json!({"success": [{"request_range": request}]}));
            let txn = parse(&txn.read(&cluster).await);
            let mut expected = txn["responses"][0]["response_range"].clone();
            expected["header"] = txn["header"].clone();
            let json = Call::post("/v3/kv/range", &request).read(&cluster).await;
            assert!(json == expected.to_string(), "JSON with {options}");
            let grpc = Call::grpc("Range", &request).read(&cluster).await;
            assert!(message_of(&grpc, "RangeResponse") == expected, "gRPC with {options}");
        }
        for query in ["", "&limit=290", "&limit=290&order=desc", "&keys_only"] {
            let path = format!("/v1/kv?prefix=k/{query}");
            let mut expected = parse(&Call::get(format!("{path}&delimiter=/")).read(&cluster).await);
            expected.as_object_mut().unwrap().remove("folders");
            assert!(parse(&Call::get(path).read(&cluster).await) == expected, "{query}");
        }
    }
}

async fn delete_and_compact(cluster: &Cluster, folder: &str) {
    let deleted = Call::post("/v3/kv/deleterange", &range(folder)).read(cluster).await;
    let compaction = json!({"revision": parse(&deleted)["header"]["revision"], "physical": true});
    Call::post("/v3/kv/compaction", &compaction).read(cluster).await;
}

/// The physical compaction takes longer than `limits.max_stream`, because it waits for the pin.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_list_keeps_its_revision_until_the_store_would_be_full() {
    let cluster = Cluster::start(Setup::of(1).set("limits.max_store_bytes=16MiB").set("limits.max_stream=1s")).await;
    fill(&cluster, "large", 8, 1 << 20).await;
    let (grpc, page) = (Call::grpc("Range", &range("large")), Call::get("/v1/kv?prefix=large/".to_owned()));
    let slow = grpc.begin(&cluster, true).await;
    let (late_grpc, late_page) = (grpc.begin(&cluster, true).await, page.begin(&cluster, true).await);
    delete_and_compact(&cluster, "large").await;
    assert!(grpc.finish(slow).await.len() > 8 << 20);

    let value = "v".repeat(1 << 20);
    for _ in 0..7 {
        for _ in 0..12 {
            assert!(cluster.put(1, "churn/key", &value).await.unwrap().is_success());
        }
        let deleted = parse(&Call::post("/v3/kv/deleterange", &range("churn")).read(&cluster).await);
        let compaction = json!({"revision": deleted["header"]["revision"]});
        Call::post("/v3/kv/compaction", &compaction).read(&cluster).await;
    }
    let revision = late_page.headers()["metcd-revision"].to_str().unwrap();
    let probe = format!("v1/kv?prefix=none/&revision={revision}");
    soon("the end of the pin", async || cluster.get(1, &probe).await.0 == 410).await;
    assert!(late_page.collect().await.is_err());
    let aborted = late_grpc.collect().await.unwrap();
    assert_eq!(aborted.trailers().unwrap()["grpc-status"], "11");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_continues_after_its_member_installs_a_snapshot() {
    let cluster = Cluster::start(Setup::of(3).steady().proxied().snapshots(5, 1)).await;
    cluster.have_lead(2, 2).await;
    fill(&cluster, "large", 8, 1 << 20).await;
    let call = Call::grpc("Range", &range("large"));
    let expected = message_of(&call.read(&cluster).await, "RangeResponse");
    let slow = call.begin(&cluster, true).await;
    let applied = cluster.status(2).await["applied_index"].as_u64().unwrap();
    cluster.links.isolate(1, &[2, 3]);
    eventually("log compaction", SOON, async || {
        cluster.put(2, "large/0007", "new").await.ok()?;
        (cluster.status(2).await["wal"]["first_index"].as_u64()? > applied + 20).then_some(())
    })
    .await;
    cluster.links.heal();
    eventually("the installation", SOON, async || {
        let (_, metrics) = cluster.get(1, "metrics").await;
        let count = "metcd_snapshot_duration_seconds_count{kind=\"install\"} ";
        (metrics.split_once(count)?.1.chars().next()? != '0').then_some(())
    })
    .await;
    assert!(message_of(&call.finish(slow).await, "RangeResponse") == expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_lists_need_little_memory_and_continue_at_their_revision() {
    let mut cluster = start("sled").await;
    fill(&cluster, "large", 150, 100_000).await;
    fill(&cluster, "small", 100, 1000).await;
    cluster.node(1).forget_peak();
    let (before, ..) = cluster.node(1).figures();
    let mut stuck = Vec::new();
    for call in (0..8).flat_map(|_| lists("large")) {
        stuck.push((call.begin(&cluster, true).await, call));
    }
    for call in lists("small").iter().chain(&pages("small")) {
        assert!(call.read(&cluster).await.len() > 100_000, "{}", call.path);
    }
    let (_, peak, _) = cluster.node(1).figures();
    assert!(peak - before < 128 << 20, "48 lists of 15 MB need {} MiB", (peak - before) >> 20);

    delete_and_compact(&cluster, "large").await;
    for (response, call) in stuck.into_iter().take(lists("large").len()) {
        assert!(call.finish(response).await.len() > 15_000_000, "{}", call.path);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_pages_delay_only_large_pages_and_yield_their_memory() {
    let cluster = start("memory").await;
    fill(&cluster, "large", 15, 1 << 20).await;
    fill(&cluster, "small", 100, 1000).await;
    for is_http2 in [false, true] {
        let stuck = exhaust(&cluster, is_http2).await;
        let aborted_before = aborted_responses(&cluster).await;
        assert_eq!(cluster.status(1).await["exhausted_limits"][0]["limit"], "scans");
        for call in lists("small").iter().chain(&pages("small")) {
            call.read(&cluster).await;
        }
        Call::get("/large/0000".to_owned()).read(&cluster).await;
        Call::grpc("Range", &range("large")).read(&cluster).await;
        // A request that had waited for the stuck clients would have aborted them.
        assert_eq!(aborted_responses(&cluster).await, aborted_before);

        assert!(Call::get("/v1/kv?prefix=large/&delimiter=/".to_owned()).read(&cluster).await.len() > 15 << 20);
        let mut aborted = 0;
        for response in stuck {
            aborted += usize::from(response.collect().await.is_err());
        }
        assert!(aborted > 0);
    }
}

/// The clients that hold the memory keep reading, so the calls wait for longer than the default timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_without_a_deadline_waits_beyond_the_default_timeout() {
    let cluster = start("memory").await;
    fill(&cluster, "large", 15, 1 << 20).await;
    let mut slow = exhaust(&cluster, true).await;
    let read_slowly = async move {
        for _ in 0..60 {
            for response in &mut slow {
                response.frame().await;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let mut calls = pages("large");
    let write = json!({"success": [{"request_put": {"key": "aw=="}}, {"request_range": range("large")}]});
    calls.push(Call::grpc("Txn", &write));
    let waiting = futures_util::future::join_all(calls.iter().map(|call| call.read(&cluster)));
    let ((), bodies) = tokio::join!(read_slowly, waiting);
    assert!(bodies.iter().all(|body| body.len() >= 8 << 20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_gets_and_stuck_writes_with_large_results_are_limited() {
    let cluster = start("memory").await;
    fill(&cluster, "value", 4, 2 << 20).await;
    let txn = json!({"then": [{"put": {"key": "k", "value": "v"}}, {"get": {"prefix": "value/"}}]});
    let write = |query: &str| Call::post(&format!("/v1/txn{query}"), &txn);
    let get = |query: &str| Call::get(format!("/value/0000{query}"));
    for (hurried, patient, mib) in [(get("?timeout=1s"), get(""), 2), (write("?timeout=1s"), write(""), 8)] {
        let mut stuck = Vec::new();
        while stuck.last().is_none_or(|last: &http::Response<Incoming>| last.status() != 429) {
            assert!(stuck.len() * mib < 300, "{} holds 300 MiB for stuck clients", hurried.path);
            stuck.push(hurried.begin(&cluster, true).await);
        }
        assert!(patient.read(&cluster).await.len() >= mib << 20);
    }
}
