//! Reads for browsing: folder listings and change history.

use super::access::Request;
use super::context::Context;
use super::error::FailedRequest;
use super::{Api, blocking};
use crate::state::folders::{FolderPage, FolderQuery};
use crate::state::history::{HistoryPage, HistoryQuery};

impl Api {
    /// Lists keys under a prefix up to their next delimiter. `encode` encodes the response on the reading thread.
    pub async fn folders<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: FolderQuery,
        encode: impl FnOnce(&FolderQuery, FolderPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let access = &self.0.access;
        let reader = access.read(context, Request::Range(&query.range.span)).await?.clone();
        let span = query.range.span.clone();
        let response = blocking(move || {
            let page = reader.folders(&query)?;
            Ok(encode(&query, page))
        })
        .await;
        access.confirm(&context.caller, Request::Range(&span))?;
        response
    }

    /// Lists the retained changes in a key range, newest first.
    pub async fn history<T: Send + 'static>(
        &self,
        context: &Context<'_>,
        query: HistoryQuery,
        encode: impl FnOnce(HistoryPage) -> T + Send + 'static,
    ) -> Result<T, FailedRequest> {
        let access = &self.0.access;
        let reader = access.read(context, Request::Range(&query.span)).await?.clone();
        let span = query.span.clone();
        let response = blocking(move || Ok(encode(reader.history(&query)?))).await;
        access.confirm(&context.caller, Request::Range(&span))?;
        response
    }
}
