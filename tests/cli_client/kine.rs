//! A proxy that gives the etcd API of a member the behavior of kine, or makes it omit keys or events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use tokio::runtime::Runtime;

/// With each behavior, a page has at most 500 keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    /// An open range is empty unless it starts at `\0`.
    NoOpenRanges,
    /// Like `NoOpenRanges`. Leases cannot be queried, a list needs its values, and the bounds of a range must be UTF-8, as with PostgreSQL.
    Kine,
    /// Like `Kine`, before 0.16.3: a range is the folder that its end implies.
    OlderKine,
    /// Like `Kine`. Each list and count stops at `/registry/`, but single keys are correct.
    ShortKine,
    /// This number of watches gets a message of 1 GiB after its creation.
    OversizedWatches(u32),
    /// Each page but the first is empty. Counts and single keys are correct.
    OnlyFirstPage,
    /// Each watch sends progress notifications, but no events.
    NoEvents,
    /// The first watch ends after a progress notification that has overtaken its events.
    EarlyProgress,
    /// Each list without values first writes the key `busy`.
    BusyLists,
    /// A list without values fails if its limit is above this number.
    SmallLists(i64),
}

#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(prost::Message)]
struct WatchResponse {
    #[prost(bytes = "vec", repeated, tag = "11")]
    events: Vec<Vec<u8>>,
}

#[derive(prost::Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    limit: i64,
    #[prost(int64, tag = "4")]
    revision: i64,
    #[prost(bool, tag = "8")]
    keys_only: bool,
    #[prost(bool, tag = "9")]
    count_only: bool,
}

pub struct Proxy {
    pub url: String,
    _runtime: Runtime,
}

impl Proxy {
    pub fn start(member_url: &str, behavior: Behavior) -> Proxy {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = axum::Router::new()
            .fallback(forward)
            .with_state((member_url.to_owned(), behavior, Arc::default()));
        runtime.spawn(async move { axum::serve(listener, app).await.unwrap() });
        Proxy { url, _runtime: runtime }
    }
}

fn unknown(message: &'static str) -> Response {
    [
        ("content-type", "application/grpc"),
        ("grpc-status", "2"),
        ("grpc-message", message),
    ]
    .into_response()
}

fn framed(message: &impl prost::Message) -> Body {
    let message = message.encode_to_vec();
    Body::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat())
}

async fn forward(State((member_url, behavior, watches)): State<(String, Behavior, Arc<AtomicU32>)>, request: Request) -> Response {
    let (mut head, mut body) = request.into_parts();
    let is_kine = matches!(behavior, Behavior::Kine | Behavior::OlderKine | Behavior::ShortKine);
    let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http::<Body>();
    let (mut is_oversized, mut loses_events) = (false, false);
    match head.uri.path() {
        "/etcdserverpb.Lease/LeaseTimeToLive" if is_kine => return unknown("lease time to live is not supported"),
        "/etcdserverpb.Lease/LeaseLeases" if is_kine => return unknown("lease leases is not supported"),
        "/etcdserverpb.Watch/Watch" => {
            let earlier = watches.fetch_add(1, Ordering::Relaxed);
            is_oversized = matches!(behavior, Behavior::OversizedWatches(count) if earlier < count);
            loses_events = behavior == Behavior::NoEvents || behavior == Behavior::EarlyProgress && earlier == 0;
        }
        "/etcdserverpb.KV/Range" => {
            let mut range = RangeRequest::decode(body.collect().await.unwrap().to_bytes().slice(5..)).unwrap();
            if let Some(last) = range.range_end.last_mut().filter(|_| behavior == Behavior::OlderKine) {
                *last = last.wrapping_sub(1);
                let name = range.range_end.strip_suffix(b"/").unwrap_or(&range.range_end).to_vec();
                range.key = range.key.max([&name[..], b"/"].concat());
                range.range_end = [&name[..], b"0"].concat();
            }
            if behavior == Behavior::ShortKine && !range.range_end.is_empty() {
                range.range_end = b"/registry/".to_vec();
            }
            if is_kine && [&range.key, &range.range_end].iter().any(|bound| str::from_utf8(bound).is_err()) {
                return unknown("invalid byte sequence for encoding UTF8");
            }
            if is_kine && range.keys_only {
                return unknown("keysOnly is unsupported");
            }
            let is_empty = range.range_end == b"\0" || behavior == Behavior::OnlyFirstPage && range.key.ends_with(b"\0");
            if is_empty && range.key != b"\0" {
                range.range_end = vec![1];
            }
            if range.keys_only && matches!(behavior, Behavior::SmallLists(keys) if range.limit > keys) {
                return unknown("out of memory");
            }
            if range.keys_only && behavior == Behavior::BusyLists {
                let put = axum::http::Request::post(format!("{member_url}/etcdserverpb.KV/Put")).header("content-type", "application/grpc");
                let put = put.body(framed(&PutRequest { key: "busy".to_owned() })).unwrap();
                client.request(put).await.unwrap().into_body().collect().await.unwrap();
            }
            range.limit = range.limit.min(500);
            body = framed(&range);
            head.headers.remove("content-length");
        }
        _ => {}
    }
    head.uri = format!("{member_url}{}", head.uri.path()).parse().unwrap();
    let response = client.request(Request::from_parts(head, body)).await.unwrap().into_response();
    if loses_events {
        return response.map(|body| without_events(body, behavior == Behavior::EarlyProgress));
    }
    if !is_oversized {
        return response;
    }
    let oversized = stream::iter([Ok(Bytes::from_static(&[0, 0x40, 0, 0, 0]))]).chain(stream::pending());
    response.map(|body| Body::from_stream(body.into_data_stream().take(1).chain(oversized)))
}

/// Removes the messages with events from a watch. With `ends_early`, the next other message is the last one.
fn without_events(body: Body, ends_early: bool) -> Body {
    let start = Some((body.into_data_stream(), Vec::new(), false));
    Body::from_stream(stream::unfold(start, move |state| async move {
        let (mut chunks, mut buffer, mut has_lost) = state?;
        loop {
            let length = buffer
                .get(1..5)
                .map(|bytes: &[u8]| 5 + u32::from_be_bytes(bytes.try_into().unwrap()) as usize);
            let Some(length) = length.filter(|length| *length <= buffer.len()) else {
                buffer.extend_from_slice(&chunks.next().await?.ok()?);
                continue;
            };
            let message = Vec::from_iter(buffer.drain(..length));
            if WatchResponse::decode(&message[5..]).unwrap().events.is_empty() {
                let rest = (!ends_early || !has_lost).then_some((chunks, buffer, has_lost));
                return Some((Ok::<_, axum::Error>(message), rest));
            }
            has_lost = true;
        }
    }))
}
