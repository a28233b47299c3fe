//! Usage per prefix, and quotas.

use std::sync::atomic::Ordering;

use metcd_client::v1::usage as wire;
use metcd_core::resources::StoreWarning;
use metcd_core::state::command::{Body, KeySpan, SetQuota};
use metcd_core::state::outcome::Success;
use metcd_core::state::quota::QuotaReport;
use metcd_core::state::reader::StateReader;
use metcd_core::state::usage::{Amount, Usage, UsageQuery};
use tokio::time::{Instant, timeout_at};

use super::context::{Caller, Context, IdempotencyKey, Written};
use super::error::{FailedRequest, RequestError};
use super::kv::check_key_size;
use super::request::Request;
use super::{Api, TimeoutCause, Unavailable, blocking};

/// Maximum number of quotas, because each change rewrites all of them.
const MAX_QUOTAS: usize = 1000;

const TIMED_OUT: Unavailable = Unavailable::Timeout(TimeoutCause::Scan);

impl Api {
    /// Returns the usage of a prefix. Requires read permission on the entire prefix. The scan stops at the deadline.
    pub(crate) async fn usage(&self, context: &Context<'_>, query: UsageQuery) -> Result<Usage, FailedRequest> {
        check_key_size(&query.prefix)?;
        let span = KeySpan::prefix(&query.prefix);
        let client_deadline = context.queue_deadline();
        let default_timeout = self.0.config.limits.request_timeout;
        // The scan also stops if the client disconnects or the member shuts down.
        let (_running, stopped) = tokio::sync::watch::channel(());
        let scan = move |reader: &StateReader| {
            // The wait for a thread does not count toward the default timeout.
            let deadline = client_deadline.unwrap_or_else(|| Instant::now() + default_timeout);
            reader.usage(&query, &mut || Instant::now() < deadline && stopped.has_changed().is_ok())
        };
        let access = &self.0.access;
        tokio::select! {
            usage = access.scan(context, Request::Range(&span), scan) => usage?.ok_or_else(|| TIMED_OUT.into()),
            () = access.shutting_down() => Err(Unavailable::ShuttingDown.into()),
        }
    }

    /// Returns a warning if the store is nearly full, has failed a read, or has outgrown the disk. It names no keys.
    pub(crate) fn store_warning(&self) -> Option<StoreWarning> {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Status).ok()?;
        if node.reader().has_failed_read() {
            let reason = Unavailable::of_failed_read().to_string();
            return Some(StoreWarning::FailedRead { reason });
        }
        let nearly_full = node.shared().resources.nearly_full(node.reader().logical_bytes());
        if !self.is_disk_too_small() {
            return nearly_full.map(StoreWarning::NearlyFull);
        }
        Some(StoreWarning::SmallDisk { nearly_full })
    }

    /// Returns whether the next snapshot cannot fit on the disk.
    pub(crate) fn is_disk_too_small(&self) -> bool {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Status);
        node.is_ok_and(|node| node.shared().resources.is_disk_too_small.load(Ordering::Relaxed))
    }

    /// Returns the memory by which the store can grow at most, if this member limits it.
    pub(crate) fn free_memory_bytes(&self) -> Option<u64> {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Status).ok()?;
        node.shared().resources.memory.read().for_store
    }

    /// Returns the disk space above `limits.min_free_disk`.
    pub(crate) fn free_disk_bytes(&self) -> Option<u64> {
        let node = self.0.access.authorized_node(&Caller::Local, Request::Status).ok()?;
        *node.shared().resources.spare_disk_bytes.read()
    }

    /// Fails if the store has failed a read, and clients have a better member.
    pub(crate) fn check_store(&self) -> Result<(), FailedRequest> {
        Ok(self
            .0
            .access
            .authorized_node(&Caller::Local, Request::Status)?
            .shared()
            .check_store()?)
    }

    /// Returns a revision and the quotas of the prefixes that the caller can read.
    pub(crate) async fn quotas(&self, context: &Context<'_>) -> Result<(u64, Vec<QuotaReport>), FailedRequest> {
        let access = &self.0.access;
        let applied_index = access.read(context, Request::Identity).await?.applied_index();
        let quotas = &access.authorized_node(&context.caller, Request::Identity)?.shared().prefix_quotas;
        let counted = timeout_at(context.deadline, quotas.wait_for(|usage| usage.applied_index() >= applied_index));
        let usage = tokio::select! {
            usage = counted => usage.map_err(|_elapsed| TIMED_OUT)?,
            () = access.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
        };
        let (revision, mut reports) = blocking(move || Ok((usage.revision(), usage.report()))).await?;
        let is_readable = |prefix: &[u8]| access.confirm(&context.caller, Request::Range(&KeySpan::prefix(prefix))).is_ok();
        reports.retain(|report| is_readable(&report.quota.prefix));
        access.confirm(&context.caller, Request::Identity)?;
        Ok((revision, reports))
    }

    /// Sets a quota, or removes it if `max_bytes` is 0.
    pub(crate) async fn set_quota(&self, context: &Context<'_>, quota: SetQuota, idempotency: Option<IdempotencyKey>) -> Written<()> {
        check_key_size(&quota.prefix)?;
        let access = &self.0.access;
        let known = access.read(context, Request::Maintenance).await?.quotas();
        let is_new = !known
            .iter()
            .any(|known| (&known.prefix, known.per_child) == (&quota.prefix, quota.per_child));
        if is_new && quota.max_bytes > 0 && known.len() >= MAX_QUOTAS {
            let detail = format!("the cluster has its maximum of {MAX_QUOTAS} quotas: remove one, or replace several by a quota per child");
            return Err(RequestError::Invalid(detail).into());
        }
        let done = |success| if success == Success::Done { Ok(()) } else { Err(success) };
        self.write(context, Body::SetQuota(quota), idempotency, done).await
    }
}

/// Converts the result of a scan to its response.
pub fn usage_response(usage: Usage) -> wire::Usage {
    let amount = |amount: Amount| wire::Amount {
        keys: amount.keys,
        live_bytes: amount.live_bytes,
        history_bytes: amount.history_bytes,
    };
    let entries = usage.entries.into_iter().map(|entry| wire::UsageEntry {
        name: if entry.is_key {
            wire::Name::key(entry.name)
        } else {
            wire::Name::prefix(entry.name)
        },
        depth: entry.depth,
        amount: amount(entry.amount),
    });
    wire::Usage {
        revision: usage.revision,
        compacted_revision: usage.compacted_revision,
        total: amount(usage.total),
        entries: entries.collect(),
        omitted: usage.omitted,
    }
}

/// Converts the query of a client to that of a scan.
pub fn usage_query(query: wire::UsageQuery) -> UsageQuery {
    UsageQuery {
        prefix: query.prefix,
        delimiter: query.delimiter,
        depth: query.depth,
        limit: query.limit,
    }
}
