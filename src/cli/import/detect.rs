//! Selects the format of an input without `--format`, and advises one for input that is not JSON.
//!
//! The parser of properties accepts almost any text. It is therefore advised only if each line of a sample is a plain assignment.

use std::io::Read;
use std::path::Path;

use super::FileFormat;
use super::json::InputError;
use crate::text::{BOM, Utf8Reader};

const SAMPLE_BYTES: u64 = 64 << 10;

/// Keeps the structure of a file that has no format of keys.
pub(super) const AS_ONE_VALUE: &str = "store the file as one value with `metcd put KEY - <FILE`";

fn extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}

/// Selects the format of a file that starts with `head`. `metcd export` writes JSON under any file name.
pub(super) fn format(path: &Path, head: &[u8]) -> FileFormat {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    match extension(path).as_str() {
        "csv" | "tsv" if !head.starts_with(b"{\"") => FileFormat::Csv,
        _ if can_be_json(head) || language_by_name(path).is_some() => FileFormat::Json,
        "json" | "jsonl" => FileFormat::Json,
        "properties" => FileFormat::Properties,
        "env" => FileFormat::Env,
        _ if name == ".env" || name.starts_with(".env.") => FileFormat::Env,
        _ => FileFormat::Json,
    }
}

/// Returns false only if the input certainly has no JSON objects.
pub(super) fn can_be_json(head: &[u8]) -> bool {
    // Byte-order marks and the zeros of UTF-16 are skipped.
    let mut bytes = head
        .iter()
        .filter(|byte| byte.is_ascii() && **byte != 0 && !byte.is_ascii_whitespace());
    match bytes.next() {
        None | Some(b'{') => true,
        // Otherwise, it is the header of a section.
        Some(b'[') => !bytes.next().is_some_and(u8::is_ascii_alphabetic),
        Some(_) => false,
    }
}

fn language_by_name(path: &Path) -> Option<&'static str> {
    match extension(path).as_str() {
        "yml" | "yaml" => Some("YAML"),
        "toml" => Some("TOML"),
        "ini" => Some("INI"),
        "xml" => Some("XML"),
        "hcl" | "tf" | "tfvars" => Some("HCL"),
        _ => None,
    }
}

fn language_by_content(lines: &[&str]) -> Option<&'static str> {
    let first = lines.first()?;
    let word = first.split_whitespace().next()?;
    if first.starts_with('<') {
        Some("XML")
    } else if matches!(word, "---" | "-" | "%YAML") || (word.ends_with(':') && !word.contains(['=', ',', ';'])) {
        Some("YAML")
    } else if lines.iter().any(|line| line.starts_with('[') && line.ends_with(']')) {
        Some("TOML or INI")
    } else {
        None
    }
}

/// Returns the value of `NAME=VALUE` or `NAME = VALUE`.
fn assigned_value(line: &str) -> Option<&str> {
    let (name, value) = line.split_once('=')?;
    let is_name = !name.trim_end().contains(|c: char| c.is_whitespace() || ",;|".contains(c));
    is_name.then_some(value.trim_start())
}

fn advice(path: &Path, sample: &str) -> String {
    let lines = sample.split(['\n', '\r']).map(|line| line.trim_start_matches(BOM).trim());
    let lines = Vec::from_iter(lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '!'])));
    if let Some(language) = language_by_name(path).or_else(|| language_by_content(&lines)) {
        return format!(
            "the input looks like {language}, which is not converted to keys: {AS_ONE_VALUE}, or convert it to NAME=VALUE lines"
        );
    }
    // Properties would keep quotes and comments as a part of the value.
    let is_plain = |value: &str| !value.starts_with(['"', '\'', '[', '{']) && !value.contains(" #");
    if lines.iter().all(|line| assigned_value(line).is_some_and(is_plain)) {
        return "use --format env for an env file, or --format properties for Java properties".to_owned();
    }
    format!(
        "use --format env for an env file, or --format csv for a table (CSV). Export etcd with `etcdctl get --prefix \"\" -w json`, and \
         Consul with `consul kv export`. Otherwise, {AS_ONE_VALUE}"
    )
}

/// Returns the error for an input that [`can_be_json`] has rejected.
pub(super) fn not_json(path: &Path, input: impl Read) -> InputError {
    let mut sample = Vec::new();
    // After a failed read, the advice depends on a shorter sample.
    let _ = Utf8Reader::new(input).take(SAMPLE_BYTES).read_to_end(&mut sample);
    if sample.len() as u64 == SAMPLE_BYTES
        && let Some(end) = sample.iter().rposition(|byte| *byte == b'\n')
    {
        sample.truncate(end);
    }
    let sample = String::from_utf8_lossy(&sample);
    let line = 1 + sample.lines().take_while(|line| line.trim().is_empty()).count() as u64;
    let first = sample.trim_start().chars().next().unwrap_or_default();
    InputError::new(line, format!("not JSON (unexpected {first:?}): {}", advice(path, &sample)))
}
