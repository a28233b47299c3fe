//! Put, delete and get of a single key.

use metcd_core::state::command::{Body, Delete, Put};
use metcd_core::state::outcome::{DeleteResult, KeyValue, PutResult, Success};
use metcd_core::state::reader::StateReader;
use metcd_setup::config::LimitsConfig;
use metcd_storage::store::StoreBackend;

use super::Api;
use super::context::{Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::request::Request;
use super::scans::memory_of;

pub const MAX_KEY_BYTES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GetResult {
    /// The revision of the read.
    pub revision: u64,
    /// `None` if the key does not exist.
    pub kv: Option<KeyValue>,
}

/// Checks that a key is neither empty nor too long.
pub(crate) fn check_key(key: &[u8]) -> Result<(), RequestError> {
    if key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    check_key_size(key)
}

/// Checks a key against [`MAX_KEY_BYTES`].
pub(crate) fn check_key_size(key: &[u8]) -> Result<(), RequestError> {
    if key.len() > MAX_KEY_BYTES {
        return Err(RequestError::KeyTooLarge { bytes: key.len() });
    }
    Ok(())
}

impl Api {
    pub(crate) async fn put(&self, context: &Context<'_>, put: Put, idempotency: Option<IdempotencyKey>) -> Written<PutResult> {
        check_put(&put, &self.0.config.limits)?;
        let applied = self.write(context, Body::Put(put), idempotency, Success::into_put).await?;
        self.0.access.scans.count(memory_of(&applied.result.prev));
        Ok(applied)
    }

    pub(crate) async fn delete(&self, context: &Context<'_>, delete: Delete, idempotency: Option<IdempotencyKey>) -> Written<DeleteResult> {
        check_key(&delete.key)?;
        let applied = self.write(context, Body::Delete(delete), idempotency, Success::into_delete).await?;
        self.0.access.scans.count(memory_of(&applied.result.prev));
        Ok(applied)
    }

    /// Reads a key at the given revision, or at the current revision.
    pub(crate) async fn get(&self, context: &Context<'_>, key: &[u8], revision: Option<u64>) -> Result<GetResult, FailedRequest> {
        self.0.access.reach(context, revision).await?;
        let find = |reader: &StateReader| reader.get(key, revision);
        let (revision, kv) = self.0.access.find(context, Request::Key(key), find).await??;
        Ok(GetResult { revision, kv })
    }

    /// Like [`get`](Self::get), and counts the value against the memory of responses. `is_raw` means that it is sent without encoding.
    pub(crate) async fn get_to_send(
        &self,
        context: &Context<'_>,
        key: &[u8],
        revision: Option<u64>,
        is_raw: bool,
    ) -> Result<GetResult, FailedRequest> {
        self.0.access.reach(context, revision).await?;
        let shares_values = is_raw && self.0.config.store.backend == StoreBackend::Memory;
        let memory = |(_, kv): &(u64, Option<KeyValue>)| match kv {
            // Only a decompressed value has a buffer of its own.
            Some(kv) if shares_values && !kv.value.is_unique() => 0,
            kv => memory_of(kv),
        };
        let read = |reader: &StateReader| reader.get(key, revision);
        let (revision, kv) = self.read_few_keys(context, Request::Key(key), read, memory).await?;
        Ok(GetResult { revision, kv })
    }
}

/// Validates a put, standalone or in a transaction.
pub(super) fn check_put(put: &Put, limits: &LimitsConfig) -> Result<(), RequestError> {
    check_key(&put.key)?;
    let max = limits.max_value_bytes;
    if put.value.len() as u64 > max {
        return Err(RequestError::ValueTooLarge { max });
    }
    if put.keep_value && !put.value.is_empty() {
        return Err(RequestError::invalid("a put that keeps the current value must not specify a value"));
    }
    if put.keep_lease && (put.lease != 0 || put.ttl_ms != 0) {
        return Err(RequestError::invalid(
            "a put that keeps the current lease must not specify a lease or TTL",
        ));
    }
    Ok(())
}
