//! `metcd export`.
//!
//! An export has the JSON lines format of `GET /v1/kv` with `Accept: application/x-ndjson`. The last line contains the number of keys, so
//! that truncation can be detected. A key that was written with a TTL also has the field `ttl`, with its remaining seconds.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::future::try_join_all;
use metcd_client::v1::lock_of_entry;
use metcd_client::{Client, ClientError, GetOptions, KeyValue, Range};
use metcd_setup::config::expand_home;
use serde::Serialize;
use serde_json::json;

use super::changes::compare::{State, list_at};
use super::client::Session;
use super::client::args::{PrefixFlag, check_prefix, warn_of_unmatched_wildcard};
use super::io::atomic_file::AtomicFile;
use super::io::output::json_text;
use super::io::process::unless_interrupted;
use super::io::progress::{Unit, progress};
use super::{CliError, directory};

/// Limits of the keys that wait while their leases are read concurrently.
const WAITING_KEYS: usize = 16;
const WAITING_BYTES: usize = 4 << 20;
/// Reads of a key whose lease is replaced again before it can be read.
const TRIES: usize = 5;

/// `metcd export`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd export > all.jsonl\n  metcd export config/ --file config.jsonl\n  metcd export --prefix app/ --directory config\n  metcd export --revision 12000 | gzip > then.jsonl.gz"
)]
pub(crate) struct ExportArgs {
    /// Key prefix [default: all keys].
    #[arg(value_name = "PREFIX")]
    begins: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Output file, written atomically [default: - for standard output].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Write one private file per key into this directory, as the source of `metcd sync`. Overwrites no file, and omits leased keys, hidden names and empty folder keys.
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    directory: Option<PathBuf>,
    /// Export the keys at this revision.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

pub(crate) async fn export(session: &Session, args: &ExportArgs) -> Result<(), CliError> {
    if let Some(root) = &args.directory {
        let Range::Prefix(prefix) = args.prefix.or_all(args.begins.as_ref())? else {
            return Ok(());
        };
        check_prefix(&prefix)?;
        let (keys, revision) = State::at(session, &prefix, args.revision).await?;
        let count = unless_interrupted(directory::write(root, &prefix, keys)).await?;
        warn_of_unmatched_wildcard(&Range::Prefix(prefix), count);
        let root = root.display().to_string();
        let json = json!({"exported": count, "revision": revision, "directory": root});
        return session.show(
            &json,
            &format!("exported {count} keys"),
            [("DIRECTORY", &root), ("EXPORTED", &count)],
        );
    }
    let Some(file) = args.file.as_deref().filter(|file| *file != Path::new("-")) else {
        let unwritable = |error: io::Error| match error.kind() == io::ErrorKind::BrokenPipe {
            // A closed pipe (`metcd export | head`) is not an error.
            true => CliError::ReaderGone,
            false => CliError::Failed(format!("cannot write stdout: {error}")),
        };
        let mut stdout = BufWriter::new(io::stdout().lock());
        return write_all(session, args, &mut stdout, unwritable).await.map(drop);
    };
    // Shells do not expand `~` after `--file=`.
    let file = &expand_home(file).map_err(CliError::Usage)?;
    let Exported { count, revision } = unless_interrupted(write_file(session, args, file)).await?;
    let file = file.display().to_string();
    let json = json!({"exported": count, "revision": revision, "file": file});
    session.show(&json, &format!("exported {count} keys"), [("FILE", &file), ("EXPORTED", &count)])
}

struct Exported {
    count: u64,
    revision: u64,
}

async fn write_file(session: &Session, args: &ExportArgs, file: &Path) -> Result<Exported, CliError> {
    let output = AtomicFile::create(file, "specify a regular file, or - for standard output")?;
    let exported = write_all(session, args, &mut BufWriter::new(output.file()), |error| output.unwritable(&error)).await?;
    output.keep().await?;
    Ok(exported)
}

async fn write_all(
    session: &Session,
    args: &ExportArgs,
    out: &mut impl Write,
    unwritable: impl Fn(io::Error) -> CliError,
) -> Result<Exported, CliError> {
    let range = args.prefix.or_all(args.begins.as_ref())?;
    let page = session.client.count(&range, args.revision).await?;
    warn_of_unmatched_wildcard(&range, page.count);
    let revision = args.revision.unwrap_or(page.revision);
    let bar = progress("export", Unit::Keys, page.count);
    let mut scan = session.client.scan(&range, &list_at(Some(revision))).await?;
    let (mut count, mut shared, mut is_over) = (0, HashSet::new(), false);
    while !is_over {
        let (mut kvs, mut bytes) = (Vec::with_capacity(WAITING_KEYS), 0);
        while kvs.len() < WAITING_KEYS && bytes < WAITING_BYTES {
            let Some(kv) = scan.next().await? else {
                is_over = true;
                break;
            };
            bytes += kv.value.len();
            kvs.push(kv);
        }
        let ttls = remaining_ttls(session, &kvs, &mut shared, revision, args.revision.is_none()).await?;
        for (kv, ttl) in kvs.iter().zip(ttls) {
            writeln!(out, "{}", json_text(&Line { kv, ttl })?).map_err(&unwritable)?;
        }
        count += kvs.len() as u64;
        bar.set_position(count);
    }
    writeln!(out, "{}", json!({"end": true, "count": count})).map_err(&unwritable)?;
    out.flush().map_err(&unwritable)?;
    bar.finish_and_clear();
    Ok(Exported { count, revision })
}

#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    kv: &'a KeyValue,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<f64>,
}

/// The state of the lease of a key.
#[derive(Clone, Copy)]
enum Expiry {
    /// The lease belongs to the key, and has these remaining seconds.
    In(f64),
    Shared,
    Ended,
}

/// Returns the remaining seconds of each key that has its own lease. A lock, or a key of a shared lease, is valid only with its owner, so
/// it gets no TTL. `shared` has the leases that need no further read. `is_latest` is false for an export of an earlier revision.
///
/// Only the leader knows the remaining TTL. A serializable export works without one, and then has the whole TTL.
async fn remaining_ttls(
    session: &Session,
    kvs: &[KeyValue],
    shared: &mut HashSet<u64>,
    revision: u64,
    is_latest: bool,
) -> Result<Vec<Option<f64>>, ClientError> {
    let ids: BTreeSet<u64> = kvs.iter().filter_map(lease_of_data).filter(|id| !shared.contains(id)).collect();
    let expiries = try_join_all(ids.iter().map(|id| expiry(&session.client, *id, None))).await?;
    let mut leases: BTreeMap<u64, Expiry> = ids.into_iter().zip(expiries).collect();
    // A lease also seems to have ended if the user cannot read one of its keys.
    let mut seen = HashSet::new();
    for id in kvs.iter().filter_map(lease_of_data).filter(|id| !seen.insert(*id)) {
        if let Some(expiry @ Expiry::Ended) = leases.get_mut(&id) {
            *expiry = Expiry::Shared;
        }
    }
    shared.extend(
        leases
            .iter()
            .filter(|(_, expiry)| matches!(expiry, Expiry::Shared))
            .map(|(id, _)| *id),
    );
    let ttl = async |kv: &KeyValue| match lease_of_data(kv).and_then(|id| leases.get(&id).copied()) {
        Some(Expiry::In(ttl)) => Ok(Some(ttl)),
        Some(Expiry::Ended) => current_ttl(session, kv, revision, is_latest).await,
        Some(Expiry::Shared) | None => Ok(None),
    };
    try_join_all(kvs.iter().map(ttl)).await
}

/// Confirms the end of a lease. A member that lags behind `revision` can lack a live one. And each put with a TTL replaces the lease, so a
/// key can outlive the lease that it had at the start of the export.
async fn current_ttl(session: &Session, kv: &KeyValue, revision: u64, is_latest: bool) -> Result<Option<f64>, ClientError> {
    let options = GetOptions {
        revision: None,
        min_revision: Some(revision),
    };
    for _ in 0..TRIES {
        let Some(current) = session.client.get_with(&kv.key, &options).await? else {
            break;
        };
        let Some(id) = lease_of_data(&current).filter(|id| is_latest || kv.lease == Some(*id)) else {
            break;
        };
        // A load balancer can send each read of the lease to the lagging member.
        match expiry(&session.client, id, Some(current.mod_revision)).await? {
            Expiry::In(ttl) => return Ok(Some(ttl)),
            Expiry::Shared => break,
            Expiry::Ended => {}
        }
    }
    Ok(None)
}

fn lease_of_data(kv: &KeyValue) -> Option<u64> {
    kv.lease.filter(|lease| lock_of_entry(&kv.key, *lease, kv.version).is_none())
}

async fn expiry(client: &Client, id: u64, min_revision: Option<u64>) -> Result<Expiry, ClientError> {
    let lease = match client.lease_since(&id.to_string(), min_revision).await {
        Err(ClientError::Refused(problem)) if problem.status == 404 => return Ok(Expiry::Ended),
        // The lease has too many keys for a response, or the request is not permitted.
        Err(ClientError::Refused(problem)) if matches!(problem.status, 400 | 403 | 413 | 422 | 507) => return Ok(Expiry::Shared),
        lease => lease?,
    };
    Ok(match (lease.owned, lease.remaining.unwrap_or(lease.ttl)) {
        (false, _) => Expiry::Shared,
        (true, ttl) if ttl > 0.0 => Expiry::In(ttl),
        (true, _) => Expiry::Ended,
    })
}
