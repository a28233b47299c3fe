//! Reads the source of `metcd sync`.

use std::collections::HashMap;

use metcd_client::KeyValue;

use super::input::Input;
use super::json::InputError;
use super::lists::Item;
use super::repeats::Overridden;
use super::{FileFormat, InputArgs, Source, before_any_write};
use crate::cli::io::output::warn;
use crate::cli::{CliError, directory};

const NOTHING_WRITTEN: &str = "nothing was written";

impl InputArgs {
    /// Returns the files of a directory, or the last value of each name in a file. `prefix` is put before each name.
    pub(in crate::cli) fn read_settings(&self, prefix: &[u8]) -> Result<Vec<KeyValue>, CliError> {
        if self.file.is_dir() {
            if self.format.is_some() || self.encoding.is_some() || self.table.is_set() {
                return Err(CliError::usage(
                    "each file of a directory is one key with its exact bytes: omit the flags of a format, or specify a file of settings",
                ));
            }
            return directory::read(&self.file, prefix);
        }
        if self.format.is_some_and(|format| !format.has_settings()) {
            return Err(CliError::usage(
                "a sync reads settings: use --format env, properties, json-map or csv",
            ));
        }
        let mut input = Input::open(&self.file)?;
        let format = Some(self.format_of(&input, NOTHING_WRITTEN)?).filter(|format| format.has_settings());
        input.read_settings(NOTHING_WRITTEN)?;
        let (mut warnings, mut overridden) = (Vec::new(), Overridden::default());
        // `positions` has the index in `settings` and the line of each name. The order of a sorted file spares the sort its work.
        let (mut settings, mut positions) = (Vec::<KeyValue>::new(), HashMap::new());
        let mut source = self.parse(
            format.unwrap_or(FileFormat::JsonMap),
            input.reader()?,
            &mut warnings,
            NOTHING_WRITTEN,
        )?;
        let invalid = |error| before_any_write(error, NOTHING_WRITTEN);
        while let Some((line, item)) = source.next().map_err(invalid)? {
            let Item::Entry(entry) = item else { continue };
            if entry.key.is_empty() || entry.ttl.is_some() || entry.had_lease {
                return Err(invalid(InputError::new(line, "a sync needs a name, and supports no ttl or lease")));
            }
            let (key, value) = ([prefix, &entry.key].concat(), entry.value.unwrap_or_default());
            let (index, earlier) = positions.entry(entry.key).or_insert((settings.len(), line));
            match settings.get_mut(*index) {
                Some(setting) => {
                    overridden.add(&key, std::mem::replace(earlier, line), line);
                    setting.value = value;
                }
                None => settings.push(KeyValue {
                    key,
                    value,
                    ..KeyValue::default()
                }),
            }
        }
        // The fields of an export would replace all keys of the prefix.
        let has = |names: &[&str; 2]| names.iter().all(|name| positions.contains_key(name.as_bytes()));
        if format.is_none() && [["key", "value"], ["key", "value_base64"], ["end", "count"]].iter().any(has) {
            let name = &input.name;
            return Err(CliError::Failed(format!(
                "{name} looks like an export: use `metcd import`, or --format json-map if it has settings"
            )));
        }
        if let Source::Flat(flat) = &source {
            warnings.extend(flat.warnings());
        }
        warnings
            .into_iter()
            .chain(overridden.warnings())
            .for_each(|warning| warn(&format!("warning: {warning}")));
        Ok(settings)
    }
}
