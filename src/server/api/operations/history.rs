//! Reads for browsing: folder listings and change history.

use metcd_core::resources::Shortage;
use metcd_core::state::folders::{FolderPage, FolderQuery};
use metcd_core::state::history::{HistoryPage, HistoryQuery, PastChange};
use metcd_core::state::reader::StateReader;

use super::Api;
use super::context::Context;
use super::error::FailedRequest;
use super::request::Request;
use super::scans::{Admit, Threads, memory_of};
use super::txn::max_response_bytes;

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
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let page = reader.folders(&to_read)?;
            admit(memory_of(&page.kvs) + page.folders.iter().map(|folder| folder.len() as u64).sum::<u64>());
            Ok(page)
        };
        let encode = move |page| encode(&query, page);
        self.0
            .access
            .page(context, Request::Range(&span), Threads::Scans, read, encode)
            .await
    }

    /// Lists the retained changes in a key range, newest first. With `with_totals`, `encode` also gets the number of all events of each revision.
    /// Overwrites the limit of the values in `query`.
    pub(crate) async fn history<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        mut query: HistoryQuery,
        with_totals: bool,
        encode: impl FnOnce(HistoryPage, Vec<Option<u64>>) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let span = query.span.clone();
        // The values that one transaction can write, and as many previous ones.
        query.max_value_bytes = 2 * max_response_bytes(&self.0.config.limits);
        let read = move |reader: &StateReader, admit: Admit<'_>| {
            let page = reader.history_if(&query, admit)?;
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
        let page = self
            .0
            .access
            .page(context, Request::Range(&span), Threads::Scans, read, encode)
            .await;
        page.map_err(|failed| failed.naming_shortage(Shortage::History))
    }
}
