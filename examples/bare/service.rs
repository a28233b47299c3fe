//! The requests of the benchmarks: HTTP puts and gets, and the gRPC methods `Put`, `Txn`, `Range`, `Watch`, `LeaseGrant` and
//! `LeaseKeepAlive`.

use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::{StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::mpsc;

use crate::Error;
use crate::proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse, request_op, response_op,
    watch_request::RequestUnion,
};
use crate::proto::mvccpb::{Event, KeyValue};
use crate::replication::Member;

/// Size of the compression flag and the length of a gRPC message.
const PREFIX_BYTES: usize = 5;
const LEASE_SECONDS: i64 = 100;
/// Number of queued responses of a watch stream at which the program fails.
const QUEUED_RESPONSES: usize = 100_000;

pub(crate) async fn respond(member: Arc<Member>, request: Request<Incoming>) -> Result<Response<Body>, Error> {
    let (parts, mut body) = request.into_parts();
    let message = match parts.uri.path() {
        "/etcdserverpb.KV/Put" => frame(&put_response(member.write(vec![read(&mut body).await?]).await?)),
        "/etcdserverpb.KV/Txn" => frame(&txn(&member, read(&mut body).await?).await?),
        "/etcdserverpb.KV/Range" => frame(&range(&member, read(&mut body).await?).await?),
        "/etcdserverpb.Watch/Watch" => return watch(member, body).await,
        "/etcdserverpb.Lease/LeaseGrant" => frame(&grant(&member).await?),
        "/etcdserverpb.Lease/LeaseKeepAlive" => frame(&renew(&member, read(&mut body).await?).await?),
        path => {
            let key = Bytes::copy_from_slice(&path.as_bytes()[1..]);
            return Ok(Response::new(put_or_get(&member, &parts.method, key, body).await?));
        }
    };
    let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
    let body = Full::new(message).with_trailers(std::future::ready(Some(Ok(trailers))));
    grpc_response(Body::new(body))
}

async fn put_or_get(member: &Member, method: &Method, key: Bytes, body: Incoming) -> Result<Body, Error> {
    if method == Method::GET {
        member.read_barrier().await?;
        let value = member.state.lock().keys.get(&key).map(|kv| kv.value.clone());
        return Ok(value.unwrap_or_default().into());
    }
    let put = PutRequest {
        key,
        value: body.collect().await?.to_bytes(),
        ..PutRequest::default()
    };
    member.write(vec![put]).await?;
    Ok(Body::empty())
}

/// Ignores the comparisons, which always succeed in the benchmarks.
async fn txn(member: &Member, request: TxnRequest) -> Result<TxnResponse, Error> {
    let mut puts = Vec::new();
    for operation in request.success {
        let Some(request_op::Request::RequestPut(put)) = operation.request else {
            return Err("only puts are supported in a transaction".into());
        };
        puts.push(put);
    }
    let count = puts.len();
    let put = put_response(member.write(puts).await?);
    Ok(TxnResponse {
        header: put.header,
        succeeded: true,
        responses: vec![
            ResponseOp {
                response: Some(response_op::Response::ResponsePut(put))
            };
            count
        ],
    })
}

async fn range(member: &Member, request: RangeRequest) -> Result<RangeResponse, Error> {
    if !request.serializable {
        member.read_barrier().await?;
    }
    let kvs = Vec::from_iter(member.state.lock().keys.get(&request.key).cloned());
    Ok(RangeResponse {
        header: header(*member.revision.borrow()),
        count: kvs.len() as i64,
        kvs,
        more: false,
    })
}

async fn grant(member: &Member) -> Result<LeaseGrantResponse, Error> {
    let revision = member.write(Vec::new()).await?;
    Ok(LeaseGrantResponse {
        header: header(revision),
        id: revision,
        ttl: LEASE_SECONDS,
        error: String::new(),
    })
}

/// Only confirms the leadership, because leases never expire. etcd's tool opens a stream for each renewal.
async fn renew(member: &Member, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Error> {
    member.read_barrier().await?;
    Ok(LeaseKeepAliveResponse {
        header: header(*member.revision.borrow()),
        id: request.id,
        ttl: LEASE_SECONDS,
    })
}

async fn watch(member: Arc<Member>, mut body: Incoming) -> Result<Response<Body>, Error> {
    let request = next_watch(&mut body).await?;
    if request.range_end.is_empty() {
        watch_keys(member, request, body)
    } else {
        watch_all(member, &request, body)
    }
}

/// The Go client waits for the response before it creates the next watch.
async fn next_watch(body: &mut Incoming) -> Result<WatchCreateRequest, Error> {
    let Some(RequestUnion::CreateRequest(request)) = read::<WatchRequest>(body).await?.request_union else {
        return Err("each request must create a watch".into());
    };
    Ok(request)
}

/// Serves watches of single keys.
fn watch_keys(member: Arc<Member>, mut request: WatchCreateRequest, mut body: Incoming) -> Result<Response<Body>, Error> {
    let (sender, mut responses) = mpsc::channel(QUEUED_RESPONSES);
    tokio::spawn(async move {
        for watch_id in 0.. {
            let sender = sender.clone();
            let respond = move |revision, events: Vec<Event>| {
                let response = WatchResponse {
                    header: header(revision),
                    watch_id,
                    created: events.is_empty(),
                    events,
                    ..WatchResponse::default()
                };
                assert!(
                    sender.try_send(frame(&response)).is_ok() || sender.is_closed(),
                    "a watcher is too slow"
                );
            };
            respond(*member.revision.borrow(), Vec::new());
            let watcher = move |kv: &KeyValue| {
                let event = Event {
                    kv: Some(kv.clone()),
                    ..Event::default()
                };
                respond(kv.mod_revision, vec![event]);
            };
            member.state.lock().watchers.entry(request.key).or_default().push(Box::new(watcher));
            let Ok(next) = next_watch(&mut body).await else { return };
            request = next;
        }
    });
    let responses = stream::poll_fn(move |context| responses.poll_recv(context));
    grpc_response(Body::from_stream(responses.map(Ok::<_, Error>)))
}

/// Serves one watch of all keys.
fn watch_all(member: Arc<Member>, request: &WatchCreateRequest, body: Incoming) -> Result<Response<Body>, Error> {
    let created = WatchResponse {
        header: header(*member.revision.borrow()),
        created: true,
        ..WatchResponse::default()
    };
    // The request body is part of the state, because dropping it would reset the stream.
    let start = (member.revision.subscribe(), member, request.start_revision, body);
    let events = stream::unfold(start, async |(mut revisions, member, next, body)| {
        let revision = *revisions.wait_for(|revision| *revision >= next).await.ok()?;
        let events = {
            let history = &member.state.lock().history;
            let new = history
                .iter()
                .rev()
                .take_while(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision >= next));
            history[history.len() - new.count()..].to_vec()
        };
        let response = WatchResponse {
            header: header(revision),
            events,
            ..WatchResponse::default()
        };
        Some((frame(&response), (revisions, member, revision + 1, body)))
    });
    grpc_response(Body::from_stream(stream::iter([frame(&created)]).chain(events).map(Ok::<_, Error>)))
}

fn put_response(revision: i64) -> PutResponse {
    PutResponse {
        header: header(revision),
        prev_kv: None,
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

fn grpc_response(body: Body) -> Result<Response<Body>, Error> {
    Ok(Response::builder().header(CONTENT_TYPE, "application/grpc").body(body)?)
}

/// Reads the next message of a request. No further message may be in flight.
async fn read<M: Message + Default>(body: &mut Incoming) -> Result<M, Error> {
    let mut bytes = Vec::new();
    while bytes.len() < PREFIX_BYTES || bytes.len() < PREFIX_BYTES + (&bytes[1..]).get_u32() as usize {
        let frame = body.frame().await.ok_or("the request is truncated")??;
        bytes.extend_from_slice(frame.data_ref().ok_or("the request has no message")?);
    }
    Ok(M::decode(Bytes::from(bytes).slice(PREFIX_BYTES..))?)
}

fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    message.encode_raw(&mut frame);
    frame.into()
}
