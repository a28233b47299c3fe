//! Reads keys from JSON: a sequence of objects, an array, or a list response as printed by `etcdctl -w json` and `metcd ls -o json`.

use std::io::BufRead;

use metcd_server::api::http::listed_prefix;
use serde_json::Value;

use super::detect::as_one_value;
use super::entry::{Dialect, Entry, Fields};
use super::json::{InputError, Json};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    Entry(Entry),
    /// The end line of an export, with the number of keys if it has one.
    End(Option<u64>),
    /// The end of an array or list response.
    ListEnd,
}

/// The pages of one list so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pages {
    pub(super) read: u64,
    /// The number of keys in the list, or 0 if its first page has none.
    pub(super) count: u64,
    revision: Option<u64>,
    keys: Bounds,
    /// The start of each key of the list, if its first page has a cursor. Empty if the range is no prefix.
    prefix: Option<Vec<u8>>,
}

/// The first and the last key.
type Bounds = Option<(Vec<u8>, Vec<u8>)>;

impl Pages {
    /// Returns the number of new keys if `page` is the next page. A page that starts at the last key repeats that key.
    ///
    /// The pages of a cursor of metcd repeat the revision and the total. Other pages count the remaining keys, and can have a later
    /// revision. In metcd, the repeated key or the prefix distinguishes such a page from another list with as many keys.
    fn new_keys_in(&self, page: &Pages) -> Option<u64> {
        let ((a, b), (c, d)) = self.keys.as_ref().zip(page.keys.as_ref())?;
        let is_in_order = (a <= b && b <= c && c <= d) || (a >= b && b >= c && c >= d);
        let (repeated, remaining) = (u64::from(b == c), self.count.saturating_sub(self.read));
        let is_remainder = page.count.checked_sub(repeated) == Some(remaining);
        let is_within = b == c || self.prefix.as_ref().is_some_and(|prefix| d.starts_with(prefix));
        let has_count = match self.revision {
            Some(_) => (page.count == self.count && page.revision == self.revision) || (is_remainder && is_within),
            None => is_remainder && page.revision.is_none(),
        };
        let new = page.read - repeated;
        (has_count && new <= remaining && is_in_order).then_some(new)
    }
}

/// The container that is being read.
enum Within {
    Nothing,
    Array { is_first: bool },
    List(List),
}

/// A list response: an object with a `kvs` array.
struct List {
    /// The fields other than `kvs`.
    fields: Fields,
    dialect: Option<Dialect>,
    read: u64,
    keys: Bounds,
}

/// The items of a JSON text.
pub(super) struct Lists<R> {
    json: Json<R>,
    within: Within,
    /// Set by `--format`.
    dialect: Option<Dialect>,
    /// See [`Dialect::guess`].
    has_text: bool,
    /// The first list that lacks keys. Only its own pages complete it.
    pub(super) incomplete: Option<Pages>,
    /// Another list has followed `incomplete`.
    is_interrupted: bool,
    /// A key had the metadata that `metcd export` writes.
    pub(super) has_metadata: bool,
    /// Such a key was outside of an array, so only an end line completes the input.
    pub(super) is_export: bool,
}

impl<R: BufRead> Lists<R> {
    pub(super) fn new(input: R, dialect: Option<Dialect>) -> Lists<R> {
        Lists {
            json: Json::new(input),
            within: Within::Nothing,
            dialect,
            has_text: false,
            incomplete: None,
            is_interrupted: false,
            has_metadata: false,
            is_export: false,
        }
    }

    /// The next item and its line.
    pub(super) fn next(&mut self) -> Result<Option<(u64, Item)>, InputError> {
        match std::mem::replace(&mut self.within, Within::Nothing) {
            Within::Nothing => {
                let Some(first) = self.json.peek()? else { return Ok(None) };
                let line = self.json.line();
                match first {
                    b'{' => self.object().map(|item| Some((line, item))),
                    b'[' => {
                        self.json.open();
                        self.within = Within::Array { is_first: true };
                        self.next()
                    }
                    other => Err(InputError::new(
                        line,
                        format!("not JSON (unexpected {:?}): {NO_JSON}", char::from(other)),
                    )),
                }
            }
            Within::Array { is_first } => {
                if !self.json.element(is_first)? {
                    return Ok(Some((self.json.line(), Item::ListEnd)));
                }
                self.json.peek()?;
                let line = self.json.line();
                // An array has its own end.
                let is_export = self.is_export;
                let item = self.object()?;
                self.is_export = is_export;
                if let Within::List(_) = self.within {
                    return Err(InputError::new(
                        line,
                        "a list response inside an array is not supported: concatenate the lists instead",
                    ));
                }
                self.within = Within::Array { is_first: false };
                Ok(Some((line, item)))
            }
            Within::List(list) => self.next_in(list).map(Some),
        }
    }

    /// Reads a key or the end line. For a list response, returns its first item.
    fn object(&mut self) -> Result<Item, InputError> {
        let line = self.json.line();
        if self.json.peek()? != Some(b'{') {
            return Err(InputError::new(
                line,
                "each key must be an object, as in {\"key\":\"a\",\"value\":\"b\"}",
            ));
        }
        self.json.open();
        let mut fields = Fields::new();
        while let Some(name) = self.json.member(fields.is_empty())? {
            if fields.iter().any(|(other, _)| *other == name) {
                return Err(InputError::new(self.json.line(), format!("`{name}` is given twice")));
            }
            if name == "kvs" && self.json.peek()? == Some(b'[') {
                self.json.open();
                let has = |name: &str| fields.iter().any(|(field, _)| field == name);
                let dialect = match (has("header"), has("revision")) {
                    (true, _) => Some(Dialect::Etcd),
                    (_, true) => Some(Dialect::Metcd),
                    _ => None,
                };
                let list = List {
                    fields,
                    dialect,
                    read: 0,
                    keys: None,
                };
                return self.next_in(list).map(|(_, item)| item);
            }
            fields.push((name, self.json.value()?));
        }
        self.whole(fields).map_err(|why| InputError::new(line, why))
    }

    fn whole(&mut self, fields: Fields) -> Result<Item, String> {
        let field = |name: &str| fields.iter().find(|(field, _)| field == name).map(|(_, value)| value);
        if field("end") == Some(&Value::Bool(true)) {
            return match fields.iter().find(|(name, _)| name != "end" && name != "count") {
                Some((name, _)) => Err(format!("unknown field `{name}` in the end line")),
                None => Ok(Item::End(field("count").and_then(number))),
            };
        }
        // etcd omits an empty `kvs`.
        if field("header").is_some() {
            return self.end_of_list(&fields, 0, None);
        }
        let dialect = self.dialect.map_or_else(|| Dialect::guess(&fields, &mut self.has_text), Ok)?;
        if dialect == Dialect::Metcd && field("create_revision").and(field("mod_revision")).is_some() {
            (self.has_metadata, self.is_export) = (true, true);
        }
        dialect.read(fields).map(Item::Entry)
    }

    /// The next key of a list, or its end.
    fn next_in(&mut self, mut list: List) -> Result<(u64, Item), InputError> {
        if self.json.element(list.read == 0)? {
            self.json.peek()?;
            let line = self.json.line();
            let Value::Object(fields) = self.json.value()? else {
                return Err(InputError::new(line, "the elements of `kvs` must be objects"));
            };
            let fields: Fields = fields.into_iter().collect();
            let known = self.dialect.or(list.dialect);
            let dialect = known.map_or_else(|| Dialect::guess(&fields, &mut self.has_text), Ok);
            let entry = dialect
                .and_then(|dialect| dialect.read(fields))
                .map_err(|why| InputError::new(line, why))?;
            list.read += 1;
            let (_, last) = list.keys.get_or_insert_with(|| (entry.key.clone(), Vec::new()));
            last.clone_from(&entry.key);
            self.within = Within::List(list);
            return Ok((line, Item::Entry(entry)));
        }
        while let Some(name) = self.json.member(false)? {
            let value = self.json.value()?;
            list.fields.push((name, value));
        }
        let line = self.json.line();
        let end = self.end_of_list(&list.fields, list.read, list.keys);
        end.map(|end| (line, end)).map_err(|why| InputError::new(line, why))
    }

    /// Checks the metadata of a list response for missing keys.
    fn end_of_list(&mut self, fields: &Fields, read: u64, keys: Bounds) -> Result<Item, String> {
        let (mut count, mut revision, mut prefix) = (0, None, None);
        let mut has_more = false;
        for (name, value) in fields {
            match name.as_str() {
                "count" => count = number(value).unwrap_or_default(),
                "revision" => revision = number(value),
                "more" => has_more = *value == Value::Bool(true),
                "folders" if value.as_array().is_some_and(|folders| !folders.is_empty()) => {
                    return Err("the list omits the keys in `folders`: request it without a delimiter".to_owned());
                }
                "next" if self.incomplete.is_none() => prefix = value.as_str().map(|next| listed_prefix(next).unwrap_or_default()),
                "header" | "next" | "folders" => {}
                _ => return Err(format!("unknown field `{name}` next to `kvs`")),
            }
        }
        let page = Pages {
            read,
            count,
            revision,
            keys,
            prefix,
        };
        let list = match self.incomplete.as_ref().map(|list| (list, list.new_keys_in(&page))) {
            None => page,
            Some((list, Some(new))) if !self.is_interrupted => Pages {
                read: list.read + new,
                keys: list.keys.clone().zip(page.keys).map(|((first, _), (_, last))| (first, last)),
                prefix: list.prefix.clone(),
                ..*list
            },
            Some(_) => {
                self.is_interrupted = true;
                return Ok(Item::ListEnd);
            }
        };
        self.incomplete = (has_more || list.read < list.count).then_some(list);
        Ok(Item::ListEnd)
    }
}

const NO_JSON: &str = "expected an object, as in {\"key\":\"a\",\"value\":\"b\"}";

/// Accepts a string too, because etcd's JSON gateway quotes 64-bit numbers.
fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// The names and values of flat JSON objects.
pub(super) struct JsonMap<R> {
    json: Json<R>,
    /// `Some` inside an object, and true before its first field.
    within: Option<bool>,
    is_empty: bool,
}

impl<R: BufRead> JsonMap<R> {
    pub(super) fn new(input: R) -> JsonMap<R> {
        JsonMap {
            json: Json::new(input),
            within: None,
            is_empty: true,
        }
    }

    /// The next name with its value, and its line.
    pub(super) fn next(&mut self) -> Result<Option<(u64, Entry)>, InputError> {
        loop {
            let Some(is_first) = self.within else {
                match self.json.peek()? {
                    // Empty input usually comes from a failed program.
                    None if self.is_empty => return Err(InputError::new(1, "the input is empty: use {} to import no keys")),
                    None => return Ok(None),
                    Some(b'{') => self.json.open(),
                    Some(_) => {
                        return Err(InputError::new(
                            self.json.line(),
                            "expected an object, as in {\"a\":\"1\",\"b\":\"2\"}",
                        ));
                    }
                }
                (self.within, self.is_empty) = (Some(true), false);
                continue;
            };
            let Some(name) = self.json.member(is_first)? else {
                self.within = None;
                continue;
            };
            self.within = Some(false);
            let line = self.json.line();
            let (value, written) = self.json.value_as_written()?;
            let value = match value {
                Value::String(text) => text,
                Value::Number(_) | Value::Bool(_) => written,
                Value::Null | Value::Array(_) | Value::Object(_) => {
                    let why = format!(
                        "`{name}` is {}: each value must be a string, a number or a boolean. To keep nested settings, {as_one_value}",
                        super::entry::kind(&value),
                        as_one_value = as_one_value()
                    );
                    return Err(InputError::new(line, why));
                }
            };
            return Ok(Some((line, Entry::new(name, value))));
        }
    }
}
