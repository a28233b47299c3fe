//! Reads for browsing: folder listings and change history.

use metcd_core::state::folders::{FolderPage, FolderQuery};
use metcd_core::state::history::{HistoryPage, HistoryQuery, PastChange};
use metcd_core::state::reader::StateReader;
use metcd_core::state::watch::PrevValues;

use super::Api;
use super::context::Context;
use super::error::FailedRequest;
use super::request::Request;
use super::scans::memory_of;

impl Api {
    /// Lists keys under a prefix up to their next delimiter. `encode` encodes the response on the reading thread.
    pub(crate) async fn folders<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: FolderQuery,
        encode: impl FnOnce(&FolderQuery, FolderPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        self.0.access.reach(context, query.range.revision).await?;
        let span = query.range.span.clone();
        let to_read = query.clone();
        let read = move |reader: &StateReader| reader.folders(&to_read);
        let memory = |page: &FolderPage| memory_of(&page.kvs) + page.folders.iter().map(|folder| folder.len() as u64).sum::<u64>();
        let encode = move |page| encode(&query, page);
        self.0.access.page(context, Request::Range(&span), read, memory, encode).await
    }

    /// Lists the retained changes in a key range, newest first. With `with_totals`, `encode` also gets the number of all events of each revision.
    pub(crate) async fn history<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: HistoryQuery,
        prev_values: PrevValues,
        with_totals: bool,
        encode: impl FnOnce(HistoryPage, Vec<Option<u64>>) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let span = query.span.clone();
        let read = move |reader: &StateReader| {
            let page = reader.history_with(&query, prev_values)?;
            let total = |past: &PastChange| {
                if with_totals {
                    reader.total_events(past.change.revision)
                } else {
                    Ok(None)
                }
            };
            let totals = page.changes.iter().map(total).collect::<Result<Vec<_>, _>>()?;
            Ok((page, totals))
        };
        let encode = move |(page, totals)| encode(page, totals);
        let memory = |(page, _): &(HistoryPage, Vec<Option<u64>>)| {
            let events = page.changes.iter().flat_map(|past| past.change.events.iter());
            memory_of(events.flat_map(|event| event.prev.iter().chain([&event.kv])))
        };
        self.0.access.page(context, Request::Range(&span), read, memory, encode).await
    }
}
