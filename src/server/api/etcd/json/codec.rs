//! Conversion between JSON and protobuf.

use bytes::{Buf as _, Bytes};
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde::de::DeserializeSeed as _;

use super::encoded::Encoded;
use super::once::Once;
use crate::api::etcd::message::FRAME_HEAD;
use crate::api::etcd::status::{Code, Status};
use crate::api::shortened;

/// Converts JSON to protobuf. Empty input is an empty message. Trailing data is ignored.
pub(in crate::api::etcd) fn read(descriptor: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let json = if json.trim_ascii().is_empty() { b"{}" } else { json };
    let invalid = |error: serde_json::Error| Status::new(Code::InvalidArgument, shortened(error.to_string()));
    let reader = || serde_json::Deserializer::from_slice(json);
    Once(descriptor).deserialize(&mut reader()).map_err(invalid)?;
    Ok(Encoded(descriptor).deserialize(&mut reader()).map_err(invalid)?.into())
}

/// Converts a framed message to JSON, omitting default values.
pub(in crate::api::etcd) fn write(descriptor: MessageDescriptor, mut frame: Bytes) -> Result<Bytes, Status> {
    frame.advance(FRAME_HEAD.min(frame.len()));
    let mut json = Vec::with_capacity(frame.len() * 3 / 2 + 64);
    let failed = |error: String| Status::internal(format!("cannot serialize the response: {error}"));
    let message = DynamicMessage::decode(descriptor, frame).map_err(|error| failed(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)
        .map_err(|error| failed(error.to_string()))?;
    Ok(json.into())
}
