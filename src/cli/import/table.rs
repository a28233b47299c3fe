//! Reads keys and values from CSV as spreadsheet programs save it.
//!
//! Delimiter and columns depend on all rows, so the file is read and validated before the first key is written. Cells are imported
//! verbatim. Every skipped non-empty cell, except in the header, causes a warning.

use std::io::{self, Read};

use clap::Args;
use metcd_client::text::BOM;
use serde_json::Value;

use super::entry::{self, Entry};
use super::json::InputError;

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
    /// Line number of the header row, or 0 for none. Lines above it are skipped [default: detect the headings `key` and `value`].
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
}

impl Row {
    /// Returns the indexes of the non-blank cells.
    fn filled(&self) -> impl Iterator<Item = usize> {
        self.cells
            .iter()
            .enumerate()
            .filter(|(_, cell)| !cell.trim().is_empty())
            .map(|(column, _)| column)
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

/// Returns the entries with their line numbers, and appends to `warnings`.
pub(super) fn read(input: impl Read, args: &TableArgs, warnings: &mut Vec<String>) -> Result<Vec<(u64, Entry)>, InputError> {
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
    if let [_, .., header] = above {
        warnings.push(format!("the rows above the header in line {} are skipped", header.line));
    }
    // Unknown headings and titles cannot be distinguished from data.
    if let ([], [first, ..], None) = (above, data, args.header_line) {
        warnings.push(format!(
            "no header `key,value` found, so line {} is imported as data. Use --header-line N to skip a header, or 0 to confirm",
            first.line
        ));
    }
    entries(above.last(), data, warnings)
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
        if !has_valid_quotes(source, &cells) {
            return Err(InputError::new(
                line,
                "a quoted cell must end with a quote, and each quote inside it must be doubled",
            ));
        }
        let row = Row { line, cells };
        if row.filled().next().is_some() {
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Compares the cells with their source text. The parser accepts any input, and would merge the rows after an unclosed quote into one cell.
fn has_valid_quotes(source: &str, cells: &csv::StringRecord) -> bool {
    let rest = cells.iter().try_fold(source, |rest, cell| {
        let rest = match rest.strip_prefix('"') {
            Some(quoted) => quoted.strip_prefix(&cell.replace('"', "\"\""))?.strip_prefix('"')?,
            None => rest.strip_prefix(cell)?,
        };
        Some(rest.get(1..).unwrap_or_default())
    });
    rest.is_some()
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
            let titles = rows.iter().take_while(|row| row.filled().count() < 2).count();
            if let Some(Row { line, .. }) = rows.iter().skip(titles + 1).find(|row| row.is_header()) {
                let why = format!(
                    "this row looks like a header, but follows other rows: remove it, use --header-line {line} to skip the rows above it, \
                     or use --header-line 0 to import all rows"
                );
                return Err(InputError::new(*line, why));
            }
            Ok(if rows.get(titles).is_some_and(Row::is_header) {
                titles + 1
            } else {
                0
            })
        }
    }
}

fn entries(header: Option<&Row>, rows: &[Row], warnings: &mut Vec<String>) -> Result<Vec<(u64, Entry)>, InputError> {
    let first_used = || rows.iter().filter_map(|row| row.filled().next()).min().unwrap_or(0);
    let named = header.and_then(|header| header.key_column().zip(header.column("value")));
    let (key_column, value_column) = named.unwrap_or_else(|| (first_used(), first_used() + 1));
    let ttl_column = header.and_then(|header| header.column("ttl"));
    let is_unused = |column| column != key_column && column != value_column && Some(column) != ttl_column;
    // Spreadsheets write the same number of cells in every row. A longer row has an unquoted delimiter in its value.
    let width = header
        .or_else(|| rows.iter().min_by_key(|row| row.cells.len()))
        .map_or(0, |row| row.cells.len());

    let (mut entries, mut with_extra, mut with_spaces) = (Vec::new(), Vec::new(), Vec::new());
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
        with_extra.extend(row.filled().any(is_unused).then_some(row.line));
        with_spaces.extend((key != key.trim() || value != value.trim()).then_some(row.line));
        let ttl = ttl_column
            .and_then(|column| row.cells.get(column))
            .map(str::trim)
            .filter(|ttl| !ttl.is_empty());
        let entry = Entry {
            ttl: entry::ttl(&Value::from(ttl)).map_err(|why| invalid(&why))?,
            ..Entry::new(key, value)
        };
        entries.push((row.line, entry));
    }

    let extra = format!(
        "keys are read from column {} and values from column {}, other cells are ignored",
        key_column + 1,
        value_column + 1
    );
    for (lines, message) in [
        (with_extra, extra.as_str()),
        (with_spaces, "whitespace around a key or value is kept"),
    ] {
        warnings.extend(
            lines
                .first()
                .map(|first| format!("{message} (affected rows: {}, first in line {first})", lines.len())),
        );
    }
    Ok(entries)
}
