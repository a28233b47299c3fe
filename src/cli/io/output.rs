//! Output formats: plain, JSON and table.
//!
//! *Invariants*
//! - [`print`], [`warn`], [`json`] and [`Table`] escape all text, so a command cannot send control characters to a terminal by mistake.
//! - [`print`] keeps newlines and tabs. A key or value within a line of plain output needs [`visible`].
//! - Only [`value`] and [`push_key`] write exact bytes, and only if stdout is not a terminal.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::Write as _;
use std::io::{self, IsTerminal as _};
use std::sync::LazyLock;

use clap::ValueEnum;
use serde::Serialize;
use unicode_width::UnicodeWidthStr as _;
use unit_prefix::NumberPrefix;

use crate::cli::CliError;
use crate::cli::error::Message;
use metcd_client::text::escape::visible_json;
pub(in crate::cli) use metcd_client::text::escape::{is_unseen, push_visible, visible};
pub(in crate::cli) use metcd_server::quoting::argument;

/// `--output`
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Raw keys and values, and one line for other results.
    Plain,
    /// JSON.
    Json,
    /// Aligned columns.
    Table,
}

impl Format {
    /// Prints one result as JSON, as `text` and a newline, or as a table with one row of headings and cells.
    pub(crate) fn show<const N: usize>(
        self,
        value: &impl Serialize,
        text: &str,
        cells: [(&'static str, &dyn Display); N],
    ) -> Result<(), CliError> {
        match self {
            Format::Json => json(value),
            Format::Plain => print(&format!("{text}\n")),
            Format::Table => row(cells.map(|(column, _)| column), cells.map(|(_, cell)| cell.to_string())),
        }
    }
}

/// Prints JSON on one line.
pub(crate) fn json(value: &impl Serialize) -> Result<(), CliError> {
    print_bytes((json_text(value)? + "\n").as_bytes())
}

/// Encodes JSON on one line, with escapes for all characters that are unsafe on a terminal.
pub(crate) fn json_text(value: &impl Serialize) -> Result<String, CliError> {
    let text = serde_json::to_string(value).map_err(|error| CliError::Failed(format!("cannot write JSON: {error}")))?;
    Ok(match visible_json(&text) {
        Cow::Borrowed(_) => text,
        Cow::Owned(escaped) => escaped,
    })
}

/// Returns whether stdout is a terminal. A list would otherwise need a system call for each key.
pub(crate) fn is_terminal() -> bool {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    *IS_TERMINAL
}

/// Prints a raw value. On a terminal, escapes control characters and appends a newline.
pub(crate) fn value(bytes: &[u8]) -> Result<(), CliError> {
    if !is_terminal() {
        return print_bytes(bytes);
    }
    let text = visible(bytes, true);
    print(&if text.ends_with('\n') { text } else { format!("{text}\n") })
}

/// Appends a key and a newline. On a terminal, escapes control characters.
pub(crate) fn push_key(out: &mut Vec<u8>, key: &[u8]) {
    if is_terminal() {
        out.extend_from_slice(visible(key, false).as_bytes());
    } else {
        out.extend_from_slice(key);
    }
    out.push(b'\n');
}

/// Whether escape sequences may go to stdout: it is a terminal, and `NO_COLOR` is not set.
pub(crate) fn colours() -> bool {
    let failed = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    is_terminal() && !failed && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Escapes a line, and formats it in bold if colours are enabled. The result needs [`print_styled`].
pub(crate) fn bold(text: &str) -> String {
    let text = visible(text.as_bytes(), false);
    if colours() { format!("\x1b[1m{text}\x1b[0m") } else { text }
}

/// Prints text with escape sequences of this program. The caller must have escaped all text of users.
pub(crate) fn print_styled(text: &str) -> Result<(), CliError> {
    print_bytes(text.as_bytes())
}

/// Prints a line on stderr.
pub(crate) fn warn(text: &str) {
    print_error(&format!("metcd: {text}"));
}

/// Like [`warn`], but each of several advised commands gets its own line.
pub(in crate::cli) fn warn_in_steps(message: &Message) {
    for (number, line) in message.lines().iter().enumerate() {
        print_error(&format!("{} {}", if number == 0 { "metcd:" } else { " " }, one_line(line)));
    }
}

/// Prints a line on stderr only if stderr is a terminal.
pub(crate) fn hint(text: &str) {
    if io::stderr().is_terminal() {
        warn(text);
    }
}

/// Prints a table with one row.
pub(crate) fn row<const N: usize>(columns: [&'static str; N], cells: [String; N]) -> Result<(), CliError> {
    let mut table = Table::new(&columns);
    table.row(cells);
    table.print()
}

/// Rows in aligned columns. Each cell is escaped.
pub(crate) struct Table {
    columns: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(columns: &[&'static str]) -> Table {
        Table {
            columns: columns.to_vec(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows
            .push(cells.into_iter().map(|cell| visible(cell.as_bytes(), false)).collect());
    }

    pub(crate) fn print(&self) -> Result<(), CliError> {
        let text = self.render();
        let (head, body) = text.split_once('\n').unwrap_or((&text, ""));
        print_styled(&format!("{}\n{body}", bold(head)))
    }

    fn render(&self) -> String {
        let header = self.columns.iter().map(|column| (*column).to_owned()).collect();
        let lines: Vec<&Vec<String>> = std::iter::once(&header).chain(&self.rows).collect();
        let widths: Vec<usize> = (0..self.columns.len())
            .map(|column| {
                lines
                    .iter()
                    .filter_map(|line| line.get(column))
                    .map(|cell| cell.width())
                    .max()
                    .unwrap_or(0)
            })
            .collect();
        let mut out = String::new();
        for line in lines {
            out.push_str(&aligned(line, &widths));
            out.push('\n');
        }
        out
    }
}

/// Pads cells to the column widths. A wider cell shifts the following cells.
pub(crate) fn aligned(cells: &[String], widths: &[usize]) -> String {
    let mut text = String::new();
    for (cell, column) in cells.iter().zip(widths) {
        text.push_str(cell);
        text.extend(std::iter::repeat_n(' ', column.saturating_sub(cell.width()) + 2));
    }
    text.truncate(text.trim_end().len());
    text
}

/// Maximum number of characters of a value in a table.
const SHOWN: usize = 60;

/// Escapes and truncates a value for a table cell.
pub(crate) fn shortened(value: &[u8]) -> String {
    let shown = visible(value, false);
    match shown.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}…", shown.get(..end).unwrap_or_default()),
        None => shown,
    }
}

/// `1536` as `1.5 KiB`.
pub(in crate::cli) fn size(bytes: u64) -> String {
    match NumberPrefix::binary(bytes as f64) {
        NumberPrefix::Standalone(_) => format!("{bytes} B"),
        NumberPrefix::Prefixed(prefix, value) => format!("{value:.1} {prefix}B"),
    }
}

/// Whole seconds as `2d 3h`, `5m 10s`.
pub(crate) fn age(seconds: u64) -> String {
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0, s) => format!("{s}s"),
        (0, 0, m, s) => format!("{m}m {s}s"),
        (0, h, m, _) => format!("{h}h {m}m"),
        (d, h, _, _) => format!("{d}d {h}h"),
    }
}

/// Writes to stdout. Escapes all unsafe characters except newlines and tabs.
pub(in crate::cli) fn print(text: &str) -> Result<(), CliError> {
    print_bytes(visible(text.as_bytes(), true).as_bytes())
}

/// Writes one escaped line to stderr.
pub(in crate::cli) fn print_error(line: &str) {
    // A failure to write to stderr cannot be reported.
    let _ = writeln!(std::io::stderr(), "{}", visible(line.as_bytes(), false));
}

/// Writes to stdout without escaping.
pub(in crate::cli) fn print_bytes(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(CliError::of_stdout)
}

pub(in crate::cli) fn one_line(text: &str) -> String {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

impl CliError {
    /// Prints the message, if any, as one line on stderr.
    pub(in crate::cli) fn say(&self) {
        if !self.is_silent() {
            warn(&one_line(&self.to_string()));
        }
    }

    /// Like [`say`](Self::say), but each of several advised commands gets its own line. The error of a server stays one line of its log.
    pub(in crate::cli) fn say_in_steps(&self) {
        if !self.is_silent() {
            warn_in_steps(&self.message());
        }
    }

    fn is_silent(&self) -> bool {
        matches!(self, Self::Reported(_) | Self::Interrupted(_) | Self::ReaderGone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_not_padded() {
        let mut table = Table::new(&["ID", "NAME"]);
        table.row(["1".to_owned(), "näme".to_owned()]);
        table.row(["1000".to_owned(), String::new()]);
        table.row(["東京".to_owned(), "wide".to_owned()]);
        assert_eq!(table.render(), "ID    NAME\n1     näme\n1000\n東京  wide\n");
    }

    #[test]
    fn cells_are_escaped_before_they_are_aligned() {
        let mut table = Table::new(&["KEY", "ID"]);
        table.row(["a\n\x1b".to_owned(), "1".to_owned()]);
        assert_eq!(table.render(), "KEY      ID\na\\n\\x1b  1\n");
    }

    #[test]
    fn keys_are_quoted_for_the_shell() {
        for (key, shown) in [
            (&b"a/b"[..], "a/b"),
            (b"", "''"),
            (b"a b*", "'a b*'"),
            (b"it's", r"'it'\''s'"),
            (b"it's\r\xff", r"$'it\'s\r\xff'"),
            ("ä\u{a0}".as_bytes(), r"$'ä\xc2\xa0'"),
        ] {
            assert_eq!(argument(key), shown);
        }
    }

    #[test]
    fn sizes_and_ages_have_units() {
        assert_eq!(
            (size(1023), size(1536), size(5 << 40)),
            ("1023 B".into(), "1.5 KiB".into(), "5.0 TiB".into())
        );
        assert_eq!(
            (age(59), age(310), age(7260), age(183_600)),
            ("59s".into(), "5m 10s".into(), "2h 1m".into(), "2d 3h".into())
        );
    }
}
