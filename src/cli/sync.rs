//! `metcd sync`: makes a prefix equal to a directory or a file of settings.
//!
//! *Invariants*
//! - The source is complete and valid before the first request.
//! - No write replaces a version that the comparison has not seen, so a key with a lease is never changed.
//! - Success means that the prefix was equal to the source at one revision. With `--batches`, a further comparison proves it.
//! - A dry run prints no file from outside of the source. In CI, a link in a pull request could otherwise reveal any file.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use metcd_client::{ClientError, KeyValue};
use metcd_server::api::MAX_KEY_BYTES;
use metcd_setup::config::MAX_VALUE_BYTES;

use super::changes::batch::{Batch, BatchWriter, KeyResult, Write};
use super::changes::compare::{Difference, State, compare};
use super::changes::guard::{Attempt, PrefixGuard};
use super::changes::show::{Effect, Keys, Report};
use super::changes::space::Space;
use super::client::Session;
use super::client::args::{bytes, warn_of_wildcard};
use super::export::{Unit, progress};
use super::import::InputArgs;
use super::io::output::warn;
use super::keys::consent::{confirm_prefix, confirmed_prefix_flag};
use super::keys::kv::shortened;
use super::{CliError, directory};

/// Number of comparisons before a busy prefix is an error.
const ATTEMPTS: u64 = 10;

/// `metcd sync`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:
  metcd sync config/ --prefix app/ --dry-run
  metcd sync prod.env --prefix app/

In a directory, each file is one key with its exact bytes. Names that start with a dot are omitted, and links are followed. A file has the \
format env, properties, json-map or csv of `metcd import`. Keys of the prefix that the source lacks are deleted.

A key with a lease is never changed. If the source contains such a key, the other keys are written, and the exit code is 1.",
    mut_arg("file", |file| file.default_value(None).required(true).value_name("SOURCE").help("A directory, a file of settings, or - for standard input")),
    mut_arg("format", |format| format.help("Format of a file: env, properties, json-map or csv [default: by its name]").hide_possible_values(true))
)]
pub(crate) struct SyncArgs {
    /// Put before each name, such as app/. Must not end in a letter or a digit.
    #[arg(long, value_name = "PREFIX")]
    prefix: OsString,
    /// Print the differences with their values, and write nothing. Values from links out of the source are omitted.
    #[arg(long)]
    dry_run: bool,
    /// Like --dry-run, and exit with 3 if there is a difference.
    #[arg(long)]
    check: bool,
    /// If one transaction exceeds a limit, write several. Clients then see a mixture of old and new values.
    #[arg(long)]
    batches: bool,
    /// Confirm an empty source or an empty prefix.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    input: InputArgs,
}

pub(crate) async fn run(session: &Session, args: &SyncArgs) -> Result<(), CliError> {
    let (prefix, is_dry) = (bytes(&args.prefix), args.dry_run || args.check);
    directory::check_prefix(prefix)?;
    warn_of_wildcard(prefix);
    confirm_prefix(prefix, args.yes || is_dry, "lets the sync delete each key of the cluster")?;
    if is_dry {
        check_link(&args.input.file)?;
    }
    let mut source = args.input.read_settings(prefix)?;
    source.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    if let Some(KeyValue { key, .. }) = source.iter().find(|kv| kv.key.len() > MAX_KEY_BYTES) {
        return Err(CliError::Failed(format!(
            "the key {} exceeds {MAX_KEY_BYTES} bytes: shorten its name",
            shortened(key)
        )));
    }
    if source.is_empty() && !args.yes && !is_dry {
        let name = args.input.file.display();
        return Err(CliError::Usage(format!(
            "{name} has no keys, so the prefix would become empty: check the source, or confirm with --yes"
        )));
    }
    let session = session.linearizable();
    let mut sync = Sync {
        session: &session,
        args,
        source,
        report: Report::default(),
        leased: Keys::default(),
        before_batches: None,
    };
    let planned = sync.converge(is_dry).await.inspect_err(|_| {
        sync.report
            .revert
            .iter()
            .for_each(|command| warn(&format!("the sync is incomplete. To undo its writes: {command}")));
    })?;
    if sync.before_batches.is_some() {
        warn(
            "note: batches have no single revision, so their undo is a restore, which also undoes the changes of other clients since their start",
        );
    }
    sync.report.concealed = linked_keys(&args.input.file, prefix, &planned);
    sync.report.skipped = sync.leased.count;
    sync.leased
        .report("not written", "are attached to a live lease, and a sync never changes such keys");
    // A closed pipe must not hide the exit code.
    let shown = sync.report.show(&session, is_dry.then_some(&planned));
    match (planned.len() as u64, sync.leased.count) {
        (differing, leased) if args.check && differing + leased > 0 => {
            Err(CliError::NotMet(format!("{} keys differ from the source", differing + leased)))
        }
        (_, 0) => shown,
        (_, leased) => Err(CliError::Failed(format!(
            "{leased} keys of the source have a lease in the cluster: rename them, or stop their owners"
        ))),
    }
}

/// Rejects a linked file of settings. Its lines would be printed as names too.
fn check_link(source: &Path) -> Result<(), CliError> {
    let is_file = source.is_file() && source != Path::new("-") && source != Path::new("/dev/stdin");
    match source.parent().zip(source.file_name()) {
        Some((parent, name)) if is_file && directory::leaves(parent, bytes(name)) => Err(CliError::Failed(format!(
            "a link leads from {} to another directory or a hidden name, and a dry run would print that file: if you trust it, specify \
             its real path",
            source.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns the keys whose files are outside of a source directory.
fn linked_keys(source: &Path, prefix: &[u8], planned: &[Difference]) -> HashSet<Vec<u8>> {
    let planned = if source.is_dir() { planned } else { &[] };
    let keys = planned.iter().filter_map(|difference| Some(&difference.new.as_ref()?.key));
    keys.filter(|key| directory::leaves(source, &key[prefix.len()..]))
        .cloned()
        .collect()
}

struct Sync<'a> {
    session: &'a Session,
    args: &'a SyncArgs,
    source: Vec<KeyValue>,
    report: Report,
    /// The keys of the source that have a lease in the cluster.
    leased: Keys,
    /// The revision of the comparison before the first batch.
    before_batches: Option<u64>,
}

impl Sync<'_> {
    /// Compares and writes until the prefix is equal to the source. A dry run returns the differences instead.
    async fn converge(&mut self, is_dry: bool) -> Result<Vec<Difference>, CliError> {
        for attempt in 1..=ATTEMPTS {
            let (differences, guard, revision) = match self.compare().await {
                // A compaction can abort the list.
                Err(error)
                    if attempt < ATTEMPTS
                        && (error.code() == Some("compacted") || matches!(error, ClientError::Protocol(_) | ClientError::Lost { .. })) =>
                {
                    continue;
                }
                compared => compared?,
            };
            if is_dry || differences.is_empty() {
                return Ok(differences);
            }
            let writes = Vec::from_iter(differences.into_iter().map(|difference| difference.write()));
            match guard.apply(self.session, bytes(&self.args.prefix), revision, &writes).await? {
                Attempt::Applied { revision } => {
                    self.report.add_transaction(self.session, revision, &writes);
                    return Ok(Vec::new());
                }
                Attempt::Conflict => tokio::time::sleep(Duration::from_millis(rand::random_range(0..20 * attempt))).await,
                Attempt::TooLarge(excess) if excess.error.code() == Some("value_too_large") => {
                    return Err(largest_value(&writes, &excess.error));
                }
                Attempt::TooLarge(_) if self.args.batches => self.write_batches(revision, writes).await?,
                Attempt::TooLarge(excess) => {
                    return Err(CliError::Failed(format!(
                        "{} changes and the comparisons of {} unchanged keys do not fit into one transaction, so nothing was written: {}",
                        writes.len(),
                        self.report.unchanged,
                        excess.with_advice("give up the atomicity with --batches")
                    )));
                }
            }
        }
        Err(CliError::NotMet(format!(
            "other clients have changed the prefix during {ATTEMPTS} comparisons: stop them, and repeat the sync"
        )))
    }

    async fn compare(&mut self) -> Result<(Vec<Difference>, PrefixGuard, u64), ClientError> {
        let (current, revision) = State::at(self.session, bytes(&self.args.prefix), None).await?;
        let (mut guard, mut unchanged) = (PrefixGuard::default(), 0);
        self.leased = Keys::default();
        let select = |key: &Difference| {
            let is_unchanged = key.has_equal_values();
            key.old.iter().for_each(|old| guard.add(old, is_unchanged));
            if key.old.as_ref().is_some_and(|old| old.lease.is_some()) {
                key.new.iter().for_each(|new| self.leased.add(&new.key));
                return false;
            }
            unchanged += u64::from(is_unchanged);
            !is_unchanged
        };
        let differences = compare(current, State::Source(self.source.iter()), select).await?;
        if self.before_batches.is_none() {
            self.report.unchanged = unchanged;
        }
        Ok((differences, guard, revision))
    }

    async fn write_batches(&mut self, compared: u64, mut writes: Vec<Write<Effect>>) -> Result<(), CliError> {
        // The largest value is sent first and alone, so that the limit of values stops the sync before any write.
        writes.sort_by_key(|write| std::cmp::Reverse(write.change.value().map(|value| value.len())));
        let (bar, mut batches, mut last) = (progress("sync", Unit::Keys, writes.len() as u64), Vec::new(), Batch::default());
        for write in writes {
            batches.extend(last.push(write));
            if batches.is_empty() {
                batches.push(std::mem::take(&mut last));
            }
        }
        batches.push(last);
        let mut space = Space::read(self.session).await;
        batches.iter().for_each(|batch| space.add_batch(batch));
        if let Some(shortage) = space.shortage(self.session).await {
            return Err(shortage.into());
        }
        let writer = BatchWriter::new(self.session.client.clone());
        let (start, keys) = (
            self.before_batches.unwrap_or(compared),
            confirmed_prefix_flag(bytes(&self.args.prefix)),
        );
        let undo = format!("metcd restore --revision {start} --delete-new {keys}{}", self.session.flags);
        for batch in &batches {
            let mut rejection = None;
            let count = |write: &Write<Effect>, result| match result {
                KeyResult::Written => {
                    self.report.count(write.origin);
                    (self.before_batches, self.report.revert) = (Some(start), Some(undo.clone()));
                }
                // The next comparison finds the key.
                KeyResult::Conflict => {}
                KeyResult::TooLarge(why) => rejection = Some(why),
            };
            writer.write(batch, count).await.map_err(|failure| failure.error)?;
            if let Some(why) = rejection {
                return Err(largest_value(batch.writes(), &why));
            }
            bar.inc(batch.writes().len() as u64);
        }
        self.report.revision = Some(self.session.revision().await?);
        Ok(())
    }
}

fn largest_value(writes: &[Write<Effect>], why: &dyn std::fmt::Display) -> CliError {
    let largest = writes.iter().max_by_key(|write| write.change.value().map(|value| value.len()));
    let key = largest.map(|write| shortened(&write.key)).unwrap_or_default();
    let bytes = largest.and_then(|write| write.change.value()).map_or(0, |value| value.len());
    let alternative = match bytes as u64 <= MAX_VALUE_BYTES {
        true => ", or raise limits.max_value_bytes",
        false => "",
    };
    CliError::Failed(format!(
        "the value of {key} is too large, also for --batches: {why}. Shorten it{alternative}"
    ))
}
