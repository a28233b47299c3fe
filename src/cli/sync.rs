//! `metcd sync`: makes a prefix equal to a directory or a file of settings.
//!
//! *Invariants*
//! - The source is complete and valid before the first request.
//! - No write replaces a version that the comparison has not seen, so a key with a lease is never changed.
//! - Success means that the prefix was equal to the source at one revision. With `--batches`, a further comparison proves it.
//! - A missing file means a deletion only where the sync has read.
//! - `--check` prints no value, because the cluster can have secrets that the log of CI must not get.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Args;
use metcd_client::{ClientError, KeyValue};
use metcd_server::api::MAX_KEY_BYTES;
use metcd_setup::config::MAX_VALUE_BYTES;

use super::changes::batch::{Batch, BatchWriter, KeyResult, Write};
use super::changes::compare::{Difference, State, compare};
use super::changes::consent::confirm_prefix;
use super::changes::guard::{Attempt, PrefixGuard, restore_command};
use super::changes::show::{Effect, Keys, Report};
use super::changes::space::Space;
use super::changes::undo::{self, Deadline};
use super::client::Session;
use super::client::args::{bytes, check_prefix, warn_of_wildcard};
use super::import::{FileArgs, InputArgs, Unread};
use super::io::output::{Format, shortened, warn};
use super::io::progress::{Unit, progress};
use super::{CliError, directory};

/// Number of comparisons before a busy prefix is an error.
const ATTEMPTS: u64 = 10;
/// A sync that keeps no key can delete this number without `--yes`.
const UNCONFIRMED_DELETIONS: u64 = 10;

/// `metcd sync`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:
  metcd sync config/ --prefix app/ --dry-run
  metcd sync prod.env --prefix app/

In a directory, each file is one key. A text file of one line loses its line ending and its byte-order mark, and other files keep their \
bytes. Names that start with a dot are omitted, and their keys are kept. A file has the format env, properties, json-map or csv of \
`metcd import`. Keys of the prefix that the source lacks are deleted. A source is limited to 64 MiB.

A key with a lease is never changed. If the source contains such a key, the other keys are written, and the exit code is 1.",
    mut_arg("file", |file| file.default_value(None).required(true).value_name("SOURCE").help("A directory, a file of settings, or - for standard input")),
    mut_arg("format", |format| format.help("Format of a file: env, properties, json-map or csv [default: by its name]").hide_possible_values(true))
)]
pub(crate) struct SyncArgs {
    /// Put before each name, such as app/. Must not end in a letter or a digit.
    #[arg(long, value_name = "PREFIX")]
    prefix: OsString,
    /// Print the differences with their values, and write nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print the action and the key of each difference, write nothing, and exit with 3 if there is one.
    #[arg(long)]
    check: bool,
    /// Also print the values, with --check or after the write.
    #[arg(long)]
    patch: bool,
    /// If one transaction exceeds a limit, write several. Clients then see a mixture of old and new values.
    #[arg(long)]
    batches: bool,
    /// Confirm an empty source or prefix, the deletion of the keys of an empty directory, and a sync that deletes more than 10 keys and keeps none.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    input: InputArgs,
}

pub(crate) async fn run(session: &Session, args: &SyncArgs) -> Result<(), CliError> {
    let (prefix, is_dry) = (bytes(&args.prefix), args.dry_run || args.check);
    check_prefix(prefix)?;
    warn_of_wildcard(prefix);
    confirm_prefix(prefix, args.yes || is_dry, "lets the sync delete each key of the cluster")?;
    let (mut source, unread) = args.input.read_source(prefix, &args.files)?;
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
        unread,
        report: Report::default(),
        hidden: BTreeSet::new(),
        leased: Keys::default(),
        before_batches: None,
    };
    sync.report.hides_values = args.check && !args.patch;
    let planned = sync.converge(is_dry).await.inspect_err(|_| {
        sync.report
            .revert
            .iter()
            .for_each(|command| warn(&sync.report.revert_until.offer("the incomplete sync", command)));
    })?;
    if sync.before_batches.is_some() {
        warn(
            "note: batches have no single revision, so their undo is a restore, which also undoes the changes of other clients since their start",
        );
    }
    let mut hidden = Keys::default();
    sync.hidden.iter().for_each(|key| hidden.add(key));
    hidden.report("omitted", "have a hidden name, so they are neither written nor deleted");
    sync.report.hidden = hidden.count;
    sync.report.skipped = sync.leased.count;
    sync.leased
        .report("not written", "are attached to a live lease, and a sync never changes such keys");
    // A table has only the numbers.
    if matches!(session.format, Format::Table) {
        sync.report.deleted_keys.report("note", "were deleted");
    }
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

struct Sync<'a> {
    session: &'a Session,
    args: &'a SyncArgs,
    source: Vec<KeyValue>,
    /// `None` for a file of settings.
    unread: Option<Unread>,
    report: Report,
    /// The hidden names of the source and of the cluster.
    hidden: BTreeSet<Vec<u8>>,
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
            match self.doubt(&differences) {
                Some(doubt) if is_dry => warn(&format!("warning: the sync needs --yes, because {doubt}")),
                Some(doubt) => return Err(CliError::Usage(format!("{doubt}, or confirm with --yes"))),
                None => {}
            }
            if is_dry || differences.is_empty() {
                return Ok(differences);
            }
            if self.report.revert_until.0.is_none() {
                self.report.revert_until = Deadline::read(self.session, Instant::now()).await;
            }
            let writes = Vec::from_iter(differences.iter().map(Difference::write));
            // Without --patch, the values need no memory during the write.
            let patch = self.args.patch.then_some(differences).into_iter().flatten();
            let is_revertible = guard.is_revertible();
            match guard.apply(self.session, bytes(&self.args.prefix), revision, &writes).await? {
                Attempt::Applied { revision } => {
                    let restore = (!is_revertible).then(|| restore_command(self.session, bytes(&self.args.prefix), revision));
                    self.report.revert = self.report.revert.take().or(restore);
                    self.report.add_transaction(self.session, revision, &writes);
                    self.report.patch.extend(patch);
                    return Ok(Vec::new());
                }
                Attempt::Conflict => tokio::time::sleep(Duration::from_millis(rand::random_range(0..20 * attempt))).await,
                Attempt::TooLarge(excess) if excess.error.code() == Some("value_too_large") => {
                    return Err(largest_value(&writes, &excess.error));
                }
                Attempt::TooLarge(_) if self.args.batches => {
                    self.write_batches(revision, writes).await?;
                    self.report.patch.extend(patch);
                }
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

    /// Returns the reason if the deletions suggest an incomplete checkout or a wrong prefix.
    fn doubt(&self, differences: &[Difference]) -> Option<String> {
        if self.args.yes {
            return None;
        }
        let empty = self.unread.as_ref().map(|unread| &unread.empty).filter(|empty| !empty.is_empty());
        let (mut deleted, mut below_empty) = (Keys::default(), Keys::default());
        for key in differences.iter().filter(|key| key.new.is_none()).map(Difference::key) {
            deleted.add(key);
            let mut directories = (0..key.len()).filter(|end| key[*end] == b'/').map(|end| &key[..=end]);
            if empty.is_some_and(|empty| directories.any(|directory| empty.contains(directory))) {
                below_empty.add(key);
            }
        }
        if below_empty.count > 0 {
            return Some(format!(
                "{below_empty} would be deleted, and their directory is empty: fetch a missing submodule, or remove the directory"
            ));
        }
        let keeps_one = self.report.unchanged > 0 || differences.iter().any(|key| key.effect() == Effect::Overwrite);
        // After a batch, the first comparison has already passed.
        if deleted.count > UNCONFIRMED_DELETIONS && !keeps_one && self.before_batches.is_none() {
            return Some(format!("{deleted} would be deleted, and no key would be kept: check the prefix"));
        }
        None
    }

    async fn compare(&mut self) -> Result<(Vec<Difference>, PrefixGuard, u64), ClientError> {
        let (current, revision) = State::at(self.session, bytes(&self.args.prefix), None).await?;
        let (mut guard, mut unchanged) = (PrefixGuard::default(), 0);
        self.leased = Keys::default();
        self.hidden = self.unread.as_ref().map(|unread| unread.hidden.clone()).unwrap_or_default();
        let select = |key: &Difference| {
            let is_unchanged = key.has_equal_values();
            key.old.iter().for_each(|old| guard.add(old, is_unchanged));
            if key.old.as_ref().is_some_and(|old| old.lease.is_some()) {
                key.new.iter().for_each(|new| self.leased.add(&new.key));
                return false;
            }
            // A directory cannot have these keys.
            if let (Some(_), Some(old)) = (&self.unread, &key.old) {
                if directory::is_hidden(old.key.get(self.args.prefix.len()..).unwrap_or_default()) {
                    self.hidden.insert(old.key.clone());
                    return false;
                }
                if directory::is_folder(old) {
                    return false;
                }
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
        let start = self.before_batches.unwrap_or(compared);
        let undo = undo::restore(self.session, bytes(&self.args.prefix), start);
        for batch in &batches {
            let mut rejection = None;
            let count = |write: &Write<Effect>, result| match result {
                KeyResult::Written => {
                    self.report.add_write(write);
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
