//! Change history, newest first.

use serde::{Deserialize, Serialize};

use super::encode::Target;
use super::watch::Event;
use super::{Client, ClientError, Range};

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

/// A page of history.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Changes {
    /// Changes, newest first. Can be empty even if more pages follow.
    pub changes: Vec<PastChange>,
    /// Value for [`HistoryOptions::before`], or `None` on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// The changes of one revision.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct PastChange {
    /// The revision.
    pub revision: u64,
    /// Time on the leader's clock (RFC 3339). `None` for revisions written before feature level 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Name of the user at the time of the change, if authentication was enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// One event per changed key.
    pub events: Vec<Event>,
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

    async fn changes(&self, mut target: Target, options: &HistoryOptions) -> Result<Changes, ClientError> {
        target.set_number("limit", options.limit);
        target.set_number("before", options.before);
        target.set_flag("prev", options.prev);
        if options.keys_only {
            target.set("values", "false");
        }
        self.answer(&self.reading(target)).await?.json()
    }
}
