//! Generates the reference configuration `config/metcd.toml` from the key table.

use super::keys::KEYS;
use super::names::split;

const HEAD: &str = r#"# All metcd options with their defaults.
#
# Create a file with only the keys that you change and run `metcd serve --config FILE`. Later sources take precedence:
#
#   built-in defaults  ->  the file  ->  METCD__SECTION__KEY in the environment  ->  flags, --set section.key=value
#
# A misspelled variable, such as METCD_DATA_DIR, is an error for node.data_dir, [cluster], [auth], [tls] and [backup], otherwise a warning.
# Keys without a default are commented out, and so are those whose presence has an effect. Unedited, this file acts like no file.
# `metcd config check FILE` validates a file. `metcd config show` prints the effective configuration and the origin of each value.
# Durations: "150ms", "10s", "5m", "1h30m", "7d". Sizes: "64MiB" or "64M" (powers of 1024), "10MB" (powers of 1000) or a number of bytes.
# A leading ~ in a path expands to the home directory of the user that runs metcd.
"#;

const FOOT: &str = "
# Generated from src/setup/config/keys.rs.
";

/// The keys that act differently if their default is written out.
const EFFECTIVE_IF_PRESENT: [&str; 3] = ["node.id", "store.backend", "etcd.max_request_bytes"];

/// Maximum line length when a range is appended to the help.
const WIDTH: usize = 140;

/// Returns the contents of `config/metcd.toml`: every key with its help, range and default.
pub(crate) fn template() -> String {
    let mut text = HEAD.to_owned();
    let mut shown = "";
    for key in KEYS {
        let (section, name) = split(key.path);
        if section != shown {
            text.push_str(&format!("\n[{section}]\n"));
            shown = section;
        }
        let mut help = key.help.iter().map(|line| format!("#{line}")).collect::<Vec<_>>().join("\n");
        if let Some(range) = key.kind.range() {
            let last = help.lines().last().unwrap_or_default();
            let gap = if last.len() + range.len() + 2 > WIDTH { "\n# " } else { " " };
            help.push_str(&format!("{gap}{range}."));
        }
        let value = key.default.or(key.example).unwrap_or_default();
        // `stringify!` may preserve the line breaks of the source.
        let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
        let value = value
            .replace("[ {", "[{")
            .replace("} ]", "}]")
            .replace("[{", "[\n    {")
            .replace("}, {", "},\n    {")
            .replace("}]", "},\n]");
        let setting = format!("{name} = {value}");
        let setting = if key.default.is_some() && !EFFECTIVE_IF_PRESENT.contains(&key.path) {
            setting
        } else {
            setting.lines().map(|line| format!("# {line}")).collect::<Vec<_>>().join("\n")
        };
        text.push_str(&format!("{help}\n{setting}\n"));
    }
    text + FOOT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DEFAULTS;

    #[test]
    fn reference_file_matches_the_key_table() {
        let same = template() == DEFAULTS;
        assert!(
            same,
            "regenerate config/metcd.toml: cargo test -p metcd-setup --lib config::template -- --ignored"
        );
    }

    #[test]
    #[ignore = "special: cargo test -p metcd-setup --lib config::template -- --ignored"]
    fn write_the_documented_file() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../config/metcd.toml");
        std::fs::write(file, template()).expect(file);
    }
}
