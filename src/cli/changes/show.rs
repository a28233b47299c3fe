//! Prints differences: one line per key, a unified diff, or a summary.

use metcd_client::KeyValue;
use metcd_client::v1::set_bytes;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::batch::Write;
use super::compare::Difference;
use super::hunks::hunks;
use super::undo::{self, Deadline};
use crate::cli::client::Session;
use crate::cli::io::output::{Format, argument, colours, print_styled, visible, warn};
use crate::cli::{CliError, print};

/// Number of keys that a message names.
const NAMED: usize = 5;

/// The change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum Effect {
    Create,
    Overwrite,
    Delete,
    /// The key differs from its source, but is not written.
    Skip,
}

impl Effect {
    pub(in crate::cli) fn of(exists_before: bool, exists_after: bool) -> Effect {
        match (exists_before, exists_after) {
            (_, false) => Self::Delete,
            (false, true) => Self::Create,
            (true, true) => Self::Overwrite,
        }
    }

    fn verb(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Overwrite => "overwrite",
            Self::Delete => "delete",
            Self::Skip => "skip",
        }
    }

    /// Prints one line. JSON and tables have only the summary.
    pub(in crate::cli) fn print(self, session: &Session, key: &[u8]) -> Result<(), CliError> {
        match session.format {
            Format::Plain => print(&format!("{} {}\n", self.verb(), argument(key))),
            Format::Json | Format::Table => Ok(()),
        }
    }
}

/// A number of keys, with the first names. Serialized as the number.
#[derive(Debug, Default)]
pub(in crate::cli) struct Keys {
    pub(in crate::cli) count: u64,
    names: Vec<String>,
}

impl Keys {
    pub(in crate::cli) fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.names.len() < NAMED {
            self.names.push(argument(key));
        }
    }

    /// Prints `LEVEL: N keys (NAMES) TEXT` unless there are none.
    pub(in crate::cli) fn report(&self, level: &str, text: &str) {
        if self.count > 0 {
            warn(&format!("{level}: {self} {text}"));
        }
    }
}

impl std::fmt::Display for Keys {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let more = if self.count > NAMED as u64 { ", …" } else { "" };
        write!(out, "{} keys ({}{more})", self.count, self.names.join(", "))
    }
}

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.count)
    }
}

impl Difference {
    fn to_json_without_values(&self) -> Value {
        let mut object = json!({"action": self.effect().verb()});
        set_bytes(&mut object, "key", self.key());
        object
    }

    pub(in crate::cli) fn to_json(&self) -> Value {
        let mut object = self.to_json_without_values();
        for (name, kv) in [("from", &self.old), ("to", &self.new)] {
            kv.iter().for_each(|kv| set_bytes(&mut object, name, &kv.value));
        }
        object
    }

    /// Prints a unified diff. `absent` names a missing old version.
    pub(in crate::cli) fn print(&self, absent: Option<&str>) -> Result<(), CliError> {
        let name = |kv: &KeyValue| match kv.mod_revision {
            0 => visible(&kv.key, false),
            revision => format!("{} (revision {revision})", visible(&kv.key, false)),
        };
        let from = self.old.as_ref().map_or_else(|| absent.unwrap_or("/dev/null").to_owned(), name);
        let to = self.new.as_ref().map_or_else(|| "/dev/null".to_owned(), name);
        let values = [&self.old, &self.new].map(|kv| kv.as_ref().map_or(&[][..], |kv| &kv.value));
        if self.has_equal_values() {
            return Ok(());
        }
        if values.iter().any(|value| value.contains(&0) || str::from_utf8(value).is_err()) {
            let [old, new] = values.map(<[u8]>::len);
            return print(&format!("Binary values {from}, {old} bytes, and {to}, {new} bytes, differ\n"));
        }
        let [old, new] = values.map(|value| visible(value, true));
        let hunks = hunks(&old, &new);
        if hunks.is_empty() {
            // The only value is empty, or the escaped texts are equal.
            return print(&format!("Values {from} and {to} differ\n"));
        }
        let shown = format!("--- {from}\n+++ {to}\n{hunks}");
        let coloured = |(number, line): (usize, &str)| match (number, line.bytes().next()) {
            (0 | 1, _) => format!("\x1b[1m{line}\x1b[0m\n"),
            (_, Some(b'-')) => format!("\x1b[31m{line}\x1b[0m\n"),
            (_, Some(b'+')) => format!("\x1b[32m{line}\x1b[0m\n"),
            _ => format!("{line}\n"),
        };
        print_styled(&if colours() {
            shown.lines().enumerate().map(coloured).collect()
        } else {
            shown
        })
    }
}

/// The result of `sync` and `revert`.
#[derive(Default, Serialize)]
pub(in crate::cli) struct Report {
    pub(in crate::cli) created: u64,
    pub(in crate::cli) overwritten: u64,
    pub(in crate::cli) deleted: u64,
    pub(in crate::cli) unchanged: u64,
    pub(in crate::cli) skipped: u64,
    /// The revision after the last write.
    pub(in crate::cli) revision: Option<u64>,
    /// The command that undoes the writes.
    pub(in crate::cli) revert: Option<String>,
    pub(in crate::cli) revert_until: Deadline,
    /// The number of hidden names that a sync has omitted.
    pub(in crate::cli) hidden: u64,
    #[serde(skip)]
    pub(in crate::cli) deleted_keys: Keys,
    /// A dry run prints only the action and the key of each difference.
    #[serde(skip)]
    pub(in crate::cli) hides_values: bool,
    /// The written differences that precede the summary.
    #[serde(skip)]
    pub(in crate::cli) patch: Vec<Difference>,
}

/// The JSON output of a [`Report`].
#[derive(Serialize)]
struct Summary<'a> {
    #[serde(flatten)]
    report: &'a Report,
    dry_run: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_deleted: Option<&'a [String]>,
}

impl Report {
    pub(in crate::cli) fn count(&mut self, effect: Effect) {
        *match effect {
            Effect::Create => &mut self.created,
            Effect::Overwrite => &mut self.overwritten,
            Effect::Delete => &mut self.deleted,
            Effect::Skip => &mut self.skipped,
        } += 1;
    }

    pub(in crate::cli) fn add_write(&mut self, write: &Write<Effect>) {
        self.count(write.origin);
        if write.origin == Effect::Delete {
            self.deleted_keys.add(&write.key);
        }
    }

    /// Records the revision of the last transaction, and its revert unless earlier writes need another command.
    pub(in crate::cli) fn add_transaction(&mut self, session: &Session, revision: u64, writes: &[Write<Effect>]) {
        writes.iter().for_each(|write| self.add_write(write));
        self.revision = Some(revision);
        self.revert
            .get_or_insert(format!("metcd revert {revision}{}", undo::flags(session)));
    }

    /// Prints the summary. `planned` has the differences of a dry run.
    pub(in crate::cli) fn show(&mut self, session: &Session, planned: Option<&[Difference]>) -> Result<(), CliError> {
        planned.into_iter().flatten().for_each(|difference| self.count(difference.effect()));
        let mut json = Summary {
            report: self,
            dry_run: planned.is_some(),
            changes: None,
            first_deleted: None,
        };
        let to_json = |difference: &Difference| match self.hides_values {
            true => difference.to_json_without_values(),
            false => difference.to_json(),
        };
        let print_one = |difference: &Difference| match self.hides_values {
            true => print(&format!("{} {}\n", difference.effect().verb(), argument(difference.key()))),
            false => difference.print(None),
        };
        match (planned.or((!self.patch.is_empty()).then_some(&self.patch[..])), session.format) {
            (Some(planned), Format::Json) => json.changes = Some(planned.iter().map(to_json).collect()),
            (Some(planned), Format::Plain | Format::Table) => planned.iter().try_for_each(print_one)?,
            (None, _) => {}
        }
        let Report {
            created,
            overwritten,
            deleted,
            unchanged,
            skipped,
            revision,
            revert,
            revert_until,
            hidden,
            deleted_keys,
            ..
        } = &*self;
        let start = if planned.is_some() { "dry run" } else { "nothing written" };
        let start = revision.map_or(start.to_owned(), |revision| format!("revision {revision}"));
        let mut text = format!("{start}: {created} created, {overwritten} overwritten, {deleted} deleted, {unchanged} unchanged");
        text.extend((*skipped > 0).then(|| format!(", {skipped} skipped")));
        text.extend((*hidden > 0).then(|| format!(", {hidden} hidden")));
        if deleted_keys.count > 0 {
            text += &format!("\ndeleted {deleted_keys}");
            json.first_deleted = Some(&deleted_keys.names);
        }
        text.extend(revert.iter().map(|command| format!("\n{}", revert_until.offer("this", command))));
        let undo = revert.as_deref().unwrap_or("-");
        session.show(
            &json,
            &text,
            [
                ("CREATED", created),
                ("OVERWRITTEN", overwritten),
                ("DELETED", deleted),
                ("SKIPPED", skipped),
                ("UNDO", &undo),
                ("UNTIL", &revert_until.0.as_deref().unwrap_or("-")),
            ],
        )
    }
}
