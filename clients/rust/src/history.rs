//! Change history, newest first.

use super::encode::Target;
use super::{Client, ClientError, Range};
use crate::v1::Changes;

/// Options of a history request.
#[derive(Debug, Clone, Copy, Default)]
pub struct HistoryOptions {
    /// Maximum number of revisions per page. The server's default is 100.
    pub limit: Option<u64>,
    /// Returns only older revisions. Use `next` of the previous page.
    pub before: Option<u64>,
    /// Omits values.
    pub keys_only: bool,
    /// Includes previous values.
    pub prev: bool,
}

impl Client {
    /// Returns a page of the retained changes of a key.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn key_history(&self, key: &[u8], options: &HistoryOptions) -> Result<Changes, ClientError> {
        let mut target = Target::new("/v1/changes");
        target.set("key", key);
        self.changes(target, options).await
    }

    /// Returns a page of the retained changes of a key range.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn history(&self, range: &Range, options: &HistoryOptions) -> Result<Changes, ClientError> {
        let mut target = Target::new("/v1/changes");
        range.set(&mut target);
        self.changes(target, options).await
    }

    /// Returns the number of all events of the last revision up to `revision` that has changed the range, unless it is compacted.
    #[doc(hidden)]
    pub async fn total_events(&self, range: &Range, revision: u64) -> Result<Option<u64>, ClientError> {
        let mut target = Target::new("/v1/changes");
        range.set(&mut target);
        target.set_number("limit", Some(1));
        target.set_number("before", Some(revision.saturating_add(1)));
        target.set("values", "false");
        target.set_flag("totals", true);
        let page: serde_json::Value = self.fetch(&self.reading(target)).await?;
        Ok(page["changes"][0]["total_events"].as_u64())
    }

    async fn changes(&self, mut target: Target, options: &HistoryOptions) -> Result<Changes, ClientError> {
        target.set_number("limit", options.limit);
        target.set_number("before", options.before);
        target.set_flag("prev", options.prev);
        if options.keys_only {
            target.set("values", "false");
        }
        self.fetch(&self.reading(target)).await
    }
}
