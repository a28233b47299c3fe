//! Reads for browsing: folder listings and change history.

use super::Api;
use super::access::Cost;
use super::context::Context;
use super::error::FailedRequest;
use super::request::Request;
use crate::state::folders::{FolderPage, FolderQuery};
use crate::state::history::{HistoryPage, HistoryQuery};
use crate::state::reader::StateReader;
use crate::state::watch::PrevValues;

impl Api {
    /// Lists keys under a prefix up to their next delimiter. `encode` encodes the response on the reading thread.
    pub async fn folders<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: FolderQuery,
        encode: impl FnOnce(&FolderQuery, FolderPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        self.0.access.reach(context, query.range.revision).await?;
        let span = query.range.span.clone();
        let scan = move |reader: &StateReader| Ok(encode(&query, reader.folders(&query)?));
        self.0.access.scan(context, Request::Range(&span), Cost::Page, scan).await
    }

    /// Lists the retained changes in a key range, newest first.
    pub async fn history<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: HistoryQuery,
        encode: impl FnOnce(HistoryPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        self.history_with(context, query, PrevValues::Loaded, encode).await
    }

    /// Like [`history`](Self::history), and can omit the previous values.
    pub async fn history_with<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: HistoryQuery,
        prev_values: PrevValues,
        encode: impl FnOnce(HistoryPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let span = query.span.clone();
        let scan = move |reader: &StateReader| reader.history_with(&query, prev_values).map(encode);
        self.0.access.scan(context, Request::Range(&span), Cost::Page, scan).await
    }
}
