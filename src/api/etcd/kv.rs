//! The `KV` service.

use futures_util::{StreamExt as _, stream};
use prost::Message;

use super::call::RpcCall;
use super::header::{pair, signed};
use super::message::{Pieces, ResponseFrames, Stream, frame};
use super::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, TxnRequest, TxnResponse,
};
use super::status::Status;
use super::write::{delete, put};
use super::{Handlers, error, maintenance, range, txn};
use crate::api::{RangePage, RangeQuery, RangeStream};

/// Maximum size of a streamed message that contains more than one key. It is below the default receive limit of clients.
const CHUNK_BYTES: usize = 1 << 20;
/// A range response above this size is encoded in pieces, which are still in the CPU's cache when they are sent.
const PIECE_BYTES: usize = 128 << 10;

impl Handlers {
    pub(super) async fn range(&self, call: &RpcCall, request: RangeRequest) -> Result<RangeResponse, Status> {
        maintenance::note_health_check(&request);
        let serializable = request.serializable;
        let mut query = range::query(request)?;
        if self.config.as_etcd.is_some() {
            query.max_bytes = crate::config::ETCD_RESPONSE_BYTES as usize;
        }
        let is_current = query.revision.is_none();
        let context = call.read(serializable);
        let response = self.api.range(&context, query, answer_range).await;
        let (revision, response) = response.map_err(error::refused)?;
        // A watch that starts after the header's revision must not miss changes made after the read.
        let revision = if is_current { revision } else { self.api.revision() };
        Ok(RangeResponse {
            header: self.header(revision),
            ..response?
        })
    }

    /// Streams a range in chunks, all at one revision. The last chunk carries the header, `count` and `more`.
    pub(super) async fn range_stream(&self, call: &RpcCall, request: RangeRequest) -> Result<Stream<RangeStreamResponse>, Status> {
        range::check(&request)?;
        if range::is_sorted(&request) {
            let chunks = split_range(self.range(call, request).await?, CHUNK_BYTES);
            let message = |chunk| RangeStreamResponse {
                range_response: Some(chunk),
            };
            return Ok(stream::iter(chunks).map(message).map(Ok).boxed());
        }
        if !range::is_plain(&request) {
            return Err(Status::unimplemented(
                "etcdserver: a range is streamed in the order of its keys, whole",
            ));
        }
        let (serializable, limit) = (request.serializable, u64::try_from(request.limit).ok().filter(|&limit| limit > 0));
        let query = range::query(request)?;
        let is_current = query.revision.is_none();
        let pages = self.api.stream_range(&call.read(serializable), query, limit).await;
        let pages = Pages {
            handlers: self.clone(),
            pages: pages.map_err(error::refused)?,
            is_current,
            count: None,
        };
        let messages = stream::unfold(pages, |mut pages| async {
            let message = pages.next().await?;
            Some((message, pages))
        });
        Ok(messages.boxed())
    }

    pub(super) async fn txn(&self, call: &RpcCall, request: TxnRequest) -> Result<TxnResponse, Status> {
        // etcd reports an invalid request before an excessive size.
        let size = check_size(&request, self.config.etcd.max_request_bytes);
        let serializable = txn::is_serializable(&request);
        let txn = txn::txn(request, self.config.limits.max_txn_ops)?;
        size?;
        let applied = self.api.txn(&call.read(serializable), txn, None).await;
        let applied = applied.map_err(error::rejected_change)?;
        Ok(TxnResponse {
            header: self.header(applied.revision),
            ..txn::answer(applied.result, applied.revision)
        })
    }

    pub(super) async fn put(&self, call: &RpcCall, request: PutRequest) -> Result<PutResponse, Status> {
        let size = check_size(&request, self.config.etcd.max_request_bytes);
        let put = put(request)?;
        size?;
        let applied = self.api.put(&call.context(), put, None).await.map_err(error::rejected_change)?;
        Ok(PutResponse {
            header: self.header(applied.revision),
            prev_kv: applied.result.prev.map(pair),
        })
    }

    pub(super) async fn delete_range(&self, call: &RpcCall, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let applied = self.api.delete_range(&call.context(), delete(request)?, None).await;
        let applied = applied.map_err(error::rejected_change)?;
        Ok(DeleteRangeResponse {
            header: self.header(applied.revision),
            deleted: signed(applied.result.deleted),
            prev_kvs: applied.result.prev.into_iter().map(pair).collect(),
        })
    }

    /// Compacts the history. With `physical`, also waits until the space is freed.
    pub(super) async fn compact(&self, call: &RpcCall, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        let revision = u64::try_from(request.revision).unwrap_or(0);
        let applied = self.api.compact(&call.context(), revision, None).await;
        let applied = applied.map_err(error::rejected_change)?;
        if request.physical {
            let collected = self.api.wait_collected(&call.context(), applied.result).await;
            collected.map_err(error::refused)?;
        }
        Ok(CompactionResponse {
            header: self.header(applied.revision),
        })
    }
}

/// Enforces `etcd.max_request_bytes`.
fn check_size(request: &impl Message, max_bytes: u64) -> Result<(), Status> {
    if request.encoded_len() as u64 > max_bytes {
        return Err(error::invalid("request is too large"));
    }
    Ok(())
}

/// State of a streamed range.
struct Pages {
    handlers: Handlers,
    pages: RangeStream,
    is_current: bool,
    /// Number of keys in the whole range, taken from the first page.
    count: Option<u64>,
}

impl Pages {
    async fn next(&mut self) -> Option<Result<RangeStreamResponse, Status>> {
        if self.pages.is_over() {
            return None;
        }
        let page = match self.pages.next().await {
            Ok(page) => page,
            Err(rejected) => return Some(Err(error::refused(rejected))),
        };
        let count = *self.count.get_or_insert(page.count);
        let revision = if self.is_current {
            page.revision
        } else {
            self.handlers.api.revision()
        };
        let mut message = RangeResponse {
            kvs: page.kvs.into_iter().map(pair).collect(),
            ..RangeResponse::default()
        };
        if self.pages.is_over() {
            message.header = self.handlers.header(revision);
            message.more = page.more;
            message.count = signed(count);
        }
        Some(Ok(RangeStreamResponse {
            range_response: Some(message),
        }))
    }
}

/// Frames the response of a unary range call.
pub(super) fn frame_range(mut response: RangeResponse) -> ResponseFrames {
    if response.kvs.len() < 2 || response.encoded_len() <= PIECE_BYTES {
        return ResponseFrames::One(frame(&response));
    }
    // The header stays the first field, as in a message that is encoded at once.
    let header = response.header.take();
    let mut parts = split_range(response, PIECE_BYTES);
    parts[0].header = header;
    ResponseFrames::Large(Pieces::of(parts))
}

/// Splits a response into at least one chunk. Only a single key exceeds `max_bytes`. The last chunk has the other fields.
fn split_range(mut whole: RangeResponse, max_bytes: usize) -> Vec<RangeResponse> {
    let mut chunks = Vec::new();
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    for pair in std::mem::take(&mut whole.kvs) {
        let more = pair.encoded_len();
        if bytes + more > max_bytes && !kvs.is_empty() {
            chunks.push(RangeResponse {
                kvs: std::mem::take(&mut kvs),
                ..RangeResponse::default()
            });
            bytes = 0;
        }
        kvs.push(pair);
        bytes += more;
    }
    chunks.push(RangeResponse { kvs, ..whole });
    chunks
}

/// Returns the page's revision and the response without its header. Runs on the thread that read the page.
fn answer_range(query: &RangeQuery, page: RangePage) -> (u64, Result<RangeResponse, Status>) {
    if page.is_cut {
        let max = query.max_bytes >> 20;
        let detail = format!("the range holds more than the {max} MiB that one answer may: ask for it in pages, with a limit");
        return (page.revision, Err(error::exhausted(&detail)));
    }
    let response = RangeResponse {
        header: None,
        kvs: page.kvs.into_iter().map(pair).collect(),
        more: page.more,
        count: signed(page.count),
    };
    (page.revision, Ok(response))
}
