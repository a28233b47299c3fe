//! Strict parser for `log.level`. `EnvFilter` would treat a misspelled level as the name of a target.

use tracing_subscriber::filter::EnvFilter;

use super::typos::nearest;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Parses a filter such as `info` or `info,metcd::consensus=debug`.
///
/// # Errors
/// Returns a message that names the invalid part.
pub fn parse_filter(text: &str) -> Result<EnvFilter, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err(format!("the filter is empty: use one of {}", LEVELS.join(", ")));
    }
    let mut directives = Vec::new();
    for directive in text.split(',') {
        let (target, level) = match directive.rsplit_once('=') {
            Some((target, level)) => (format!("{}=", module_of(target.trim())), level.trim()),
            None => (String::new(), directive.trim()),
        };
        let level = known_level(level).ok_or_else(|| wrong_level(level))?;
        directives.push(target + level);
    }
    EnvFilter::builder()
        .parse(directives.join(","))
        .map_err(|e| format!("{text:?} is not a log filter: {e}"))
}

/// Resolves the short names of the manual. Each other target is the path of a module, as the log shows it.
fn module_of(target: &str) -> String {
    let names = [
        ("metcd::consensus", "metcd_core::consensus"),
        ("metcd::transport", "metcd_server::transport"),
    ];
    let module = names
        .into_iter()
        .find_map(|(name, module)| Some(module.to_owned() + target.strip_prefix(name)?));
    module.unwrap_or_else(|| target.to_owned())
}

/// Resolves a level name or a common alias.
fn known_level(name: &str) -> Option<&'static str> {
    let lower = name.to_ascii_lowercase();
    let name = match lower.as_str() {
        "warning" => "warn",
        "err" => "error",
        name => name,
    };
    LEVELS.into_iter().find(|known| *known == name)
}

fn wrong_level(level: &str) -> String {
    let near = nearest(level, LEVELS.into_iter());
    let hint = near.map(|near| format!(" (did you mean {near:?}?)")).unwrap_or_default();
    format!(
        "{level:?} is not a level{hint}: use one of {}, or target=level, separated by commas",
        LEVELS.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_targets_are_parsed() {
        for text in [
            "info",
            "OFF",
            "warn,metcd::consensus=debug",
            " info , metcd=trace ",
            "WARNING",
            "info, metcd = warning",
        ] {
            assert!(parse_filter(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn misspelled_level_is_not_treated_as_a_target() {
        assert!(parse_filter("inf").is_err_and(|e| e.contains("did you mean \"info\"?")));
        assert!(parse_filter("inof").is_err_and(|e| e.contains("did you mean \"info\"?")));
        for text in ["", "metcd", "info,", "metcd=loud", "=", ",,"] {
            assert!(parse_filter(text).is_err(), "{text}");
        }
    }
}
