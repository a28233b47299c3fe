//! `metcd import`: writes the keys of an export, of the output of etcd or Consul, or of a hand-written file.
//!
//! ```text
//! file → text (UTF-8) → lists, flat or table (entries) → transactions
//! ```
//!
//! *Invariants*
//! - All formats except CSV are streamed, with one key and one transaction in memory.
//! - No data is dropped silently. Unknown fields and truncated exports are errors, and unsupported attributes cause a warning.

pub(super) mod batch;
mod entry;
mod env;
mod flat;
mod json;
mod lists;
mod live;
pub(super) mod preview;
pub(super) mod space;
mod table;

use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use serde_json::{Map, Value, json};

use self::batch::{Batch, BatchError, BatchWriter, Change, KeyResult, Write};
use self::entry::{Dialect, Entry};
use self::flat::{Flat, Syntax};
use self::json::InputError;
use self::lists::{Item, JsonMap, Lists};
use self::live::LiveArgs;
use self::preview::{Counts, Preview};
use self::space::Shortage;
use self::table::TableArgs;
use super::CliError;
use super::client::Session;
use super::client::args::bytes;
use super::export::{Unit, progress};
use super::io::foreign::{self, Foreign};
use super::io::output::{hint, warn};
use super::keys::kv::shortened;
use crate::client::Client;
use crate::config::units::format_duration;
use crate::text::Utf8Reader;

/// The flag of `consul kv import` adds its prefix.
const ONLY_SELECTS: &str = "In this format, --prefix selects keys. Only the formats env and properties put it before each name";
/// Number of oversized keys that are named.
const NAMED: u64 = 10;
/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;

/// `metcd import`
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  metcd import all.jsonl
  zcat then.jsonl.gz | metcd import
  etcdctl get --prefix \"\" -w json | metcd import
  consul kv export | metcd import
  metcd import --format env settings.env --prefix app/ --dry-run
  metcd import --format csv settings.csv
  metcd import --from-etcd http://10.0.0.1:2379

JSON input is the output of metcd export, metcd ls, etcdctl or consul, or a sequence or array of objects like \
{\"key\":\"a\",\"value\":\"b\",\"ttl\":\"30s\"}. Existing keys are overwritten and lose their lease. Keys that had a lease in the \
input never expire, so use metcd restore --prefix to undo a mistake. If the output of metcd export lacks its last line, \
{\"end\":true}, it counts as truncated and the exit code is 1.

An import is not atomic, and can write a key twice after a lost response. It skips the keys of locks and elections, and values that \
are too large. A dry run needs read permission, and checks the space. Input can be UTF-8 or UTF-16. CSV can also be Windows-1252, and \
is limited to 64 MiB.

In an env file, $ is not expanded, and # starts a comment only after whitespace. Double quotes resolve \\n, \\r and \\t, and single \
quotes resolve nothing. An ambiguous line causes a warning, and other shell code is an error.")]
pub struct ImportArgs {
    /// Input file [default: standard input].
    #[arg(default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// Input format [default: csv for *.csv and *.tsv, otherwise json].
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<FileFormat>,
    /// Print the keys that would be created or overwritten, and write nothing.
    #[arg(long, conflicts_with = "from_etcd")]
    dry_run: bool,
    #[command(flatten)]
    table: TableArgs,
    #[command(flatten)]
    live: LiveArgs,
}

impl ImportArgs {
    /// Selects the format of a file that starts with `head`. `metcd export` writes JSON under any file name.
    fn format(&self, head: &[u8]) -> Result<FileFormat, CliError> {
        let extension = self.file.extension().unwrap_or_default().to_ascii_lowercase();
        let default = if (extension == "csv" || extension == "tsv") && !head.starts_with(b"{\"") {
            FileFormat::Csv
        } else {
            FileFormat::Json
        };
        let format = self.format.unwrap_or(default);
        if self.table.is_set() && format != FileFormat::Csv {
            return Err(CliError::usage("--delimiter and --header-line require --format csv"));
        }
        Ok(format)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// JSON from metcd, etcdctl or consul, detected automatically.
    Json,
    /// JSON with etcd's base64 strings. Needed if the fields were sorted or all values are empty.
    Etcd,
    /// JSON with text strings.
    Metcd,
    /// NAME=VALUE lines, as in a .env file or the output of `export -p`.
    Env,
    /// Java properties.
    Properties,
    /// A JSON object that maps keys to values.
    JsonMap,
    /// A table with keys and values in its first two columns, or with the headings key, value and optionally ttl.
    Csv,
}

/// The parser for the input format.
enum Source<R> {
    Lists(Lists<R>),
    Map(JsonMap<R>),
    Flat(Flat<R>),
    Table(std::vec::IntoIter<(u64, Entry)>),
}

impl<R: io::BufRead> Source<R> {
    fn new(format: FileFormat, options: &TableArgs, input: R) -> Result<Source<R>, InputError> {
        Ok(match format {
            FileFormat::Json => Self::Lists(Lists::new(input, None)),
            FileFormat::Etcd => Self::Lists(Lists::new(input, Some(Dialect::Etcd))),
            FileFormat::Metcd => Self::Lists(Lists::new(input, Some(Dialect::Metcd))),
            FileFormat::JsonMap => Self::Map(JsonMap::new(input)),
            FileFormat::Env => Self::Flat(Flat::new(input, Syntax::Env)),
            FileFormat::Properties => Self::Flat(Flat::new(input, Syntax::Properties)),
            FileFormat::Csv => {
                let mut warnings = Vec::new();
                let entries = table::read(input, options, &mut warnings)?;
                warnings.iter().for_each(|warning| warn(&format!("warning: {warning}")));
                Self::Table(entries.into_iter())
            }
        })
    }

    fn next(&mut self) -> Result<Option<(u64, Item)>, InputError> {
        match self {
            Self::Lists(lists) => lists.next(),
            Self::Map(map) => map.next(),
            Self::Table(entries) => Ok(entries.next().map(|(line, entry)| (line, Item::Entry(entry)))),
            Self::Flat(flat) => Ok(flat.next()?.map(|(line, name, value)| (line, Item::Entry(Entry::new(name, value))))),
        }
    }

    /// Returns whether an end line is required after `read` keys. Empty JSON input usually comes from a failed export.
    fn needs_an_end(&self, read: u64) -> bool {
        matches!(self, Self::Lists(lists) if lists.is_export || read == 0)
    }
}

pub(crate) async fn run(session: &Session, args: &ImportArgs) -> Result<(), CliError> {
    if let Some(urls) = &args.live.from_etcd {
        return live::run(session, &args.live, urls).await;
    }
    // Report a usage error before the input is read.
    args.format(b"")?;
    let name = match args.file == Path::new("-") {
        true => "standard input".to_owned(),
        false => args.file.display().to_string(),
    };
    let unreadable = |error: io::Error| CliError::Failed(format!("cannot read {name}: {error}: specify a file, or - for standard input"));
    if args.file == Path::new("-") && io::stdin().is_terminal() {
        hint("reading keys from the terminal: finish with Ctrl-D");
    }
    let (input, size) = open(&args.file).map_err(unreadable)?;
    let bar = progress("import", Unit::Bytes, size);
    let mut input = bar.wrap_read(input);
    let mut head = Vec::new();
    let begun = (&mut input).take(foreign::HEAD_BYTES as u64).read_to_end(&mut head);
    begun.map_err(unreadable)?;
    if let Some(Foreign { what, way }) = foreign::recognise(&head) {
        return Err(CliError::Failed(format!("{name} is {what}: {way}")));
    }
    let format = args.format(&head)?;
    let text = Utf8Reader::new(head.chain(input));
    let source = Source::new(format, &args.table, BufReader::with_capacity(READ_BYTES, text));
    let mut source = source.map_err(|InputError { line, why }| CliError::Failed(format!("line {line}: {why}; no keys were imported")))?;
    let prefix = args.live.prefix.as_ref().map(bytes).unwrap_or_default();
    let mut import = Import::new(&session.client, format, prefix);
    if args.dry_run {
        // The bar would overwrite the lines.
        bar.set_draw_target(indicatif::ProgressDrawTarget::hidden());
        import.preview = Some(Preview::new(session).await);
    }
    let result = import.read(&mut source).await;
    bar.finish_and_clear();
    if let Source::Flat(flat) = &source {
        flat.warnings().for_each(|warning| warn(&format!("warning: {warning}")));
        if result.is_ok() && import.read == 0 {
            warn(&format!("warning: {name} contains no keys: check the program that wrote it"));
        }
    }
    if let Err(CliError::ReaderGone) = result {
        return result;
    }
    result.map_err(|error| error.reworded(format!("{error}; {} before", import.so_far())))?;
    if let Some(lost) = import.lost.warning() {
        warn(&lost);
    }
    if import.outside > 0 {
        if import.outside == import.read {
            return Err(CliError::Failed(format!(
                "no key of {name} starts with the prefix: check --prefix. {ONLY_SELECTS}"
            )));
        }
        warn(&format!(
            "keys outside of --prefix are not imported: {}. {ONLY_SELECTS}",
            import.outside
        ));
    }
    // `consul kv import` also accepts objects without `flags`, which cannot be told from those of metcd.
    if format == FileFormat::Json && import.lost.looks_encoded == Some(true) && !source.needs_an_end(import.read) {
        warn("warning: all stored values look like Base64. If the file is for Consul, add \"flags\": 0 to each object and import it again");
    }
    // Fail, so that a script does not mistake a partial restore for a complete one.
    let truncated = import.end.missing(source.needs_an_end(import.read), &import);
    let mut faults: Vec<String> = import
        .too_large()
        .into_iter()
        .chain(truncated.map(|why| format!("{name} {why}")))
        .collect();
    if let Some(preview) = &import.preview
        && let Some(Shortage { cause, remedy, .. }) = preview.space.shortage(session).await
    {
        faults.push(format!("{cause}. Before the import, {remedy}"));
    }
    if !faults.is_empty() {
        return Err(CliError::Failed(faults.join("; ")));
    }
    if let Some(preview) = &import.preview {
        let Counts {
            created,
            overwritten,
            unchanged,
            ..
        } = &preview.counts;
        let mut json = import.lost.with(json!(preview.counts));
        json["dry_run"] = true.into();
        let line = format!("dry run: {created} created, {overwritten} overwritten, {unchanged} unchanged");
        return session.show(
            &json,
            &line,
            [("CREATED", created), ("OVERWRITTEN", overwritten), ("UNCHANGED", unchanged)],
        );
    }
    let json = import.lost.with(json!({"imported": import.imported}));
    let line = format!("imported {} keys", import.imported);
    session.show(&json, &line, [("IMPORTED", &import.imported)])
}

/// Opens a file, or standard input for `-`. Also returns the size, or 0 if it is unknown.
fn open(path: &Path) -> io::Result<(Box<dyn Read>, u64)> {
    if path == Path::new("-") {
        return Ok((Box::new(io::stdin()), 0));
    }
    let file = File::open(path)?;
    let found = file.metadata()?;
    if found.is_dir() {
        // Opening a directory succeeds, but reading it fails.
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok((Box::new(file), found.len()))
}

/// The last item read, which determines whether the input is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// A key.
    Open,
    /// An end line, which must be the last item.
    Line,
    /// The end of a complete list.
    List,
    /// The end of an incomplete list, with the number of keys read and the total.
    Part(u64, u64),
}

impl End {
    /// Returns an error message if the input is incomplete.
    fn missing(self, needs_an_end: bool, import: &Import) -> Option<String> {
        let so_far = import.so_far();
        match self {
            Self::Line | Self::List => None,
            Self::Open if !needs_an_end => None,
            Self::Open if import.imported == 0 => Some("contains no keys and no end line: check the program that wrote it".to_owned()),
            // The export may be truncated at a line boundary.
            Self::Open => Some(format!(
                "has no end line and may be a truncated export. Its {so_far}. If it is complete, append \
                 {{\"end\":true}}"
            )),
            Self::Part(read, count) => Some(format!(
                "is a list with {read} of {count} keys. Its {so_far}. To get all keys, use metcd export, or \
                 etcdctl get without --limit"
            )),
        }
    }
}

/// Counts the keys with attributes that cannot be imported.
#[derive(Debug, Default)]
struct Lost {
    leases: u64,
    /// Skipped entries of lock and election queues.
    locks: u64,
    flags: u64,
    namespaces: u64,
    /// All values so far are Base64 of text. `None` before the first value.
    looks_encoded: Option<bool>,
}

impl Lost {
    fn add(&mut self, entry: &Entry) {
        self.leases += u64::from(entry.had_lease);
        self.flags += u64::from(entry.had_flags);
        self.namespaces += u64::from(entry.had_namespace);
        if self.looks_encoded != Some(false) {
            self.looks_encoded = entry.looks_encoded().or(self.looks_encoded);
        }
    }

    fn parts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let parts = [
            ("leases", self.leases),
            ("locks", self.locks),
            ("flags", self.flags),
            ("namespaces", self.namespaces),
        ];
        parts.into_iter().filter(|(_, count)| *count > 0)
    }

    fn warning(&self) -> Option<String> {
        let parts: Vec<String> = self
            .parts()
            .map(|(what, count)| match what {
                "locks" => format!("keys of locks and elections are not imported, because they would have no holder: {count}"),
                "leases" => format!(
                    "leases are not imported, affected keys: {count}. These keys are written without a lease and never expire, even after \
                     their owner has stopped. `metcd restore --prefix` undoes a mistake and skips such keys"
                ),
                _ => format!("{what} are not imported, affected keys: {count}"),
            })
            .collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Adds the non-zero counts to the JSON summary.
    fn with(&self, mut summary: Value) -> Value {
        let lost: Map<String, Value> = self.parts().map(|(what, count)| (what.to_owned(), count.into())).collect();
        if let (Value::Object(summary), false) = (&mut summary, lost.is_empty()) {
            summary.insert("not_imported".to_owned(), lost.into());
        }
        summary
    }
}

/// Writes the items of a source.
struct Import {
    writer: BatchWriter,
    /// Set in a dry run.
    preview: Option<Preview>,
    prefix: Vec<u8>,
    /// The input has names instead of keys, so `prefix` precedes each of them.
    adds_prefix: bool,
    /// Number of keys that were skipped, because they do not start with `prefix`.
    outside: u64,
    /// The origin of a write is its line number.
    batch: Batch<u64>,
    /// Number of keys that the server has rejected for their size.
    oversized: u64,
    read: u64,
    imported: u64,
    lost: Lost,
    end: End,
    /// Reject input in which no key has a value. Cleared by the first value.
    needs_values: bool,
    /// Number of keys without a value.
    without_value: u64,
}

impl Import {
    fn new(client: &Client, format: FileFormat, prefix: &[u8]) -> Import {
        Import {
            // A repeated put has the same effect, and a full idempotency table would stop the writes of other clients.
            writer: BatchWriter::new(client.clone().without_idempotency_keys()),
            preview: None,
            prefix: prefix.to_vec(),
            adds_prefix: matches!(format, FileFormat::Env | FileFormat::Properties),
            outside: 0,
            batch: Batch::default(),
            oversized: 0,
            read: 0,
            imported: 0,
            lost: Lost::default(),
            end: End::Open,
            needs_values: format != FileFormat::Etcd,
            without_value: 0,
        }
    }

    async fn read<R: io::BufRead>(&mut self, source: &mut Source<R>) -> Result<(), CliError> {
        let wrong = |InputError { line, why }| CliError::Failed(format!("line {line}: {why}"));
        while let Some((line, item)) = source.next().map_err(wrong)? {
            self.take(line, item).await?;
        }
        let last = std::mem::take(&mut self.batch);
        self.write(&last).await
    }

    async fn take(&mut self, line: u64, item: Item) -> Result<(), CliError> {
        let wrong = |why: String| Err(CliError::Failed(format!("line {line}: {why}")));
        match item {
            Item::ListEnd(_) if self.end == End::Line => Ok(()),
            _ if self.end == End::Line => wrong("unexpected input after the end line".to_owned()),
            Item::End(Some(count)) if count != self.read => wrong(format!("expected {count} keys, found {}", self.read)),
            Item::End(_) => {
                self.end = End::Line;
                Ok(())
            }
            Item::ListEnd(part) => {
                self.end = part.map_or(End::List, |(read, count)| End::Part(read, count));
                Ok(())
            }
            Item::Entry(entry) if entry.key.is_empty() => wrong("the key is empty".to_owned()),
            Item::Entry(entry) => {
                if self.end == End::List {
                    self.end = End::Open;
                }
                self.add(line, entry).await
            }
        }
    }

    async fn add(&mut self, number: u64, mut entry: Entry) -> Result<(), CliError> {
        self.read += 1;
        if self.adds_prefix {
            entry.key = [&self.prefix[..], &entry.key[..]].concat();
        }
        if !entry.key.starts_with(&self.prefix) {
            self.outside += 1;
            return Ok(());
        }
        // Without its lease, an entry would block the clients of etcd permanently.
        if entry.had_lease && crate::v1::lock_of_entry(&entry.key, entry.lease, 1).is_some() {
            self.lost.locks += 1;
            return Ok(());
        }
        self.lost.add(&entry);
        let has_value = entry.value.is_some();
        let value = entry.value.unwrap_or_default().into();
        let write = Write {
            key: entry.key.into(),
            change: match entry.ttl {
                Some(ttl) => Change::Expiring { value, ttl },
                None => Change::Put { value, lease: 0 },
            },
            expected_revision: None,
            origin: number,
        };
        if let Some(full) = self.batch.push(write) {
            self.write(&full).await?;
        }
        self.without_value += u64::from(!has_value);
        self.needs_values &= !has_value;
        Ok(())
    }

    async fn write(&mut self, batch: &Batch<u64>) -> Result<(), CliError> {
        if self.needs_values && self.without_value > 0 {
            return Err(CliError::failed(
                "no key has a value: run etcdctl without --keys-only, or use --format etcd if all values are empty",
            ));
        }
        let count = |write: &Write<u64>, result| {
            let KeyResult::TooLarge(why) = result else {
                self.imported += 1;
                return;
            };
            self.oversized += 1;
            if self.oversized <= NAMED {
                warn(&format!("not imported: {}: {why}", described(write)));
            }
        };
        if let Some(preview) = &mut self.preview {
            return preview.add(batch, count).await;
        }
        self.writer.write(batch, count).await.map_err(|BatchError { first, last, error }| {
            let error = match Shortage::of_error(&error) {
                Some(Shortage { cause, remedy, .. }) => CliError::Failed(format!(
                    "{cause}: {remedy}. If the input is an export of an earlier revision, do not compact the history before it is in a file"
                )),
                None => error.into(),
            };
            error.reworded(match first.origin == last.origin {
                true => format!("{}: {error}", described(first)),
                false => format!("lines {} to {}: {error}", first.origin, last.origin),
            })
        })
    }

    fn so_far(&self) -> String {
        let verb = if self.preview.is_some() { "would be" } else { "were" };
        format!("{} keys {verb} imported", self.imported)
    }

    /// Returns an error message if keys were skipped.
    fn too_large(&self) -> Option<String> {
        let oversized = self.oversized;
        let so_far = self.so_far();
        (oversized > 0).then(|| {
            format!(
                "{oversized} keys are too large for this cluster, and {so_far}: for large values, raise \
                 limits.max_value_bytes and repeat the import"
            )
        })
    }
}

/// Identifies a write without showing its value.
fn described(write: &Write<u64>) -> String {
    let (line, key) = (write.origin, shortened(&write.key));
    let bytes = write.change.value().map_or(0, |value| value.len());
    match write.change {
        Change::Expiring { ttl, .. } => format!("line {line}, key {key}, ttl {}, a value of {bytes} bytes", format_duration(ttl)),
        Change::Put { .. } | Change::Delete => format!("line {line}, key {key}, a value of {bytes} bytes"),
    }
}
