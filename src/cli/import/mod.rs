//! `metcd import`: writes the keys of an export, of the output of etcd or Consul, or of a hand-written file.
//!
//! ```text
//! file → text (UTF-8) → lists, flat or table (entries) → transactions
//! ```
//!
//! *Invariants*
//! - Settings are read once, to their end. JSON lists are streamed, with one transaction in memory.
//! - Settings and regular files are checked in a pass that finds their errors, and writes nothing.
//! - An import that fails after a write prints the command that undoes it.
//! - No data is dropped silently. Unknown fields and truncated exports are errors, and unsupported attributes cause a warning.

mod check;
mod detect;
mod entry;
mod env;
mod files;
mod flat;
mod input;
mod json;
mod leased;
mod lists;
mod live;
mod permissions;
mod preview;
mod settings;
mod table;
pub(super) mod undo;

use std::io::{self, BufReader, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use encoding_rs::{Encoding, UTF_8};
use metcd_client::text::{Fault, InvalidText, TextReader};
use metcd_core::units::format_duration;
use serde::Serialize;
use serde_json::{Map, Value, json};

use self::check::Check;
use self::entry::{Dialect, Entry};
pub(super) use self::files::{FileArgs, Unread};
use self::input::Input;
use self::json::InputError;
use self::leased::LiveLeases;
use self::lists::{Item, Lists, Pages};
use self::live::LiveArgs;
use self::preview::{Counts, Preview};
use self::settings::Settings;
use self::table::TableArgs;
use self::undo::Undo;
use super::CliError;
use super::changes::batch::{Batch, BatchError, BatchWriter, Change, KeyResult, Write, can_fit};
use super::changes::consent;
use super::changes::show::Effect;
use super::changes::space::Shortfall;
use super::client::Session;
use super::client::args::bytes;
use super::io::foreign::{self, Foreign};
use super::io::output::{hint, shortened, warn};
use super::io::progress::{Unit, progress};
use crate::cli::error::Message;

/// The flag of `consul kv import` adds its prefix.
const ONLY_SELECTS: &str = "In this format, --prefix selects keys. Only the formats env and properties put it before each name";
const NOTHING_IMPORTED: &str = "no keys were imported";
/// Number of skipped keys that are named for each cause.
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
  metcd import settings.env --prefix app/ --dry-run
  metcd import app.properties --prefix app/ --skip-unchanged
  metcd import --format json-map settings.json
  metcd import table.csv --encoding windows-1251
  metcd import --from-etcd http://10.0.0.1:2379

JSON input is the output of metcd export, metcd ls, etcdctl or consul, or a sequence or array of objects like \
{\"key\":\"a\",\"value\":\"b\",\"ttl\":\"30s\"}. If the output of metcd export lacks its last line, {\"end\":true}, it counts as \
truncated and the exit code is 1.

Existing keys are overwritten. A ttl starts at the import. With the ttl of an export, only a missing key is written. An entry without a ttl is skipped if it had a lease. It is also \
skipped, with exit code 1, if its key has a lease in the cluster and you can read that key. Without read permission, the import warns, \
detaches the key from its lease, and skips each entry with the ttl of an export.

The formats env, properties, json-map and csv hold settings. If they repeat a key, only its last value is written, and a warning names \
the key. YAML, TOML and other nested files are not converted to keys. Store such a file as one value: metcd put KEY - <FILE

Settings and regular files are read to their end and checked before the first write. Settings are limited to 64 MiB. JSON lists have no \
limit, and from a pipe, they are written while they are read. An import that fails after a write prints the command that undoes it.

An import is not atomic, and can write a key twice after a lost response. It skips values that are too large. \
A dry run needs read permission, and checks the space.

In an env file, $ is not expanded, and # starts a comment only after whitespace. Double quotes resolve \\n, \\r and \\t, and single \
quotes resolve nothing. An ambiguous line, such as one with ${HOST}, is an error, and so is other shell code. Write '${HOST}' for text.")]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    input: InputArgs,
    /// Print the keys that would be created or overwritten, and write nothing.
    #[arg(long, conflicts_with = "from_etcd")]
    dry_run: bool,
    /// Write only the keys that differ, so that the others cause no watch event. Needs read permission.
    #[arg(long, conflicts_with = "from_etcd")]
    skip_unchanged: bool,
    /// Confirm an empty --prefix, which does not restrict the import, and that --from-etcd compacts the existing history. Required without a terminal.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    live: LiveArgs,
}

/// The file of `import` and `sync`.
#[derive(Debug, Args)]
pub(super) struct InputArgs {
    /// Input file [default: standard input].
    #[arg(default_value = "-", hide_default_value = true)]
    pub(super) file: PathBuf,
    /// Input format [default: csv for *.csv and *.tsv, env for *.env and .env.*, properties for *.properties, otherwise json].
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<FileFormat>,
    /// Encoding of input without a byte-order mark, such as windows-1252, shift_jis or utf-16le [default: utf-8].
    #[arg(long, value_name = "LABEL", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    #[command(flatten)]
    table: TableArgs,
}

fn encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes()).ok_or(
        "expected a label of the WHATWG Encoding Standard, such as windows-1252, shift_jis or utf-16le. Convert other encodings with iconv",
    )
}

impl InputArgs {
    /// Selects the format of a file that starts with `head`.
    fn format(&self, head: &str) -> Result<FileFormat, CliError> {
        let format = self.format.unwrap_or_else(|| detect::format(&self.file, head));
        if self.table.is_set() && format != FileFormat::Csv {
            return Err(CliError::usage("--delimiter and --header-line require --format csv"));
        }
        Ok(format)
    }

    fn text<R: io::BufRead>(&self, bytes: R) -> TextReader<R> {
        TextReader::with_encoding(bytes, self.encoding.unwrap_or(UTF_8))
    }

    /// Selects the format of the input, and rejects input that has none.
    fn format_of(&self, input: &Input, outcome: &str) -> Result<FileFormat, CliError> {
        if let Some(Foreign { what, way }) = foreign::recognise(input.head()) {
            return Err((Message::from(format!("{} is {what}: ", input.name)) + Message::of_commands(way.iter().copied())).into());
        }
        let mut head = Vec::new();
        // The head can end within a character, so the first pass reports invalid bytes. An early NUL would hide the format.
        if let Err(error) = self.text(input.head()).read_to_end(&mut head)
            && InvalidText::of(&error).is_some_and(|invalid| invalid.line == 1 && invalid.fault == Fault::Nul)
        {
            return Err(before_any_write(InputError::of_read(1, &error), outcome));
        }
        let head = String::from_utf8_lossy(&head);
        let format = self.format(&head)?;
        if !format.has_settings() {
            detect::expect_json(&self.file, &head).map_err(|error| before_any_write(error, outcome))?;
        }
        Ok(format)
    }

    /// Decodes the input for one pass.
    fn lines<R: Read>(&self, bytes: R) -> impl io::BufRead + use<R> {
        BufReader::new(self.text(BufReader::with_capacity(READ_BYTES, bytes)))
    }
}

/// `outcome` states, in the terms of the command, that no key has changed.
fn before_any_write(InputError { line, why }: InputError, outcome: &str) -> CliError {
    CliError::Failed(format!("line {line}: {why}; {outcome}"))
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
    /// A table with the headings key, value and optionally ttl. With --header-line, also its first two columns.
    Csv,
}

impl FileFormat {
    /// Whether the input describes one state, in which a later entry overrides an earlier one. A list of objects is a sequence of writes.
    fn has_settings(self) -> bool {
        matches!(self, Self::Env | Self::Properties | Self::JsonMap | Self::Csv)
    }

    /// Whether the input has names instead of keys, so that `--prefix` precedes each of them.
    fn has_names(self) -> bool {
        matches!(self, Self::Env | Self::Properties)
    }

    fn dialect(self) -> Option<Dialect> {
        match self {
            Self::Etcd => Some(Dialect::Etcd),
            Self::Metcd => Some(Dialect::Metcd),
            Self::Json | Self::Env | Self::Properties | Self::JsonMap | Self::Csv => None,
        }
    }
}

pub(crate) async fn run(session: &Session, args: &ImportArgs) -> Result<(), CliError> {
    if let Some(prefix) = &args.live.prefix
        && !args.dry_run
    {
        consent::confirm_prefix(bytes(prefix), args.yes, "lets the import change each key of the cluster")?;
    }
    if let Some(urls) = &args.live.from_etcd {
        return live::run(session, &args.live, urls, args.yes).await;
    }
    // Report a usage error before the input is read.
    args.input.format("")?;
    if args.input.file == Path::new("-") && io::stdin().is_terminal() {
        hint("reading keys from the terminal: finish with Ctrl-D");
    }
    let mut input = Input::open(&args.input.file)?;
    let format = args.input.format_of(&input, NOTHING_IMPORTED)?;
    let mut settings = None;
    if format.has_settings() {
        let prefix = args.live.prefix.as_ref().map(bytes).unwrap_or_default();
        settings = Some(args.input.settings(format, &mut input, prefix, NOTHING_IMPORTED)?);
    }
    let settings = settings.as_ref();
    if format.has_names() && settings.is_some_and(Vec::is_empty) {
        warn(&format!(
            "warning: {} contains no keys: check the program that wrote it",
            input.name
        ));
    }
    if args.dry_run {
        let preview = Preview::new(session, args.skip_unchanged, format.has_settings()).await;
        let mut import = Import::new(session, args, format, settings, Sink::Preview(preview));
        import.pass(&input).await?;
        return import.finish();
    }
    if settings.is_some() || input.is_repeatable() {
        let mut first = Import::new(session, args, format, settings, Sink::Check(Check::new(session)));
        first.pass(&input).await?;
        if matches!(&first.sink, Sink::Check(check) if check.needs_another_pass()) {
            Import::new(session, args, format, settings, first.sink).pass(&input).await?;
        }
    }
    // A repeated put has the same effect, and a full idempotency table would stop the writes of other clients.
    let writer = BatchWriter::new(session.client.clone().without_idempotency_keys());
    let mut import = Import::new(session, args, format, settings, Sink::Cluster { writer, undo: None });
    let result = import.pass(&input).await;
    if result.is_err()
        && let Sink::Cluster { undo: Some(undo), .. } = &import.sink
    {
        undo.print();
    }
    result?;
    import.finish()
}

/// The last item read, which determines whether the input is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// A key.
    Open,
    /// An end line, which must be the last item.
    Line,
    /// The end of a list.
    List,
}

impl End {
    /// Returns an error message if the input is incomplete.
    fn missing<R>(self, lists: &Lists<R>, import: &Import<'_>) -> Option<String> {
        let so_far = match import.sink {
            Sink::Check(_) => String::new(),
            Sink::Preview(_) | Sink::Cluster { .. } => format!(" Its {}.", import.so_far()),
        };
        if let Some(Pages { read, count, .. }) = &lists.incomplete {
            let total = if count > read { count.to_string() } else { "its".to_owned() };
            return Some(format!(
                "has a list with {read} of {total} keys.{so_far} To get all keys, use metcd export, or \
                 etcdctl get without --limit"
            ));
        }
        match self {
            Self::Line => None,
            // Empty JSON input usually comes from a failed export.
            Self::Open if import.read == 0 => Some("contains no keys and no end line: check the program that wrote it".to_owned()),
            // The export may be truncated at a line boundary.
            Self::Open | Self::List if lists.is_export => Some(format!(
                "has no end line and may be a truncated export.{so_far} If it is complete, append \
                 {{\"end\":true}}"
            )),
            Self::Open | Self::List => None,
        }
    }
}

/// Counts the keys that are skipped for their lease, and the imported keys that lose an attribute.
#[derive(Debug, Default)]
struct Lost {
    leases: u64,
    /// Keys that have a lease in the cluster.
    live_leases: u64,
    /// Existing keys whose entry has the TTL of an export. No permanent value is lost.
    existing: u64,
    sessions: u64,
    flags: u64,
    namespaces: u64,
    /// All values so far are Base64 of text. `None` before the first value.
    looks_encoded: Option<bool>,
}

impl Lost {
    fn add(&mut self, entry: &Entry) {
        self.sessions += u64::from(entry.had_session);
        self.flags += u64::from(entry.had_flags);
        self.namespaces += u64::from(entry.had_namespace);
        if self.looks_encoded != Some(false) {
            self.looks_encoded = entry.looks_encoded().or(self.looks_encoded);
        }
    }

    fn parts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let parts = [
            ("leases", self.leases),
            ("live_leases", self.live_leases),
            ("existing", self.existing),
            ("sessions", self.sessions),
            ("flags", self.flags),
            ("namespaces", self.namespaces),
        ];
        parts.into_iter().filter(|(_, count)| *count > 0)
    }

    fn warning(&self) -> Option<String> {
        let parts: Vec<String> = self
            .parts()
            .filter(|(what, _)| *what != "live_leases")
            .map(|(what, count)| match what {
                "leases" => format!(
                    "not imported: {count} keys had a lease, and would never expire without it. To keep such a key, add a field such as \
                     \"ttl\":\"1h\" to its line in an export of metcd, or write it with `metcd put`"
                ),
                "existing" => format!(
                    "not imported: {count} keys with an exported TTL already exist, or cannot be read. To replace such a key, remove \
                     the field `lease` from its entry"
                ),
                _ => format!("{what} are not imported, affected keys: {count}"),
            })
            .collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Returns the end of the summary line.
    fn skipped(&self) -> String {
        match self.leases + self.live_leases + self.existing {
            0 => String::new(),
            count => format!(", {count} skipped"),
        }
    }

    /// Adds the non-zero counts to the JSON summary.
    fn with<C>(&self, counts: C) -> Summary<C> {
        Summary {
            counts,
            not_imported: self.parts().map(|(what, count)| (what.to_owned(), count.into())).collect(),
            unchanged: None,
            dry_run: false,
        }
    }
}

/// The JSON output of an import.
#[derive(Serialize)]
struct Summary<C> {
    #[serde(flatten)]
    counts: C,
    #[serde(skip_serializing_if = "Map::is_empty")]
    not_imported: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unchanged: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

/// The receiver of the batches of one pass.
enum Sink {
    Check(Check),
    Preview(Preview),
    Cluster {
        writer: BatchWriter,
        /// Set before the first write.
        undo: Option<Undo>,
    },
}

/// One pass over the input.
struct Import<'a> {
    session: &'a Session,
    args: &'a ImportArgs,
    format: FileFormat,
    /// `None` for JSON lists, which each pass reads again.
    settings: Option<&'a Settings>,
    sink: Sink,
    prefix: Vec<u8>,
    /// Number of keys that were skipped, because they do not start with `prefix`.
    outside: u64,
    /// The origin of a write is its line number.
    batch: Batch<u64>,
    /// Number of keys that the server has rejected for their size.
    oversized: u64,
    /// A higher limit admits one of them.
    can_fit: bool,
    read: u64,
    imported: u64,
    /// Number of keys that `--skip-unchanged` has skipped.
    unchanged: u64,
    lost: Lost,
    live_leases: LiveLeases,
    end: End,
    /// Reject input in which no key has a value. Cleared by the first value.
    needs_values: bool,
    /// Number of keys without a value.
    without_value: u64,
}

impl<'a> Import<'a> {
    fn new(session: &'a Session, args: &'a ImportArgs, format: FileFormat, settings: Option<&'a Settings>, sink: Sink) -> Import<'a> {
        Import {
            session,
            args,
            format,
            settings,
            sink,
            prefix: args.live.prefix.as_ref().map(bytes).unwrap_or_default().to_vec(),
            outside: 0,
            batch: Batch::default(),
            oversized: 0,
            can_fit: false,
            read: 0,
            imported: 0,
            unchanged: 0,
            lost: Lost::default(),
            live_leases: LiveLeases::default(),
            end: End::Open,
            needs_values: args.input.format != Some(FileFormat::Etcd),
            without_value: 0,
        }
    }

    /// Reads the whole input.
    async fn pass(&mut self, input: &Input) -> Result<(), CliError> {
        let label = if matches!(self.sink, Sink::Check(_)) { "check" } else { "import" };
        let bar = match self.settings {
            Some(settings) => progress(label, Unit::Keys, settings.len() as u64),
            None => progress(label, Unit::Bytes, input.size),
        };
        if self.args.dry_run {
            // The bar would overwrite the lines.
            bar.set_draw_target(indicatif::ProgressDrawTarget::hidden());
        }
        let mut lists = None;
        let result = match self.settings {
            Some(settings) => {
                let items = settings.iter().map(|(line, entry)| Ok((*line, Item::Entry(entry.clone()))));
                self.read(&mut bar.wrap_iter(items)).await
            }
            None => {
                let text = self.args.input.lines(bar.wrap_read(input.reader()?));
                let lists = lists.insert(Lists::new(text, self.format.dialect()));
                self.read(&mut std::iter::from_fn(|| lists.next().transpose())).await
            }
        };
        bar.finish_and_clear();
        match (result, &self.sink) {
            (Ok(()), _) => self.conclude(&input.name, lists.as_ref()).await,
            (Err(CliError::ReaderGone), _) => Err(CliError::ReaderGone),
            (Err(error), Sink::Check(_)) => Err(error.between("", &format!("; {NOTHING_IMPORTED}"))),
            (Err(error), _) => Err(error.between("", &format!("; {} before", self.so_far()))),
        }
    }

    /// Reports the warnings and the errors that depend on the whole input.
    async fn conclude<R>(&mut self, name: &str, lists: Option<&Lists<R>>) -> Result<(), CliError> {
        if self.outside > 0 && self.outside == self.read {
            return Err(CliError::Failed(format!(
                "no key of {name} starts with the prefix: check --prefix. {ONLY_SELECTS}"
            )));
        }
        let is_check = matches!(self.sink, Sink::Check(_));
        if !is_check {
            self.warn_of_omissions(self.format == FileFormat::Json && lists.is_some_and(|lists| !lists.has_metadata));
        }
        // Fail, so that a script does not mistake a partial restore for a complete one.
        let truncated = lists
            .and_then(|lists| self.end.missing(lists, self))
            .map(|why| format!("{name} {why}"));
        let mut faults = Vec::from_iter(self.too_large().into_iter().chain(truncated).map(Message::from));
        let shortage = match &mut self.sink {
            Sink::Check(check) => check.shortage().await,
            Sink::Preview(preview) => preview.space.shortage(self.session).await,
            Sink::Cluster { .. } => None,
        };
        if let Some(Shortfall { cause, remedy, .. }) = shortage {
            faults.push(Message::from(cause).then(".", "Before the import, ") + remedy);
        }
        match faults.into_iter().reduce(|earlier, fault| earlier + "; " + fault) {
            None => Ok(()),
            Some(faults) if is_check => Err((faults + "; " + NOTHING_IMPORTED).into()),
            Some(faults) => Err(faults.into()),
        }
    }

    fn warn_of_omissions(&self, can_be_for_consul: bool) {
        if let Some(lost) = self.lost.warning() {
            warn(&lost);
        }
        if self.outside > 0 {
            warn(&format!(
                "keys outside of --prefix are not imported: {}. {ONLY_SELECTS}",
                self.outside
            ));
        }
        // `consul kv import` also accepts objects without `flags`, which cannot be told from those of metcd.
        if can_be_for_consul && self.lost.looks_encoded == Some(true) {
            warn(
                "warning: all stored values look like Base64. If the file is for Consul, add \"flags\": 0 to each object and import it again",
            );
        }
    }

    /// Prints the summary. Fails if a permanent value of the input is skipped.
    fn finish(&self) -> Result<(), CliError> {
        self.show()?;
        match self.lost.live_leases {
            0 => Ok(()),
            count => Err(CliError::Failed(format!(
                "{count} keys are attached to a live lease and are skipped, because they would never expire. To replace such a key, \
                 delete it and repeat the import, or give its entry a ttl"
            ))),
        }
    }

    fn show(&self) -> Result<(), CliError> {
        if let Sink::Preview(preview) = &self.sink {
            return self.show_dry_run(&preview.counts);
        }
        let Import { imported, unchanged, .. } = self;
        let mut json = self.lost.with(json!({"imported": imported}));
        let skipped = self.lost.skipped();
        if !self.args.skip_unchanged {
            let line = format!("imported {imported} keys{skipped}");
            return self.session.show(&json, &line, [("IMPORTED", imported)]);
        }
        json.unchanged = Some(*unchanged);
        let line = format!("imported {imported} keys, {unchanged} unchanged{skipped}");
        self.session.show(&json, &line, [("IMPORTED", imported), ("UNCHANGED", unchanged)])
    }

    fn show_dry_run(&self, counts: &Counts) -> Result<(), CliError> {
        let Counts {
            created,
            overwritten,
            unchanged,
            ..
        } = counts;
        if *unchanged > 0 && !self.args.skip_unchanged {
            warn(&format!(
                "note: the import writes the {unchanged} unchanged keys again, and watches get an event for each. --skip-unchanged \
                 skips them"
            ));
        }
        let mut json = self.lost.with(counts);
        json.dry_run = true;
        let skipped = self.lost.skipped();
        let line = format!("dry run: {created} created, {overwritten} overwritten, {unchanged} unchanged{skipped}");
        self.session.show(
            &json,
            &line,
            [("CREATED", created), ("OVERWRITTEN", overwritten), ("UNCHANGED", unchanged)],
        )
    }

    async fn read(&mut self, items: &mut impl Iterator<Item = Result<(u64, Item), InputError>>) -> Result<(), CliError> {
        let wrong = |InputError { line, why }| CliError::Failed(format!("line {line}: {why}"));
        for item in items {
            let (line, item) = item.map_err(wrong)?;
            self.take(line, item).await?;
        }
        let last = std::mem::take(&mut self.batch);
        self.write(last).await
    }

    async fn take(&mut self, line: u64, item: Item) -> Result<(), CliError> {
        let wrong = |why: String| Err(CliError::Failed(format!("line {line}: {why}")));
        match item {
            Item::ListEnd if self.end == End::Line => Ok(()),
            _ if self.end == End::Line => wrong("unexpected input after the end line".to_owned()),
            Item::End(Some(count)) if count != self.read => wrong(format!("expected {count} keys, found {}", self.read)),
            Item::End(_) => {
                self.end = End::Line;
                Ok(())
            }
            Item::ListEnd => {
                self.end = End::List;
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

    async fn add(&mut self, number: u64, entry: Entry) -> Result<(), CliError> {
        self.read += 1;
        if !entry.key.starts_with(&self.prefix) {
            self.outside += 1;
            return Ok(());
        }
        let has_value = entry.value.is_some();
        // The owner of a lock or a registration can have exited, and nothing would delete the copy.
        if entry.had_lease && entry.ttl.is_none() {
            self.lost.leases += 1;
            self.needs_values &= !has_value;
            return match self.sink {
                Sink::Preview(_) => Effect::Skip.print(self.session, &entry.key),
                Sink::Check(_) | Sink::Cluster { .. } => Ok(()),
            };
        }
        self.lost.add(&entry);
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
        let copy = (entry.had_lease && entry.has_numeric_ttl && !matches!(self.sink, Sink::Check(_))).then(|| write.key.clone());
        if let Some(full) = self.batch.push(write) {
            self.write(full).await?;
        }
        self.live_leases.copies.extend(copy);
        self.without_value += u64::from(!has_value);
        self.needs_values &= !has_value;
        Ok(())
    }

    async fn write(&mut self, mut batch: Batch<u64>) -> Result<(), CliError> {
        if self.needs_values && self.without_value > 0 {
            return Err(CliError::failed(
                "no key has a value: run etcdctl without --keys-only, or use --format etcd if all values are empty",
            ));
        }
        if self.args.skip_unchanged && !self.args.dry_run {
            self.unchanged += preview::skip_unchanged(self.session, &mut batch).await?;
        }
        if !matches!(self.sink, Sink::Check(_)) {
            self.skip_leased(&mut batch).await?;
        }
        if batch.writes().is_empty() {
            return Ok(());
        }
        let count = |write: &Write<u64>, result| {
            let KeyResult::TooLarge(why) = result else {
                self.imported += 1;
                return;
            };
            self.oversized += 1;
            self.can_fit |= can_fit(&write.key, &write.change);
            if self.oversized <= NAMED {
                warn(&format!("not imported: {}: {why}", described(write)));
            }
        };
        let (writer, undo) = match &mut self.sink {
            Sink::Check(check) => return check.add(&batch, count).await,
            Sink::Preview(preview) => return preview.add(&batch, count).await,
            Sink::Cluster { writer, undo } => (writer, undo),
        };
        let undo = match undo {
            Some(undo) => undo,
            None => undo.insert(Undo::begin(self.session).await?),
        };
        undo.write(writer, &batch, count)
            .await
            .map_err(|BatchError { first, last, error }| {
                let error = match Shortfall::of_error(self.session, &error) {
                    Some(shortfall) => CliError::from(shortfall)
                        .with_remedy("If the input is an export of an earlier revision, do not compact the history before it is in a file"),
                    None => error.into(),
                };
                let place = match first.origin == last.origin {
                    true => format!("{}: ", described(first)),
                    false => format!("lines {} to {}: ", first.origin, last.origin),
                };
                error.between(&place, "")
            })
    }

    /// Removes the writes that would detach an existing key from its lease, or let it expire with an exported TTL.
    async fn skip_leased(&mut self, batch: &mut Batch<u64>) -> Result<(), CliError> {
        for key in self.live_leases.find(self.session, batch).await? {
            let is_copy = batch
                .writes()
                .iter()
                .any(|write| write.key == key && matches!(write.change, Change::Expiring { .. }));
            batch.retain(|write| write.key != key);
            self.lost.existing += u64::from(is_copy);
            self.lost.live_leases += u64::from(!is_copy);
            if self.args.dry_run {
                Effect::Skip.print(self.session, &key)?;
            } else if !is_copy && self.lost.live_leases <= NAMED {
                warn(&format!("not imported: the key {} is attached to a live lease", shortened(&key)));
            }
        }
        Ok(())
    }

    fn so_far(&self) -> String {
        let verb = if self.args.dry_run { "would be" } else { "were" };
        format!("{} keys {verb} imported", self.imported)
    }

    /// Returns an error message if keys were skipped.
    fn too_large(&self) -> Option<String> {
        let oversized = self.oversized;
        if oversized == 0 {
            return None;
        }
        // Only the server knows the limit of values.
        if let Sink::Check(_) = self.sink {
            return Some(format!("{oversized} keys are too large for this cluster: shorten them"));
        }
        let remedy = match self.can_fit {
            true => "for large values, raise limits.max_value_bytes",
            false => "shorten them",
        };
        Some(format!(
            "{oversized} keys are too large for this cluster, and {}: {remedy} and repeat the import",
            self.so_far()
        ))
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
