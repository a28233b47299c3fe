//! Encodes a large range response as JSON, one chunk at a time.

use std::io;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost_reflect::MessageDescriptor;

use super::codec;
use crate::api::etcd::error;
use crate::api::etcd::header::signed;
use crate::api::etcd::message::{LargeRange, frame};
use crate::api::etcd::status::Status;
use crate::api::{Chunk, KeyValue};

/// Returns the same document as [`codec::write`]. A failed read aborts the body.
pub(super) fn body(range: LargeRange, descriptor: &MessageDescriptor) -> Result<Body, Status> {
    // Both are objects with at least one field: the header and the count.
    let head = codec::write(descriptor.clone(), frame(&range.head))?;
    let tail = codec::write(descriptor.clone(), frame(&range.tail))?;
    let head = [head.strip_suffix(b"}").unwrap_or_default(), &b",\"kvs\":["[..]].concat();
    let tail = [&b"],"[..], tail.strip_prefix(b"{").unwrap_or_default()].concat();
    let chunks = range.page.into_chunks(move |chunk| encode(&chunk, &tail));
    let chunks = chunks.map_err(|failed| io::Error::other(error::refused(failed).message));
    Ok(Body::from_stream(stream::iter([Ok(Bytes::from(head))]).chain(chunks)))
}

fn encode(chunk: &Chunk, tail: &[u8]) -> Bytes {
    let bytes: usize = chunk.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) / 3 * 4 + 128).sum();
    let mut out = String::with_capacity(bytes + tail.len());
    for kv in &chunk.kvs {
        write_kv(&mut out, kv);
        out.push(',');
    }
    let mut out = out.into_bytes();
    if chunk.is_last {
        out.pop();
        out.extend_from_slice(tail);
    }
    out.into()
}

fn write_kv(out: &mut String, kv: &KeyValue) {
    out.push_str("{\"key\":\"");
    STANDARD.encode_string(&kv.key, out);
    write_number(out, "create_revision", kv.create_revision);
    write_number(out, "mod_revision", kv.mod_revision);
    write_number(out, "version", kv.version);
    if !kv.value.is_empty() {
        out.push_str("\",\"value\":\"");
        STANDARD.encode_string(&kv.value, out);
    }
    write_number(out, "lease", kv.lease);
    out.push_str("\"}");
}

/// Closes the string of the previous field, and leaves its own string open.
fn write_number(out: &mut String, name: &str, number: u64) {
    if number != 0 {
        out.extend(["\",\"", name, "\":\"", itoa::Buffer::new().format(signed(number))]);
    }
}
