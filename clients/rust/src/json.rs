//! Conversion of JSON bodies, with errors as [`ClientError`].

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ClientError;

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ClientError> {
    serde_json::from_slice(body).map_err(|error| ClientError::Protocol(error.to_string()))
}

pub(super) fn to_bytes(value: &impl Serialize) -> Result<Bytes, ClientError> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(|error| ClientError::Invalid(error.to_string()))
}
