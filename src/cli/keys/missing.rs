//! Hints for a key that does not exist: a similar or longer key, or the keys that `--prefix` would select.

use std::time::Duration;

use futures_util::future::{join, join_all};
use metcd_client::{Client, ClientError, ListOptions, Range};

use super::history::one_change;
use crate::cli::client::Session;
use crate::cli::client::args::wildcard_hint;

/// Time limit of each lookup.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The place where the command would look with `--prefix`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lookup {
    /// The keys at a revision, or the current keys.
    Keys(Option<u64>),
    History,
}

/// Returns the text that follows the name of a missing key, which is empty without a hint.
pub(super) async fn hint(session: &Session, key: &[u8], lookup: Lookup) -> String {
    if let Some(hint) = wildcard_hint(key) {
        return format!(" ({hint})");
    }
    let (near, mut prefix) = join(near_keys(session, key), prefix_hint(session, key, lookup)).await;
    let bare = |key: &[u8]| key.trim_ascii().strip_prefix(b"/").unwrap_or(key.trim_ascii()).to_vec();
    let similar = near.iter().find(|found| bare(found) == bare(key));
    // `--prefix` would find the same key, with its trailing whitespace.
    if similar.is_some_and(|found| found.starts_with(key)) {
        prefix = None;
    }
    // The prefix of such a key can select unrelated keys, so the hint only names it.
    let longer = near.iter().find(|found| found.starts_with(key) && prefix.is_none());
    let named = match (similar, longer) {
        (Some(found), _) => Some(format!("did you mean {}?", session.key_as_typed(found))),
        (None, Some(found)) => Some(format!("a longer key exists: {}", session.key_as_typed(found))),
        (None, None) => None,
    };
    named.into_iter().chain(prefix).map(|hint| format!(" ({hint})")).collect()
}

/// Names `--prefix` if keys exist below `key`. If that is unknown, a final slash decides.
pub(super) async fn prefix_hint(session: &Session, key: &[u8], lookup: Lookup) -> Option<String> {
    // Without a separator, the prefix `services/api` would also select `services/api-gateway/`.
    let prefix = match key.last() {
        Some(b'/' | b':' | b'.' | b'_' | b'-') => key.to_vec(),
        Some(_) | None => [key, b"/"].concat(),
    };
    let found = has_longer_keys(&hurried(session), &prefix, lookup).await;
    if !found.unwrap_or(key.ends_with(b"/")) {
        return None;
    }
    let separator = if key.starts_with(b"-") { '=' } else { ' ' };
    let typed = session.key_as_typed(&prefix);
    Some(format!("to select the keys below it, use --prefix{separator}{typed} instead"))
}

/// Like [`prefix_hint`], for a command that waits for the key. It can exist, or be created later.
pub(super) async fn watch_hint(session: &Session, key: &[u8]) -> Option<String> {
    let only = Range::Between {
        start: Some(key.to_vec()),
        end: Some([key, b"\0"].concat()),
    };
    if hurried(session).count(&only, None).await.ok()?.count > 0 {
        return None;
    }
    prefix_hint(session, key, Lookup::Keys(None)).await
}

fn hurried(session: &Session) -> Client {
    session.client.clone().with_serializable_reads(true).with_timeout(TIMEOUT)
}

fn first_keys(limit: u64, revision: Option<u64>) -> ListOptions {
    ListOptions {
        limit: Some(limit),
        keys_only: true,
        revision,
        ..ListOptions::default()
    }
}

async fn has_longer_keys(client: &Client, key: &[u8], lookup: Lookup) -> Result<bool, ClientError> {
    let range = Range::prefix(key);
    let revision = match lookup {
        Lookup::Keys(revision) => revision,
        Lookup::History => {
            let page = client.history(&range, &one_change()).await?;
            if page
                .changes
                .iter()
                .flat_map(|change| &change.events)
                .any(|event| event.kv.key != key)
            {
                return Ok(true);
            }
            // The last change of a key can be compacted.
            None
        }
    };
    let page = client.list(&range, &first_keys(2, revision)).await?;
    Ok(page.kvs.iter().any(|kv| kv.key != key))
}

/// Returns the first other keys that start with `key`, also without its surrounding whitespace, and with or without a leading slash.
async fn near_keys(session: &Session, key: &[u8]) -> Vec<Vec<u8>> {
    let trimmed = key.trim_ascii();
    let slashed = match trimmed.strip_prefix(b"/") {
        Some(rest) => rest.to_vec(),
        None => [b"/", trimmed].concat(),
    };
    let (client, options) = (&hurried(session), &first_keys(1, None));
    // An exact match sorts first among the keys with its prefix.
    let beginnings = [key.to_vec(), trimmed.to_vec(), slashed];
    let looks = beginnings.map(|beginning| async move { client.list(&Range::Prefix(beginning), options).await });
    let found = join_all(looks).await.into_iter().flatten().flat_map(|page| page.kvs);
    found.map(|kv| kv.key).filter(|found| found != key).collect()
}
