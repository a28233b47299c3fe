//! Selects the format of an input without `--format` by its name.

use std::path::Path;

use metcd_client::text::trim;

use super::FileFormat;
use super::json::InputError;

/// Keeps the structure of a file that has no format of keys.
pub(super) fn as_one_value() -> String {
    format!(
        "store the file as one value with `{} put KEY - <FILE`",
        crate::cli::client::advice::metcd()
    )
}

fn extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}

/// Selects the format of a file that starts with `head`. `metcd export` writes JSON under any file name.
pub(super) fn format(path: &Path, head: &str) -> FileFormat {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    match extension(path).as_str() {
        "csv" | "tsv" if !head.starts_with("{\"") => FileFormat::Csv,
        _ if starts_json(head) || language_by_name(path).is_some() => FileFormat::Json,
        "json" | "jsonl" => FileFormat::Json,
        "properties" => FileFormat::Properties,
        "env" => FileFormat::Env,
        _ if name == ".env" || name.starts_with(".env.") => FileFormat::Env,
        _ => FileFormat::Json,
    }
}

/// Returns whether the text starts with an object or an array, and not with the header of a section.
fn starts_json(head: &str) -> bool {
    let is_section = |rest: &str| rest.trim_start().starts_with(char::is_alphabetic);
    trim(head).starts_with('{') || trim(head).strip_prefix('[').is_some_and(|rest| !is_section(rest))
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

/// Rejects an input that certainly has no JSON objects, and names the other formats.
pub(super) fn expect_json(path: &Path, head: &str) -> Result<(), InputError> {
    let Some(first) = trim(head).chars().next() else { return Ok(()) };
    if starts_json(head) {
        return Ok(());
    }
    let advice = match language_by_name(path) {
        Some(language) => format!(
            "{language} is not converted to keys: {}, or convert it to NAME=VALUE lines",
            as_one_value()
        ),
        // The parser of properties accepts almost any text, and would flatten nested settings.
        None => format!(
            "use --format env for an env file, or --format csv for a table (CSV), and see --help for the other formats. Export etcd \
             with `etcdctl get --prefix \"\" -w json`, and Consul with `consul kv export`. For nested settings, {}",
            as_one_value()
        ),
    };
    let line = 1 + head.lines().take_while(|line| trim(line).is_empty()).count() as u64;
    Err(InputError::new(line, format!("not JSON (unexpected {first:?}): {advice}")))
}
