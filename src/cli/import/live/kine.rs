//! The differences of kine, which serves a part of etcd's API from an SQL database.
//!
//! - Only a folder is a range in all releases. Before 0.16.3, kine derives the folder from the end of a range, and any other range is empty.
//!   The import therefore reads a complete folder, and selects the keys itself.
//! - Up to 0.17.0, a watch without a revision first sends the complete table. No release splits a message of a watch.
//! - Older releases reject a list without values.
//! - A lease is not stored. Its ID is a TTL, after which kine deletes each key that was not written again.
//! - With PostgreSQL and MySQL, a page can lack a write with a lower revision whose transaction commits later. The watch has that write.

use std::time::Duration;

use metcd_server::api::etcd::client::{Code, Trouble};

use super::leases::Fault;
use super::source::{LeaseTime, Source, Span};
use crate::cli::CliError;

/// Kubernetes and k3s write only below this folder.
const ROOT: &[u8] = b"/";
/// The record of the compactions. Its revisions have no meaning in metcd.
pub(super) const OWN_KEY: &[u8] = b"compact_rev_key";
/// kine writes this key at each start.
pub(super) const HEALTH_KEY: &[u8] = b"/registry/health";

/// Whether this is kine's response to a query of a lease.
pub(super) fn is_its_rejection(trouble: &Trouble) -> bool {
    matches!(trouble, Trouble::Refused(status) if status.message.contains("lease time to live is not supported"))
}

/// kine does not report the remaining TTL of a key. With the full TTL, no key expires early.
pub(super) fn lease_time(id: i64) -> Option<LeaseTime> {
    let ttl = Duration::from_secs(u64::try_from(id).ok()?);
    Some(LeaseTime { left: ttl, granted: ttl })
}

/// Returns the top folder that has the keys with this prefix.
pub(super) fn folder_of(prefix: &[u8]) -> Result<Span, CliError> {
    if prefix.is_empty() {
        return Ok(Span::prefix(ROOT));
    }
    match prefix.iter().position(|byte| *byte == b'/') {
        Some(slash) => Ok(Span::prefix(&prefix[..=slash])),
        None => Err(CliError::usage(
            "the source is kine, which lists only folders: use a --prefix that contains `/`",
        )),
    }
}

/// Fails if kine counts keys that an import without a prefix would omit. Before 0.16.3, it cannot count them.
pub(super) async fn reject_keys_outside_root(source: &mut Source) -> Result<(), CliError> {
    let (inside, revision) = source.count(&Span::prefix(ROOT)).await.map_err(Fault::Source)?;
    let all = match source.count_at(&Span::prefix(b""), revision).await {
        // PostgreSQL rejects the folder that an older kine derives from an open end.
        Err(Trouble::Refused(status)) if status.code == Code::Unknown => return Ok(()),
        counted => counted.map_err(Fault::Source)?.0,
    };
    if all <= inside {
        return Ok(());
    }
    let (own, _) = source.count_at(&Span::prefix(OWN_KEY), revision).await.map_err(Fault::Source)?;
    match all - inside - own {
        ..=0 => Ok(()),
        outside => Err(CliError::Failed(format!(
            "kine has {outside} keys that do not start with `/`: import each top folder with its own --prefix, such as `--prefix /`"
        ))),
    }
}
