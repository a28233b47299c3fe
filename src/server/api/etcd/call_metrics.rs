//! Counters of the calls of the etcd API, with the names and labels of etcd's gRPC metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prost_reflect::DescriptorPool;

use super::message::{Framed, ResponseFrames, Stream};
use super::status::{Code, Status};
use crate::api::Histogram;

/// These calls wait for another client, so their duration is no latency of the server.
const WAITING: [&str; 2] = ["v3lockpb.Lock/Lock", "v3electionpb.Election/Campaign"];

/// The counters of all methods.
pub(super) struct CallMetrics {
    /// By name, such as `etcdserverpb.KV/Range`.
    methods: BTreeMap<String, Arc<Method>>,
}

/// The counters of one method.
#[derive(Default)]
struct Method {
    name: String,
    /// A timed call that takes longer is logged.
    slow_after: Option<Duration>,
    /// The label `grpc_type`.
    kind: &'static str,
    is_timed: bool,
    started: AtomicU64,
    handled: [AtomicU64; Code::COUNT],
    /// Durations of the failed and of the successful calls.
    durations: [Histogram; 2],
    received_messages: AtomicU64,
    sent_messages: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

/// A call in progress. It is counted as handled when it is dropped, which also happens if the client disconnects.
pub(super) struct Call {
    method: Arc<Method>,
    started: Instant,
    code: Code,
}

impl CallMetrics {
    pub(super) fn new(descriptions: &DescriptorPool, slow_after: Option<Duration>) -> CallMetrics {
        let methods = descriptions.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let methods = methods.map(|method| {
            let name = format!("{}/{}", method.parent_service().full_name(), method.name());
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => "unary",
                (false, true) => "server_stream",
                (true, false) => "client_stream",
                (true, true) => "bidi_stream",
            };
            let is_timed = kind == "unary" && !WAITING.contains(&name.as_str());
            let method = Method {
                name: name.clone(),
                slow_after,
                kind,
                is_timed,
                ..Method::default()
            };
            (name, Arc::new(method))
        });
        CallMetrics {
            methods: methods.collect(),
        }
    }

    /// Counts the start of a call. Returns `None` for an unknown method.
    pub(super) fn start(&self, name: &str) -> Option<Call> {
        let method = self.methods.get(name)?.clone();
        method.started.fetch_add(1, Relaxed);
        Some(Call {
            method,
            started: Instant::now(),
            code: Code::Canceled,
        })
    }

    /// Returns the number of successful calls of a method.
    pub(super) fn succeeded(&self, name: &str) -> u64 {
        self.methods
            .get(name)
            .map_or(0, |method| method.handled[Code::Ok as usize].load(Relaxed))
    }

    /// Returns the number of calls of a method that are in flight.
    pub(super) fn open(&self, name: &str) -> u64 {
        self.methods.get(name).map_or(0, |method| {
            let handled = method.handled.iter().map(|count| count.load(Relaxed)).sum();
            method.started.load(Relaxed).saturating_sub(handled)
        })
    }

    /// Encodes the durations of the calls that read or change the replicated state.
    fn encode_requests(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Duration of requests of the etcd API, by type";
        let mut family = encoder.encode_descriptor("etcd_server_request_duration_seconds", help, None, MetricType::Histogram)?;
        for (name, method) in &self.methods {
            let Some(kind) = request_type(name) else { continue };
            for (success, view) in ["false", "true"].into_iter().zip(method.durations.iter().map(Histogram::view)) {
                if view.count > 0 {
                    view.encode(family.encode_family(&[("success", success), ("type", kind.as_str())])?)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let methods = self.methods.iter().map(|(name, method)| {
            let (service, name) = name.split_once('/').unwrap_or_default();
            (
                [("grpc_method", name), ("grpc_service", service), ("grpc_type", method.kind)],
                method,
            )
        });
        self.encode_requests(encoder)?;
        /// Name, help and value.
        type Counter = (&'static str, &'static str, fn(&Method) -> &AtomicU64);
        #[rustfmt::skip]
        let counters: [Counter; 3] = [
            ("grpc_server_started", "Started calls of the etcd API, including the JSON gateway", |method| &method.started),
            ("grpc_server_msg_received", "Request messages of the etcd API", |method| &method.received_messages),
            ("grpc_server_msg_sent", "Response messages of the etcd API", |method| &method.sent_messages),
        ];
        for (name, help, counter) in counters {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, method) in methods.clone() {
                ConstCounter::new(counter(method).load(Relaxed)).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Completed calls of the etcd API, including the JSON gateway";
        let mut family = encoder.encode_descriptor("grpc_server_handled", help, None, MetricType::Counter)?;
        for ([name, service, kind], method) in methods.clone() {
            let counts = (0..)
                .map_while(|code| Code::try_from(code).ok())
                .zip(method.handled.iter().map(|count| count.load(Relaxed)));
            // etcd's dashboard subtracts this metric from the started calls, which needs a series for each method.
            for (code, count) in counts.filter(|(code, count)| *count > 0 || *code == Code::Ok) {
                ConstCounter::new(count).encode(family.encode_family(&[("grpc_code", code.name().as_str()), name, service, kind])?)?;
            }
        }
        let help = "Duration of unary calls of the etcd API, except Lock and Campaign";
        let mut family = encoder.encode_descriptor("grpc_server_handling_seconds", help, None, MetricType::Histogram)?;
        for (labels, method) in methods {
            let view = method.durations[0].view().plus(&method.durations[1].view());
            if view.count > 0 {
                view.encode(family.encode_family(&labels)?)?;
            }
        }
        let total = |bytes: fn(&Method) -> &AtomicU64| self.methods.values().map(|method| bytes(method).load(Relaxed)).sum::<u64>();
        let received = total(|method| &method.received_bytes);
        for (name, help, bytes) in [
            (
                "etcd_network_client_grpc_received_bytes",
                "Bytes of request messages of the etcd API",
                received,
            ),
            (
                "etcd_network_client_grpc_sent_bytes",
                "Bytes of response messages of the etcd API",
                total(|method| &method.sent_bytes),
            ),
        ] {
            ConstCounter::new(bytes).encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}

/// Returns etcd's label `type` for a method, if etcd measures it.
fn request_type(name: &str) -> Option<String> {
    match name.strip_prefix("etcdserverpb.")?.split_once('/')? {
        ("KV", "Compact") => Some("Compaction".to_owned()),
        ("Auth", method) if !method.starts_with("Auth") => Some(format!("Auth{method}")),
        ("KV" | "Auth", method) | (_, method @ ("LeaseGrant" | "LeaseRevoke" | "Alarm")) => Some(method.to_owned()),
        _ => None,
    }
}

impl Method {
    fn received(&self, message: &Bytes) {
        self.received_messages.fetch_add(1, Relaxed);
        self.received_bytes.fetch_add(message.len() as u64, Relaxed);
    }
}

impl Call {
    /// Counts the bytes of a request message.
    pub(super) fn received(&self, message: &Bytes) {
        self.method.received(message);
    }

    /// Counts the bytes of a stream of request messages.
    pub(super) fn receiving(&self, messages: Stream<Bytes>) -> Stream<Bytes> {
        let method = self.method.clone();
        let count = move |message: &Result<Bytes, Status>| message.iter().for_each(|message| method.received(message));
        messages.inspect(count).boxed()
    }

    /// Completes the call with its response. A stream completes when it ends.
    pub(super) fn finish(mut self, response: Result<ResponseFrames, Status>) -> Result<ResponseFrames, Status> {
        match response {
            Ok(ResponseFrames::Many(frames)) => return Ok(ResponseFrames::Many(self.sending(frames))),
            Ok(ResponseFrames::One(ref frame)) => {
                self.sent(frame.len());
                self.code = Code::Ok;
            }
            Ok(ResponseFrames::Large(ref pieces)) => {
                self.sent(pieces.len);
                self.code = Code::Ok;
            }
            Err(ref status) => self.code = status.code,
        }
        response
    }

    fn sent(&self, bytes: usize) {
        self.method.sent_messages.fetch_add(1, Relaxed);
        self.method.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    fn sending(mut self, mut frames: Stream<Framed>) -> Stream<Framed> {
        let counted = stream::poll_fn(move |cx| {
            let item = std::task::ready!(frames.poll_next_unpin(cx));
            match &item {
                Some(Ok(frame)) => self.sent(frame.len()),
                Some(Err(status)) => self.code = status.code,
                None if self.code == Code::Canceled => self.code = Code::Ok,
                None => {}
            }
            std::task::Poll::Ready(item)
        });
        counted.boxed()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.method.handled[self.code as usize].fetch_add(1, Relaxed);
        if !self.method.is_timed {
            return;
        }
        let took = self.started.elapsed();
        self.method.durations[usize::from(self.code == Code::Ok)].observe(took);
        if self.method.slow_after.is_some_and(|limit| took > limit) {
            let (method, took) = (format!("/{}", self.method.name), format!("{took:?}"));
            // The message and the fields are those that queries for etcd's slow requests use.
            tracing::warn!(
                code = self.code.name(),
                "response type" = method,
                "time spent" = took,
                "request stats"
            );
        }
    }
}
