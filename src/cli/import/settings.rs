//! Reads a file of settings for `import` and `sync`, and selects the source of `sync`.

use std::collections::HashMap;

use metcd_client::KeyValue;

use super::entry::Entry;
use super::files::{FileArgs, Unread};
use super::flat::{Flat, Syntax};
use super::input::Input;
use super::json::InputError;
use super::lists::JsonMap;
use super::{FileFormat, InputArgs, NAMED, before_any_write, table};
use crate::cli::CliError;
use crate::cli::error::Message;
use crate::cli::io::output::{shortened, warn};

const NOTHING_WRITTEN: &str = "nothing was written";

/// The last entry of each key, with its line.
pub(super) type Settings = Vec<(u64, Entry)>;

impl InputArgs {
    /// Reads the input to its end. Watches must not receive a value that a later line overrides.
    pub(super) fn settings(&self, format: FileFormat, input: &mut Input, prefix: &[u8], outcome: &str) -> Result<Settings, CliError> {
        input.read_to_end(outcome)?;
        let (text, invalid) = (self.lines(input.reader()?), |error| before_any_write(error, outcome));
        let entries: Box<dyn Iterator<Item = Result<(u64, Entry), InputError>>> = match format {
            FileFormat::Env => Box::new(Flat::new(text, Syntax::Env)),
            FileFormat::Properties => Box::new(Flat::new(text, Syntax::Properties)),
            FileFormat::Csv => Box::new(table::read(text, &self.table).map_err(invalid)?.into_iter().map(Ok)),
            FileFormat::JsonMap | FileFormat::Json | FileFormat::Etcd | FileFormat::Metcd => {
                let mut map = JsonMap::new(text);
                Box::new(std::iter::from_fn(move || map.next().transpose()))
            }
        };
        // The order of a sorted file is kept, which spares a later sort its work.
        let (mut settings, mut positions, mut overridden) = (Settings::new(), HashMap::new(), Vec::new());
        for entry in entries {
            let (line, mut entry) = entry.map_err(invalid)?;
            if entry.key.is_empty() {
                return Err(invalid(InputError::new(line, "the key is empty")));
            }
            if format.has_names() {
                entry.key = [prefix, &entry.key].concat();
            }
            let index = *positions.entry(entry.key.clone()).or_insert(settings.len());
            match settings.get_mut(index) {
                Some(earlier) => overridden.push((index, std::mem::replace(earlier, (line, entry)).0, line)),
                None => settings.push((line, entry)),
            }
        }
        let has = |names: &[&str]| names.iter().any(|name| positions.contains_key(name.as_bytes()));
        let has_entry = has(&["key", "key_base64", "Key"]) && has(&["value", "value_base64", "Value"]);
        let is_only_an_end = matches!(&settings[..], [(_, end), (_, count)] if *end == Entry::new("end", "true") && count.key == b"count");
        // With an explicit format, `key` and `value` can be two settings.
        let is_list = self.format.is_none() || has(&["mod_revision", "ModifyIndex", "end"]) || !overridden.is_empty();
        if format == FileFormat::JsonMap && ((has_entry && is_list) || is_only_an_end) {
            let name = &input.name;
            return Err(CliError::from(Message::of_commands([
                format!("{name} looks like an export, and its fields are no settings: use `metcd import` without a format."),
                format!("The source of a sync comes from `metcd export --directory`; {outcome}"),
            ])));
        }
        for (index, earlier, line) in overridden.iter().take(NAMED as usize) {
            let key = shortened(&settings[*index].1.key);
            warn(&format!(
                "warning: the key {key} is repeated: line {line} overrides line {earlier}, and only the last value is used"
            ));
        }
        if let further @ 1.. = overridden.len().saturating_sub(NAMED as usize) {
            warn(&format!("warning: {further} further values are overridden"));
        }
        Ok(settings)
    }

    /// Returns the keys of a sync, with `prefix` before each name. Only a directory has unread parts.
    pub(in crate::cli) fn read_source(&self, prefix: &[u8], files: &FileArgs) -> Result<(Vec<KeyValue>, Option<Unread>), CliError> {
        files.check_source(&self.file)?;
        if self.file.is_dir() {
            if self.format.is_some() || self.encoding.is_some() || self.table.is_set() {
                return Err(CliError::usage(
                    "each file of a directory is one key: omit the flags of a format, or specify a file of settings",
                ));
            }
            return files.read(&self.file, prefix).map(|(keys, unread)| (keys, Some(unread)));
        }
        if self.format.is_some_and(|format| !format.has_settings()) {
            return Err(CliError::usage(
                "a sync reads settings: use --format env, properties, json-map or csv",
            ));
        }
        if files.exact {
            warn("warning: --exact has no effect with a file of settings");
        }
        let mut input = Input::open(&self.file)?;
        let format = self.format_of(&input, NOTHING_WRITTEN)?;
        let format = if format.has_settings() { format } else { FileFormat::JsonMap };
        let to_key = |(line, mut entry): (u64, Entry)| {
            let invalid = |why| Err(before_any_write(InputError::new(line, why), NOTHING_WRITTEN));
            if entry.ttl.is_some() {
                return invalid("a sync supports no ttl: remove it, or use `metcd import`".to_owned());
            }
            if !format.has_names() && !prefix.is_empty() {
                // An import with the same flags selects this key, and the sync would move it.
                if entry.key.starts_with(prefix) {
                    let name = shortened(&entry.key);
                    return invalid(format!(
                        "the name {name} starts with the prefix, and a sync would add the prefix again: remove it from each name"
                    ));
                }
                entry.key = [prefix, &entry.key].concat();
            }
            Ok(KeyValue {
                key: entry.key,
                value: entry.value.unwrap_or_default(),
                ..KeyValue::default()
            })
        };
        let settings = self.settings(format, &mut input, prefix, NOTHING_WRITTEN)?;
        Ok((settings.into_iter().map(to_key).collect::<Result<_, _>>()?, None))
    }
}
