//! `metcd del --prefix --batches`: deletes any number of keys with several requests.

use metcd_client::{ClientError, Deleted, ListOptions, Range};
use metcd_core::resources::Commands;
use metcd_core::state::command::KeySpan;

use crate::cli::CliError;
use crate::cli::changes::consent::confirmed_prefix_flag;
use crate::cli::client::{Session, advice};

/// Keys per request: the largest page of a list.
const BATCH: u64 = 10_000;

/// Keys per request while the member lacks memory, which the list of each batch also needs. If this fails too, it needs a compaction.
/// After a compaction, a member has the memory for this many of the longest keys.
const SMALL_BATCH: u64 = 190;

fn lacks_memory(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == "quota_exceeded")
}

/// Returns whether a delete failed because of `limits.max_range_delete`. The ranges of this command cannot be invalid in another way.
fn is_too_large(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.code == "invalid_request")
}

/// Adds the remedy to the error of an atomic delete.
pub(crate) fn with_remedy(error: ClientError, prefix: &[u8]) -> CliError {
    match is_too_large(&error) {
        true => CliError::Failed(format!("{error}: add --batches to delete the keys in several revisions")),
        false => with_prefix(error, prefix),
    }
}

/// The server does not repeat the prefix in the command that it advises.
fn with_prefix(error: ClientError, prefix: &[u8]) -> CliError {
    if !lacks_memory(&error) {
        return error.into();
    }
    let (metcd, deleted) = (&advice::metcd(), &confirmed_prefix_flag(prefix));
    advice::of_error(&error, Commands { metcd, deleted }).into()
}

/// Deletes the keys of a prefix in key order. Returns their number with the last revision, and the first revision that deleted keys.
pub(crate) async fn delete(session: &Session, prefix: &[u8]) -> Result<(Deleted, u64), CliError> {
    let (mut total, mut first_revision) = (0, None);
    let count = &mut |deleted: &Deleted| {
        total += deleted.deleted;
        first_revision = first_revision.or((deleted.deleted > 0).then_some(deleted.revision));
    };
    match delete_all(session, prefix, count).await {
        Ok(last) => {
            let first_revision = first_revision.unwrap_or(last.revision);
            Ok((Deleted { deleted: total, ..last }, first_revision))
        }
        Err(error) if total == 0 => Err(with_prefix(error, prefix)),
        Err(error) => {
            let error = with_prefix(error, prefix);
            Err(error.between(
                "",
                &format!(": at least {total} keys were deleted, repeat the command for the rest"),
            ))
        }
    }
}

/// Passes the range once, so that it ends even if clients keep writing.
async fn delete_all(session: &Session, prefix: &[u8], count: &mut dyn FnMut(&Deleted)) -> Result<Deleted, ClientError> {
    let client = session.client.clone().with_serializable_reads(false);
    // An empty bound would be rejected.
    let range = |start: &[u8], end: Option<Vec<u8>>| Range::Between {
        start: Some(start.max(b"\0").to_vec()),
        end,
    };
    let (mut start, end) = (prefix.to_vec(), KeySpan::prefix(prefix).end.map(|end| end.to_vec()));
    let mut batch = BATCH;
    loop {
        let options = ListOptions {
            limit: Some(batch + 1).min(Some(BATCH)),
            keys_only: true,
            ..ListOptions::default()
        };
        let mut page = client.list(&range(&start, end.clone()), &options).await?;
        // The last key of a full page starts the next batch.
        let is_last = !page.more && page.kvs.len() as u64 <= batch;
        let next = page.kvs.pop().filter(|_| !is_last).map(|kv| kv.key);
        match client.delete_range(&range(&start, next.clone().or(end.clone()))).await {
            Ok(deleted) => {
                count(&deleted);
                match next {
                    Some(next) => start = next,
                    None => return Ok(deleted),
                }
            }
            Err(error) if is_too_large(&error) && batch > 1 => batch /= 2,
            Err(error) if lacks_memory(&error) && batch > SMALL_BATCH => batch = SMALL_BATCH,
            Err(error) => return Err(error),
        }
    }
}
