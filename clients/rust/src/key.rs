//! Keys from text. The methods of [`Client`] keep `&[u8]`, because a generic parameter would break callers that pass `text.as_ref()`.

use std::time::Duration;

use bytes::Bytes;

use super::watch::{Watch, WatchOptions};
use super::{Client, ClientError, Condition, Deleted, GetOptions, KeyValue, Lock, LockError, Observer, Put, PutOptions, Waited};

/// A key, or the name of a lock or election. Each method has the result and the errors of its counterpart in [`Client`].
#[derive(Debug, Clone, Copy)]
pub struct Key<'a> {
    client: &'a Client,
    key: &'a [u8],
}

impl Client {
    /// Selects a key by text or bytes, as in `client.key("app/color").put("red")`.
    #[must_use]
    pub fn key<'a>(&'a self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Key<'a> {
        Key {
            client: self,
            key: key.as_ref(),
        }
    }
}

impl Key<'_> {
    /// See [`Client::get`].
    pub async fn get(self) -> Result<Option<KeyValue>, ClientError> {
        self.client.get(self.key).await
    }

    /// See [`Client::get_with`].
    pub async fn get_with(self, options: &GetOptions) -> Result<Option<KeyValue>, ClientError> {
        self.client.get_with(self.key, options).await
    }

    /// See [`Client::put`].
    pub async fn put(self, value: impl Into<Bytes>) -> Result<Put, ClientError> {
        self.client.put(self.key, value).await
    }

    /// See [`Client::put_with`].
    pub async fn put_with(self, value: impl Into<Bytes>, options: &PutOptions) -> Result<Put, ClientError> {
        self.client.put_with(self.key, value, options).await
    }

    /// See [`Client::delete`].
    pub async fn delete(self, condition: Condition) -> Result<Option<Deleted>, ClientError> {
        self.client.delete(self.key, condition).await
    }

    /// See [`Client::wait`].
    pub async fn wait(self, seen: Option<u64>, wait: Duration) -> Result<Waited, ClientError> {
        self.client.wait(self.key, seen, wait).await
    }

    /// See [`Client::watch`].
    pub async fn watch(self) -> Result<Watch, ClientError> {
        self.client.watch(WatchOptions::key(self.key)).await
    }

    /// See [`Client::lock`].
    pub async fn lock(self, ttl: Duration) -> Result<Lock, LockError> {
        self.client.lock(self.key, ttl).await
    }

    /// See [`Client::try_lock`].
    pub async fn try_lock(self, ttl: Duration) -> Result<Option<Lock>, LockError> {
        self.client.try_lock(self.key, ttl).await
    }

    /// See [`Client::campaign`].
    pub async fn campaign(self, value: impl Into<Bytes>, ttl: Duration) -> Result<Lock, LockError> {
        self.client.campaign(self.key, value, ttl).await
    }

    /// See [`Client::observe`].
    pub async fn observe(self) -> Result<Observer, ClientError> {
        self.client.observe(self.key).await
    }
}
