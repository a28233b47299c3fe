//! Usage per prefix, load and quotas.

use std::time::Duration;

use bytes::Bytes;
use http::Method;

use super::encode::{Target, millis};
use super::request::ClientRequest;
use super::{Client, ClientError, json};
use crate::v1::usage::{NewQuota, Quotas, Top, Usage, UsageQuery};

fn grouped(path: &str, query: &UsageQuery) -> Target {
    let mut target = Target::new(path);
    target.set("prefix", &query.prefix);
    target.set("delimiter", &query.delimiter);
    target.set_number("depth", Some(query.depth as u64));
    target.set_number("limit", Some(query.limit as u64));
    target
}

fn quota(prefix: &[u8], per_child: bool) -> Target {
    let mut target = Target::new("/v1/quotas");
    match prefix {
        [] => target.set_flag("all", true),
        _ => target.set("prefix", prefix),
    }
    target.set_flag("per_child", per_child);
    target
}

impl Client {
    /// Returns the keys, live bytes and history bytes per prefix.
    #[doc(hidden)]
    pub async fn usage(&self, query: &UsageQuery) -> Result<Usage, ClientError> {
        self.fetch(&self.reading(grouped("/v1/usage", query)).slow()).await
    }

    /// Returns the load of the responding member during the next `interval`.
    #[doc(hidden)]
    pub async fn top(&self, query: &UsageQuery, interval: Duration) -> Result<Top, ClientError> {
        // A retry needs the entire interval.
        let mut target = grouped("/v1/top", query);
        target.set("wait", millis(interval));
        let client = self.clone().with_timeout(self.timeout.saturating_add(interval));
        client.fetch(&ClientRequest::read(target).untimed().slow()).await
    }

    /// Lists the quotas with their usage.
    #[doc(hidden)]
    pub async fn quotas(&self) -> Result<Quotas, ClientError> {
        self.fetch(&self.reading(Target::new("/v1/quotas"))).await
    }

    /// Creates or changes a quota.
    #[doc(hidden)]
    pub async fn set_quota(&self, prefix: &[u8], per_child: bool, max_bytes: u64) -> Result<(), ClientError> {
        let body = json::to_bytes(&NewQuota { max_bytes })?;
        self.send(&ClientRequest::keyed(Method::PUT, quota(prefix, per_child), body))
            .await
            .map(drop)
    }

    /// Removes a quota. Fails with `not_found` if it does not exist.
    #[doc(hidden)]
    pub async fn remove_quota(&self, prefix: &[u8], per_child: bool) -> Result<(), ClientError> {
        let call = ClientRequest::keyed(Method::DELETE, quota(prefix, per_child), Bytes::new());
        self.send(&call).await.map(drop)
    }
}
