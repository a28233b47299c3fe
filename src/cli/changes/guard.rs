//! Applies writes in one revision, unless another client has changed the compared keys.
//!
//! A comparison of a range finds each put, but no deletion, because a missing key has no revision. A complete guard of a prefix
//! therefore also compares each key. If that exceeds a limit of the member, the caller gets a weaker guard, and must check the result.

use metcd_client::v1::set_bytes;
use metcd_client::{ClientError, KeyValue, Outcome};
use metcd_core::state::command::KeySpan;
use metcd_server::api::MAX_KEY_BYTES;
use serde_json::{Value, json};

use super::batch::{Write, has_revision, is_too_large};
use super::show::Effect;
use super::space::Shortfall;
use crate::cli::CliError;
use crate::cli::client::Session;

/// The highest value of `limits.max_txn_ops`, except with etcd's flags.
const MAX_COMPARISONS: usize = 10_000;

pub(in crate::cli) enum Attempt {
    Applied {
        revision: u64,
    },
    Conflict,
    /// The transaction exceeds a limit, and is not applied.
    TooLarge(ClientError),
}

/// Sends one transaction. Its idempotency key makes a retry return the first result.
pub(in crate::cli) async fn apply(session: &Session, guard: Vec<Value>, writes: &[Write<Effect>]) -> Result<Attempt, CliError> {
    let operations = Vec::from_iter(writes.iter().filter_map(Write::operation));
    let error = match session.client.txn(&json!({"compare": guard, "then": operations})).await {
        Ok(response) => match (response["succeeded"].as_bool(), response["revision"].as_u64()) {
            (Some(true), Some(revision)) => return Ok(Attempt::Applied { revision }),
            (Some(false), _) => return Ok(Attempt::Conflict),
            _ => ClientError::Protocol("a transaction has no result".to_owned()),
        },
        Err(error) => error,
    };
    if error.outcome() == Outcome::NotApplied && (is_too_large(&error) || error.code() == Some("invalid_request")) {
        return Ok(Attempt::TooLarge(error));
    }
    Err(Shortfall::of_error(session, &error).map_or_else(|| error.into(), CliError::from))
}

/// The state of a prefix at the revision of a comparison.
#[derive(Default)]
pub(in crate::cli) struct PrefixGuard {
    /// These keys are never written, so their owners can change them without a conflict.
    leased: Vec<Vec<u8>>,
    /// The other keys with their revisions, up to [`MAX_COMPARISONS`].
    permanent: Vec<(Vec<u8>, u64)>,
}

impl PrefixGuard {
    /// Records the next key of the prefix.
    pub(in crate::cli) fn add(&mut self, kv: &KeyValue) {
        if kv.lease.is_some() {
            self.leased.push(kv.key.clone());
        } else if self.permanent.len() < MAX_COMPARISONS {
            self.permanent.push((kv.key.clone(), kv.mod_revision));
        }
    }

    /// Applies the writes with the strongest guard that the member accepts. Also returns whether that guard was complete.
    pub(in crate::cli) async fn apply(
        &self,
        session: &Session,
        prefix: &[u8],
        revision: u64,
        writes: &[Write<Effect>],
    ) -> Result<(Attempt, bool), CliError> {
        let no_put = self.no_put_after(prefix, revision);
        let no_deletion = self.permanent.iter().map(|(key, revision)| has_revision(key, *revision));
        let complete = (self.permanent.len() < MAX_COMPARISONS).then(|| (no_put.iter().cloned().chain(no_deletion).collect(), true));
        for (guard, is_complete) in complete.into_iter().chain([(no_put, false)]) {
            match apply(session, guard, writes).await? {
                Attempt::TooLarge(_) => {}
                attempt @ (Attempt::Applied { .. } | Attempt::Conflict) => return Ok((attempt, is_complete)),
            }
        }
        // A member compares at most 100,000 keys of ranges.
        Ok((
            apply(session, writes.iter().filter_map(Write::comparison).collect(), writes).await?,
            false,
        ))
    }

    /// Returns a comparison for each range between the keys with a lease.
    fn no_put_after(&self, prefix: &[u8], revision: u64) -> Vec<Value> {
        let starts = [Some(prefix.to_vec())]
            .into_iter()
            .chain(self.leased.iter().map(|key| key_after(key)));
        let last_end = KeySpan::prefix(prefix).end;
        let ends = self.leased.iter().map(|key| Some(&key[..])).chain([last_end.as_deref()]);
        let comparison = |(start, end): (Option<Vec<u8>>, Option<&[u8]>)| {
            let mut comparison = json!({"target": "mod_revision", "op": "<", "value": revision + 1});
            set_bytes(
                &mut comparison,
                "start",
                &start.filter(|start| end.is_none_or(|end| &start[..] < end))?,
            );
            end.into_iter().for_each(|end| set_bytes(&mut comparison, "end", end));
            Some(comparison)
        };
        starts.zip(ends).filter_map(comparison).collect()
    }
}

/// Returns the next possible key, if there is one. The server rejects a range that starts with a longer key than it can store.
pub(in crate::cli) fn key_after(key: &[u8]) -> Option<Vec<u8>> {
    if key.len() < MAX_KEY_BYTES {
        return Some([key, &[0]].concat());
    }
    KeySpan::prefix(key).end.map(|end| end.to_vec())
}
