//! Lists the locks below a prefix. The names come from the keys of all leases, so the cost does not depend on the other keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use metcd_client::v1::lock_of_entry;
use metcd_core::state::reader::{ReadError, StateReader};

use super::{Queue, read_queue};
use crate::api::operations::request::Request;
use crate::api::operations::scans::{Admit, Threads, memory_of};
use crate::api::operations::{Api, Context, FailedRequest, KeySpan};

/// A page ends early when its keys and values exceed this size.
const MAX_PAGE_BYTES: usize = 16 << 20;

/// A page of locks and elections that have a holder.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LockPage {
    /// The revision of the read.
    pub revision: u64,
    /// Sorted by name.
    pub queues: Vec<Queue>,
    /// Whether a page follows.
    pub more: bool,
}

impl Api {
    /// Lists up to `limit` locks whose names have a prefix and follow `after`, each with the values of up to `values` entries.
    pub(crate) async fn locks(
        &self,
        context: &Context<'_>,
        prefix: Bytes,
        after: Bytes,
        limit: usize,
        values: usize,
    ) -> Result<LockPage, FailedRequest> {
        let span = KeySpan::prefix(&prefix);
        let scan = move |reader: &StateReader, admit: Admit<'_>| {
            let pin = reader.pin(None)?;
            let mut names = names(reader, |name| name.starts_with(&prefix) && *name > *after)?.into_iter();
            let (mut queues, mut bytes) = (Vec::new(), 0);
            while queues.len() < limit
                && bytes < MAX_PAGE_BYTES
                && let Some(name) = names.next()
            {
                let queue = read_queue(reader, name, pin.revision, values)?.head();
                bytes += queue.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum::<usize>();
                queues.extend((!queue.entries.is_empty()).then_some(queue));
            }
            admit(memory_of(queues.iter().flat_map(|queue| &queue.entries)));
            Ok(LockPage {
                revision: pin.revision,
                queues,
                more: names.next().is_some(),
            })
        };
        self.0
            .access
            .page(context, Request::Range(&span), Threads::Scans, scan, |page| page)
            .await
    }
}

fn names(reader: &StateReader, is_wanted: impl Fn(&[u8]) -> bool) -> Result<BTreeSet<Bytes>, ReadError> {
    let mut names = BTreeSet::new();
    for lease in reader.leases() {
        let keys = reader.lease_keys(lease.id)?;
        // The version is unknown here. The caller skips names without entries.
        let locks = keys.iter().filter_map(|key| lock_of_entry(key, lease.id, u64::MAX));
        names.extend(locks.filter(|name| is_wanted(name)).map(Bytes::copy_from_slice));
    }
    Ok(names)
}
