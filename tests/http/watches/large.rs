//! The memory of watches that reach a large revision, in each API.

#![cfg(target_os = "linux")]

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use metcd_storage::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use metcd_storage::etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{Lines, NDJSON};
use crate::support::{Server, TIMEOUT};

const KEYS: usize = 400;
const VALUE_BYTES: usize = 20_000;
/// Exceeds the socket buffers.
const REVISION_BYTES: usize = KEYS * VALUE_BYTES;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Api {
    EventStream,
    Ndjson,
    Gateway { watch_id: i64 },
    Grpc { fragment: bool },
}

const APIS: [Api; 6] = [
    Api::EventStream,
    Api::Ndjson,
    Api::Gateway { watch_id: 0 },
    Api::Gateway { watch_id: 7 },
    Api::Grpc { fragment: false },
    Api::Grpc { fragment: true },
];

/// A watch from `a/` up to `end`.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    end: &'a str,
    from: u64,
    prev: bool,
}

/// A client that reads only on request.
enum Client {
    Http(Api, Lines),
    Grpc(Runtime, Incoming, Vec<u8>),
}

impl Client {
    /// Returns when the watch is open.
    fn open(server: &Server, api: Api, Wanted { end, from, prev }: Wanted<'_>) -> Client {
        let target = format!("/v1/watch?start=a/&end={end}&from_revision={from}&prev={prev}");
        let mut lines = match api {
            Api::EventStream => Lines::open(server, &target, &[]),
            Api::Ndjson => Lines::open(server, &target, &[NDJSON]),
            Api::Gateway { watch_id } => {
                let [key, end] = ["a/", end].map(|key| BASE64_STANDARD.encode(key));
                let create = json!({"key": key, "range_end": end, "start_revision": from, "prev_kv": prev, "watch_id": watch_id});
                let mut exchange = server.begin("POST", "/v3/watch", &[], json!({"create_request": create}).to_string().as_bytes());
                assert_eq!(exchange.head().status, 200);
                let buffered = Vec::new();
                Lines { exchange, buffered }
            }
            Api::Grpc { fragment } => {
                let create = WatchCreateRequest {
                    key: "a/".into(),
                    range_end: end.to_owned().into(),
                    start_revision: from.cast_signed(),
                    prev_kv: prev,
                    fragment,
                    ..WatchCreateRequest::default()
                };
                return Client::over_grpc(server, create);
            }
        };
        while !has(&lines.buffered, b"open") && !has(&lines.buffered, b"created") {
            lines.buffered = lines.exchange.chunk().unwrap();
        }
        lines.buffered.clear();
        Client::Http(api, lines)
    }

    fn over_grpc(server: &Server, create: WatchCreateRequest) -> Client {
        let request_union = Some(RequestUnion::CreateRequest(create));
        let message = WatchRequest { request_union }.encode_to_vec();
        let frame = bytes::Bytes::from([&(message.len() as u64).to_be_bytes()[3..], &message].concat());
        let request = http::Request::post("http://localhost/etcdserverpb.Watch/Watch").header("content-type", "application/grpc");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .enable_io()
            .build()
            .unwrap();
        let body = runtime.block_on(async {
            let socket = tokio::net::TcpStream::connect(&server.address).await.unwrap();
            let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(256 << 10);
            let (mut sender, connection) = builder.handshake(TokioIo::new(socket)).await.unwrap();
            tokio::spawn(connection);
            sender
                .send_request(request.body(Full::new(frame)).unwrap())
                .await
                .unwrap()
                .into_body()
        });
        let mut client = Client::Grpc(runtime, body, Vec::new());
        assert!(client.response().created);
        client
    }

    /// Appends the next bytes to the buffer, and returns that.
    fn receive(&mut self) -> &mut Vec<u8> {
        match self {
            Client::Http(_, lines) => {
                lines.buffered.extend(lines.exchange.chunk().expect("the stream is open"));
                &mut lines.buffered
            }
            Client::Grpc(runtime, body, buffered) => {
                let frame = runtime.block_on(async { tokio::time::timeout(TIMEOUT, body.frame()).await });
                buffered.extend_from_slice(&frame.unwrap().unwrap().unwrap().into_data().unwrap());
                buffered
            }
        }
    }

    fn response(&mut self) -> WatchResponse {
        loop {
            let Client::Grpc(_, _, buffered) = self else { unreachable!() };
            if let Some(&[_, length @ ..]) = buffered.first_chunk::<5>()
                && let Some(message) = buffered[5..].get(..u32::from_be_bytes(length) as usize)
            {
                let (response, end) = (WatchResponse::decode(message).unwrap(), 5 + message.len());
                buffered.drain(..end);
                return response;
            }
            self.receive();
        }
    }

    /// Returns when the server has begun to send the events, which do not fit into the buffers.
    fn await_events(&mut self) {
        match self {
            Client::Http(_, lines) => lines.exchange.await_bytes(2000),
            Client::Grpc(_, _, buffered) if buffered.len() > 2000 => {}
            Client::Grpc(..) => while self.receive().len() <= 2000 {},
        }
    }

    /// Returns the values in the events of the next revision: the previous ones if they exist.
    fn values(&mut self) -> Vec<Vec<u8>> {
        let Client::Http(api, _) = *self else {
            let mut events = Vec::new();
            loop {
                let response = self.response();
                events.extend(response.events);
                if !response.fragment {
                    return Vec::from_iter(events.into_iter().map(|event| event.prev_kv.or(event.kv).unwrap().value.to_vec()));
                }
            }
        };
        let mut message = Value::Null;
        while message["events"].is_null() {
            let mut chunks = 1;
            while !self.receive().ends_with(b"\n") {
                chunks += 1;
            }
            let Client::Http(_, lines) = self else { unreachable!() };
            let text = String::from_utf8(std::mem::take(&mut lines.buffered)).unwrap();
            message = serde_json::from_str(&text[text.find('{').unwrap()..]).unwrap();
            if let Api::Gateway { watch_id } = api {
                message = message["result"].take();
                assert_eq!(message["watch_id"].as_str().unwrap_or("0"), watch_id.to_string());
                assert!(chunks == 1 || watch_id != 0, "some clients parse each chunk as a message");
            }
        }
        let value = |event: &Value| {
            let kv = ["prev", "prev_kv", "kv"].iter().find_map(|name| event.get(name)).unwrap();
            let text = kv["value"].as_str().unwrap_or_default();
            match api {
                Api::Gateway { .. } => BASE64_STANDARD.decode(text).unwrap(),
                Api::EventStream | Api::Ndjson | Api::Grpc { .. } => text.into(),
            }
        };
        message["events"].as_array().unwrap().iter().map(value).collect()
    }
}

fn has(bytes: &[u8], word: &[u8]) -> bool {
    bytes.windows(word.len()).any(|part| part == word)
}

/// Starts a server with the keys `a/…` in revision 2, and returns their values.
fn filled(keys: usize) -> (Server, Vec<Vec<u8>>) {
    let server = Server::start_with(&["limits.max_request_bytes=16MiB", "limits.max_store_bytes=1GiB"]);
    let values = Vec::from_iter((0..keys).map(|at| format!("{at:04}").repeat(REVISION_BYTES / keys / 4)));
    let put = |(at, value)| json!({"put": {"key": format!("a/{at:04}"), "value": value}});
    let puts = Vec::from_iter(values.iter().enumerate().map(put));
    assert_eq!(server.post("/v1/txn", &json!({"then": puts})).revision(), 2);
    (server, values.into_iter().map(String::into_bytes).collect())
}

/// Stops all watches in their first revision, and then reads some of them.
fn assert_shared(server: &Server, before: usize, mut clients: Vec<Client>, values: &[Vec<u8>], name: &str) {
    clients.iter_mut().for_each(Client::await_events);
    let growth = server.peak_growth(before);
    assert!(growth < clients.len() * REVISION_BYTES / 3, "{name}: {} MiB", growth >> 20);
    for client in clients.iter_mut().step_by(20) {
        assert!(client.values() == values, "{name}");
    }
}

#[test]
fn watches_that_resume_before_a_large_revision_share_it() {
    for api in APIS {
        let (server, values) = filled(KEYS);
        let before = server.peak_bytes();
        let (end, from, prev) = ("a0", 2, false);
        let clients = Vec::from_iter((0..30).map(|_| Client::open(&server, api, Wanted { end, from, prev })));
        assert_shared(&server, before, clients, &values, &format!("{api:?}"));
    }
}

#[test]
fn live_and_resumed_watches_share_the_previous_values_of_a_deletion() {
    // The HTTP API encodes few events at once, and many in parts.
    for (keys, apis) in [(100, &APIS[..2]), (KEYS, &APIS[2..])] {
        let (server, values) = filled(keys);
        let before = server.peak_bytes();
        let (end, from, prev) = ("a0", 3, true);
        let open = |at: usize| Client::open(&server, apis[at % apis.len()], Wanted { end, from, prev });
        let mut clients = Vec::from_iter((0..21).map(open));
        assert_eq!(server.delete("/v1/kv?prefix=a/").revision(), 3);
        clients.extend((0..21).map(open));
        assert_shared(&server, before, clients, &values, &format!("{apis:?}"));
    }
}

#[test]
fn stopped_watches_of_different_ranges_lose_their_memory_to_a_watch_that_reads() {
    for api in [Api::Ndjson, Api::Gateway { watch_id: 0 }, Api::Grpc { fragment: false }] {
        let (server, values) = filled(KEYS);
        let open = |end: &str, from, prev| Client::open(&server, api, Wanted { end, from, prev });
        let mut live = open("b", 3, false);
        // With their encodings, five of them exceed the budget of 64 MiB.
        let mut stopped = Vec::from_iter((0..5).map(|at| open(&format!("a{at}"), 2, false)));
        stopped.iter_mut().for_each(Client::await_events);
        let mut reading = open("c", 2, false);
        server.put("/a/new", "new");
        assert_eq!(live.values(), [b"new"], "{api:?}");
        assert!(reading.values() == values, "{api:?}");
        assert_eq!(reading.values(), [b"new"], "{api:?}");
        let metrics = server.get("/metrics").text();
        let aborted = metrics
            .lines()
            .find(|line| line.starts_with("metcd_") && line.contains("write_timeout"));
        assert!(!aborted.unwrap().ends_with(" 0"), "{api:?}: {aborted:?}");
    }
}
