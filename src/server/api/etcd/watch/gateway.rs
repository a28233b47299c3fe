//! The line of a large revision in the JSON gateway, which its watches share.

use bytes::Bytes;
use metcd_storage::etcd_proto::etcdserverpb::WatchResponse;
use prost::Message as _;

use crate::api::Changes;
use crate::api::etcd::message::{FRAME_HEAD, Framed, frame};

/// The end of a line whose message has at least one field.
const END: &[u8] = b"}}\n";

/// Returns the chunks of the line for a message with all events of `changes`. `line_of` converts a framed message.
///
/// Some clients parse each HTTP chunk as a message. They have one watch per stream, so the shared line has the ID 0. Other IDs replace
/// its start.
pub(in crate::api::etcd) fn chunks(message: &Framed, changes: &Changes, line_of: impl Fn(Bytes) -> Bytes) -> Vec<Bytes> {
    let response = WatchResponse::decode(&message.head[FRAME_HEAD..]).unwrap_or_default();
    let start_of = |response: &WatchResponse| {
        let line = line_of(frame(response));
        line.slice(..line.len() - END.len())
    };
    let (start, line) = changes.encoded().gateway.get_or_init(|| {
        let first = WatchResponse {
            watch_id: 0,
            ..response.clone()
        };
        let whole = [&frame(&first)[..], &message.shared].concat();
        (start_of(&first).len(), line_of(whole.into()))
    });
    let line = changes.keep_for(line.clone());
    match response.watch_id {
        0 => vec![line],
        _ => vec![start_of(&response), line.slice(*start..)],
    }
}
