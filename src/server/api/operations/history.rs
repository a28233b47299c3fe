//! Reads for browsing: folder listings and change history.

use metcd_core::state::folders::{FolderPage, FolderQuery};
use metcd_core::state::history::{HistoryPage, HistoryQuery};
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

    /// Lists the retained changes in a key range, newest first.
    pub(crate) async fn history<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: HistoryQuery,
        prev_values: PrevValues,
        encode: impl FnOnce(HistoryPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let span = query.span.clone();
        let read = move |reader: &StateReader| reader.history_with(&query, prev_values);
        let memory = |page: &HistoryPage| {
            let events = page.changes.iter().flat_map(|past| past.change.events.iter());
            memory_of(events.flat_map(|event| event.prev.iter().chain([&event.kv])))
        };
        self.0.access.page(context, Request::Range(&span), read, memory, encode).await
    }
}
