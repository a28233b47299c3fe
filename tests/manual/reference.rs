//! Compares the reference tables and the names in the text with the program.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

use crate::page::{Page, code_spans, files, read};

fn assert_same(documented: &BTreeSet<String>, actual: &BTreeSet<String>) {
    let missing: Vec<_> = actual.difference(documented).collect();
    let unknown: Vec<_> = documented.difference(actual).collect();
    assert!(
        missing.is_empty() && unknown.is_empty(),
        "not documented: {missing:#?}\nnot in the program: {unknown:#?}"
    );
}

/// Returns the document of `GET /openapi.json`. tests/http compares it with the routes of a running server.
fn openapi() -> Value {
    serde_json::from_str(&read("src/server/api/http/openapi.json")).unwrap()
}

/// Returns the Rust sources below `directory` without unit tests and comment lines. Continued string literals are joined.
pub fn source(directory: &str) -> String {
    let mut source = String::new();
    for path in files(directory, "rs")
        .iter()
        .filter(|path| !path.to_str().unwrap().contains("tests"))
    {
        let text = read(path);
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim_start);
        source.extend(lines.filter(|line| !line.starts_with("//")).flat_map(|line| [line, "\n"]));
    }
    source.replace("\\\n", "")
}

#[test]
fn endpoint_table_has_every_route_with_its_success_codes() {
    let mut actual = BTreeSet::new();
    for (path, operations) in openapi()["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap().iter().filter(|(method, _)| *method != "head") {
            let statuses = operation["responses"]
                .as_object()
                .into_iter()
                .flat_map(|responses| responses.keys());
            let successes = statuses.filter(|status| status.starts_with(['2', '3']));
            actual.extend(successes.map(|status| format!("{} {path} {status}", method.to_uppercase())));
        }
    }
    let mut documented = BTreeSet::new();
    for row in Page::open("docs/http-api.md").rows("Method") {
        for path in code_spans(&row[1]) {
            documented.extend(row[4].split(", ").map(|status| format!("{} {path} {status}", row[0])));
        }
    }
    assert_same(&documented, &actual);
}

#[test]
fn error_table_has_every_code_with_its_status() {
    let rows = Page::open("docs/http-api.md").rows("Status");
    let documented: BTreeMap<_, _> = rows
        .iter()
        .flat_map(|row| code_spans(&row[1]).map(|code| (code.to_owned(), &row[0])))
        .collect();
    let codes = openapi()["components"]["schemas"]["Problem"]["properties"]["code"]["examples"].take();
    assert_same(&documented.keys().cloned().collect(), &serde_json::from_value(codes).unwrap());

    // The source pairs most codes with their status as `(StatusCode::GONE, "compacted")`.
    let source = read("src/server/api/http/error.rs");
    let pairs: Vec<_> = source
        .lines()
        .filter_map(|line| line.split_once("=> (StatusCode::")?.1.split_once("\")")?.0.split_once(", \""))
        .collect();
    assert!(pairs.len() > 30, "the status table has moved: {pairs:?}");
    for (constant, code) in pairs {
        let status: http::StatusCode = documented
            .get(code)
            .unwrap_or_else(|| panic!("{code} is not documented"))
            .parse()
            .unwrap();
        assert_eq!(
            status.canonical_reason().unwrap().to_uppercase().replace(' ', "_"),
            constant,
            "{code}"
        );
    }
}

#[test]
fn quoted_messages_exist_in_the_source() {
    let source = source("src") + &source("clients/rust/src");
    let rows = Page::open("docs/troubleshooting.md").rows("Message");
    let parts = rows
        .iter()
        .flat_map(|row| code_spans(&row[0]))
        .flat_map(|message| message.split('…'));
    let unknown: Vec<_> = parts.filter(|part| !source.contains(part.trim())).collect();
    assert!(unknown.is_empty(), "{unknown:#?}");
}

/// Covers the commands in sentences and tables, which contain placeholders and cannot be executed.
#[test]
fn commands_and_flags_in_the_text_exist() {
    let help = |command: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_metcd"))
            .args(command)
            .arg("--help")
            .output()
            .unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    let global = help(&[]).unwrap();
    let prose: String = Page::all().iter().map(Page::prose).collect();
    let mut unknown: BTreeSet<_> = code_spans(&prose).filter_map(|span| span.strip_prefix("metcd ")).collect();
    unknown.retain(|command| {
        let words = command.split_whitespace().take_while(|word| !word.ends_with('|'));
        let names: Vec<_> = words
            .clone()
            .take(2)
            .take_while(|word| word.chars().all(|c| c.is_ascii_lowercase()))
            .collect();
        let mut flags = words
            .filter(|word| word.starts_with("--"))
            .filter_map(|flag| flag.split('=').next());
        !help(&names).is_some_and(|help| flags.all(|flag| help.contains(flag) || global.contains(flag)))
    });
    assert!(unknown.is_empty(), "{unknown:#?}");
}

/// Returns the keys of config/metcd.toml by section, including those that are commented out.
fn configuration_keys() -> BTreeMap<String, BTreeSet<String>> {
    let mut keys = BTreeMap::<String, BTreeSet<String>>::new();
    let template = read("config/metcd.toml");
    let mut section = "";
    for line in template.lines().skip_while(|line| !line.starts_with('[')) {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']);
        } else if let Some((key, _)) = line.trim_start_matches("# ").split_once(" = ") {
            keys.entry(section.to_owned()).or_default().insert(key.to_owned());
        }
    }
    keys
}

#[test]
fn configuration_keys_in_the_text_exist() {
    let keys = configuration_keys();
    assert!(keys["limits"].contains("max_store_bytes") && keys["tls.client"].contains("cert"));
    for page in Page::all() {
        for word in code_spans(&page.prose()).filter_map(|span| span.split([' ', '=']).next()) {
            if let Some((section, key)) = word.rsplit_once('.')
                && let Some(known) = keys.get(section)
            {
                assert!(known.contains(key), "{}: {word}", page.name);
            }
        }
    }
}
