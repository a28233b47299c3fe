//! Reads keys and values from CSV as spreadsheet programs save it.
//!
//! Delimiter and columns depend on all rows, so the file is read and validated before the first key is written. Cells are imported
//! verbatim. A row with two plausible meanings is an error, and a skipped column causes a warning.

use std::io::{self, Read};

use clap::Args;
use metcd_client::text::BOM;
use serde_json::Value;

use super::entry::{self, Entry};
use super::json::InputError;
use crate::cli::io::output::warn;

const DELIMITERS: [u8; 4] = *b",;\t|";
/// Headings of the key column, in order of preference.
const KEY_HEADINGS: [&str; 6] = ["key", "name", "setting", "parameter", "property", "variable"];
const HELP_HEADING: &str = "With --format csv";

/// Options of the CSV format.
#[derive(Debug, Args)]
pub(super) struct TableArgs {
    /// Column delimiter: one character, or `tab` [default: detect comma, semicolon, tab or |].
    #[arg(long, value_name = "CHAR", value_parser = delimiter, help_heading = HELP_HEADING)]
    delimiter: Option<u8>,
    /// Line number of the header row, or 0 for none. Lines above it are skipped [default: the first row, with the headings `key` and `value`].
    #[arg(long, value_name = "N", help_heading = HELP_HEADING)]
    header_line: Option<u64>,
}

impl TableArgs {
    pub(super) fn is_set(&self) -> bool {
        self.delimiter.is_some() || self.header_line.is_some()
    }
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character, such as ';', or tab".to_owned()),
    }
}

/// A row with at least one non-blank cell.
struct Row {
    line: u64,
    cells: csv::StringRecord,
    /// The indexes of the cells that have whitespace around their text, and no quotes.
    padded: Vec<usize>,
}

impl Row {
    /// Returns the indexes of the non-blank cells.
    fn filled(&self) -> impl Iterator<Item = usize> {
        (0..self.cells.len()).filter(|column| self.has_text(*column))
    }

    fn has_text(&self, column: usize) -> bool {
        self.cells.get(column).is_some_and(|cell| !cell.trim().is_empty())
    }

    fn column(&self, heading: &str) -> Option<usize> {
        self.cells.iter().position(|cell| cell.trim().eq_ignore_ascii_case(heading))
    }

    fn key_column(&self) -> Option<usize> {
        KEY_HEADINGS.iter().find_map(|heading| self.column(heading))
    }

    fn is_header(&self) -> bool {
        self.column("value").is_some() && self.key_column().is_some()
    }
}

/// Returns the entries with their line numbers.
pub(super) fn read(input: impl Read, args: &TableArgs) -> Result<Vec<(u64, Entry)>, InputError> {
    let text = io::read_to_string(input).map_err(|error| InputError::of_read(1, &error))?;
    // Excel accepts a first line such as `sep=;`. Its line ending is kept for the line numbers.
    let (declared, text) = match text.as_bytes() {
        [b's', b'e', b'p', b'=', delimiter, b'\r' | b'\n', ..] => (Some(*delimiter), text.get(5..).unwrap_or_default()),
        _ => (None, text.as_str()),
    };
    let rows = match args.delimiter.or(declared) {
        Some(delimiter) => split(text, delimiter)?,
        None => split_detected(text)?,
    };
    if rows.is_empty() {
        return Err(InputError::new(1, "the input is empty"));
    }
    let (above, data) = rows.split_at(first_data_row(&rows, args.header_line)?);
    let entries = entries(above.last(), data)?;
    // Unknown headings and titles cannot be distinguished from data.
    if let ([], [first, ..], None) = (above, data, args.header_line) {
        let line = first.line;
        let why = format!(
            "this row can be a header or data: add the header `key,value`, or use --header-line 0 for data, or --header-line {line} to skip it"
        );
        return Err(InputError::new(line, why));
    }
    Ok(entries)
}

fn line_breaks(text: &str) -> u64 {
    (text.matches(['\r', '\n']).count() - text.matches("\r\n").count()) as u64
}

/// Tries the delimiters in order of their first unquoted occurrence, because values contain such characters far more often than keys.
fn split_detected(text: &str) -> Result<Vec<Row>, InputError> {
    let unquoted = || text.split('"').step_by(2).flat_map(str::bytes);
    let mut candidates = DELIMITERS;
    candidates.sort_by_cached_key(|delimiter| unquoted().position(|byte| byte == *delimiter).unwrap_or(usize::MAX));
    let fits = |rows: &Vec<Row>| rows.iter().any(Row::is_header) || rows.iter().all(|row| row.cells.len() > 1);
    let found = candidates.iter().filter_map(|delimiter| split(text, *delimiter).ok()).find(fits);
    found.map_or_else(|| split(text, candidates[0]), Ok)
}

fn split(text: &str, delimiter: u8) -> Result<Vec<Row>, InputError> {
    let reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .from_reader(text.as_bytes());
    let (mut rows, mut line, mut counted) = (Vec::new(), 1, 0);
    for cells in reader.into_records() {
        let cells = cells.map_err(|error| InputError::new(line, error.to_string()))?;
        // The position of a record precedes any empty lines, and its line number ignores CR line endings.
        let offset = cells.position().map_or(0, |position| position.byte() as usize);
        let source = text.get(offset..).unwrap_or_default().trim_start_matches(['\r', '\n']);
        let start = text.len() - source.len();
        line += line_breaks(text.get(counted..start).unwrap_or_default());
        counted = start;
        let why = "a quoted cell must end with a quote, and each quote inside it must be doubled";
        let padded = padded_cells(source, &cells).ok_or_else(|| InputError::new(line, why))?;
        let row = Row { line, cells, padded };
        if row.filled().next().is_some() {
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Returns [`Row::padded`], or `None` if the cells differ from their source text. The parser accepts any input, and would merge the rows
/// after an unclosed quote into one cell.
fn padded_cells(mut source: &str, cells: &csv::StringRecord) -> Option<Vec<usize>> {
    let mut padded = Vec::new();
    for (column, cell) in cells.iter().enumerate() {
        let rest = match source.strip_prefix('"') {
            Some(quoted) => quoted.strip_prefix(&cell.replace('"', "\"\""))?.strip_prefix('"')?,
            None => {
                padded.extend((cell != cell.trim()).then_some(column));
                source.strip_prefix(cell)?
            }
        };
        source = rest.get(1..).unwrap_or_default();
    }
    Some(padded)
}

/// Returns the index of the row after the header, or 0 without a header.
fn first_data_row(rows: &[Row], header_line: Option<u64>) -> Result<usize, InputError> {
    match header_line {
        Some(0) => Ok(0),
        Some(line) => {
            let header = rows.iter().position(|row| row.line == line);
            header
                .map(|index| index + 1)
                .ok_or_else(|| InputError::new(line, "--header-line does not refer to a row"))
        }
        None => {
            if let Some(Row { line, .. }) = rows.iter().skip(1).find(|row| row.is_header()) {
                let why = format!(
                    "this row looks like a header, but follows other rows: remove it, use --header-line {line} to skip the rows above it, \
                     or use --header-line 0 to import all rows"
                );
                return Err(InputError::new(*line, why));
            }
            Ok(usize::from(rows.first().is_some_and(Row::is_header)))
        }
    }
}

fn entries(header: Option<&Row>, rows: &[Row]) -> Result<Vec<(u64, Entry)>, InputError> {
    let first_used = || rows.iter().filter_map(|row| row.filled().next()).min().unwrap_or(0);
    let named = header.and_then(|header| header.key_column().zip(header.column("value")));
    let (key_column, value_column) = named.unwrap_or_else(|| (first_used(), first_used() + 1));
    let ttl_column = header.and_then(|header| header.column("ttl"));
    let is_unused = |column| column != key_column && column != value_column && Some(column) != ttl_column;
    let has_heading = |column| header.is_some_and(|header| header.has_text(column));
    // Spreadsheets write the same number of cells in every row. A longer row has an unquoted delimiter in its value.
    let width = header
        .or_else(|| rows.iter().min_by_key(|row| row.cells.len()))
        .map_or(0, |row| row.cells.len());

    let (mut entries, mut with_extra) = (Vec::new(), Vec::new());
    for row in rows {
        let invalid = |why: &str| InputError::new(row.line, why);
        let (Some(key), Some(value)) = (row.cells.get(key_column), row.cells.get(value_column)) else {
            return Err(invalid(
                "expected a key and a value: add the missing cell, or set --delimiter or --header-line",
            ));
        };
        let key = key.trim_start_matches(BOM);
        if key.trim().is_empty() {
            return Err(invalid("the key is empty"));
        }
        if row.filled().any(|column| column >= width && is_unused(column)) {
            return Err(invalid(
                "this row has more cells than other rows: put a value that contains the delimiter in double quotes",
            ));
        }
        if row.padded.contains(&key_column) || row.padded.contains(&value_column) {
            return Err(invalid(
                "whitespace surrounds the key or the value: remove it, or put the cell in double quotes, as in a,\" text\"",
            ));
        }
        if row.filled().any(is_unused) {
            if named.is_none() || (is_unused(value_column + 1) && !has_heading(value_column + 1) && row.has_text(value_column + 1)) {
                return Err(invalid(
                    "a further cell can belong to the value: put the value in double quotes, or name each column, using `key` and `value`, as in `key,value,note`",
                ));
            }
            with_extra.push(row.line);
        }
        let ttl = ttl_column
            .and_then(|column| row.cells.get(column))
            .map(str::trim)
            .filter(|ttl| !ttl.is_empty());
        let entry = Entry {
            ttl: entry::ttl(&Value::from(ttl)).map_err(invalid)?,
            ..Entry::new(key, value)
        };
        entries.push((row.line, entry));
    }

    if let Some(first) = with_extra.first() {
        warn(&format!(
            "warning: keys are read from column {} and values from column {}, other cells are ignored (affected rows: {}, first in line {first})",
            key_column + 1,
            value_column + 1,
            with_extra.len()
        ));
    }
    Ok(entries)
}
