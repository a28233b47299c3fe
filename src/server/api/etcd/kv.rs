//! The `KV` service.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_storage::etcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, TxnRequest, TxnResponse,
};
use prost::Message;

use super::call::RpcCall;
use super::header::{pair, signed};
use super::message::{LargeRange, ResponseFrames, Stream, decode, encoded_len, frame, response_of};
use super::status::Status;
use super::write::{delete, put};
use super::{Handlers, error, lists, maintenance, range, txn};
use crate::api::{Listed, RangePage, RangeQuery, RangeStream};

/// The limit of the encoded key-values of a message. It leaves room for the other fields.
const MAX_ENCODED_BYTES: u64 = u32::MAX as u64 - 1024;

/// The result of a unary range call.
enum Range {
    Whole(RangeResponse),
    Large(Box<LargeRange>),
}

impl Handlers {
    pub(super) async fn range(&self, call: &RpcCall, request: RangeRequest) -> Result<ResponseFrames, Status> {
        maintenance::note_health_check(&request);
        Ok(match self.read_range(call, request).await? {
            Range::Whole(response) => ResponseFrames::One(frame(&response)),
            Range::Large(large) => ResponseFrames::Large(large),
        })
    }

    async fn read_range(&self, call: &RpcCall, request: RangeRequest) -> Result<Range, Status> {
        let context = call.read(request.serializable);
        let mut query = range::query(request)?;
        if self.config.as_etcd.is_some() {
            query.max_bytes = metcd_setup::config::ETCD_RESPONSE_BYTES as usize;
        }
        let max_bytes = query.max_bytes;
        let is_current = query.revision.is_none();
        // A watch that starts after the header's revision must not miss changes made after the read.
        let header = |revision| self.header(if is_current { revision } else { self.api.revision() });
        let listed = self.api.list(&context, query, encoded_len, answer_range).await;
        Ok(match listed.map_err(error::refused)? {
            Listed::Whole((revision, response)) => Range::Whole(RangeResponse {
                header: header(revision),
                ..response?
            }),
            // `max_bytes` counts neither the encoding nor a range without values, and the length of a message has 32 bits.
            Listed::Large(page) if page.summary.is_cut || page.summary.encoded_len > MAX_ENCODED_BYTES => return Err(too_large(max_bytes)),
            Listed::Large(page) => Range::Large(Box::new(LargeRange::new(header(page.summary.revision), *page))),
        })
    }

    /// Streams a range in chunks, all at one revision. The last chunk carries the header, `count` and `more`.
    pub(super) async fn range_stream(&self, call: &RpcCall, request: RangeRequest) -> Result<Stream<RangeStreamResponse>, Status> {
        range::check(&request)?;
        if range::is_sorted(&request) {
            let chunks = match self.read_range(call, request).await? {
                Range::Whole(response) => stream::iter([Ok(response)]).boxed(),
                Range::Large(large) => {
                    let LargeRange { head, page, tail, .. } = *large;
                    let last = RangeResponse {
                        header: head.header,
                        ..tail
                    };
                    let chunks = page.into_chunks(move |chunk| response_of(chunk, &last));
                    chunks.map_err(error::refused).boxed()
                }
            };
            let message = |chunk| RangeStreamResponse {
                range_response: Some(chunk),
            };
            return Ok(chunks.map_ok(message).boxed());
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

    pub(super) async fn txn(&self, call: &RpcCall, message: Bytes) -> Result<ResponseFrames, Status> {
        let mut context = call.context();
        let turn = self.api.txn_turn(&mut context, lists::count_objects(&message)).await;
        let mut turn = turn.map_err(error::rejected_change)?;
        let request: TxnRequest = decode(message)?;
        // etcd reports an invalid request before an excessive size.
        let size = check_size(&request, self.config.etcd.max_request_bytes);
        context.consistency = call.read(txn::is_serializable(&request)).consistency;
        let txn = txn::txn(request, self.config.limits.max_txn_ops)?;
        size?;
        turn.begin(&self.api, &txn).map_err(error::rejected_change)?;
        let applied = self.api.txn(&context, txn, None).await;
        turn.end(applied.as_ref().err().map(|failed| &failed.rejection));
        let applied = applied.map_err(error::rejected_change)?;
        Ok(ResponseFrames::One(frame(&TxnResponse {
            header: self.header(applied.revision),
            ..txn::answer(applied.result, applied.revision)
        })))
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

fn too_large(max_bytes: usize) -> Status {
    let max = max_bytes >> 20;
    error::exhausted(&format!(
        "the range holds more than the {max} MiB that one answer may: ask for it in pages, with a limit"
    ))
}

/// Returns the page's revision and the response without its header. Runs on the thread that read the page.
fn answer_range(query: &RangeQuery, page: RangePage) -> (u64, Result<RangeResponse, Status>) {
    if page.is_cut {
        return (page.revision, Err(too_large(query.max_bytes)));
    }
    let response = RangeResponse {
        header: None,
        kvs: page.kvs.into_iter().map(pair).collect(),
        more: page.more,
        count: signed(page.count),
    };
    (page.revision, Ok(response))
}
