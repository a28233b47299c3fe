//! See `metcd_server::fuzzing`.

#![cfg(any(feature = "fuzzing", debug_assertions))]

use super::layer::Layer;
use super::load::merge;
use super::show;

/// Parses a configuration file and checks that the output of [`show()`] round-trips.
pub fn config_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Some(loaded) = read(text) else { return };
    let shown = show(&loaded);
    let again = read(&shown).map(|again| show(&again));
    assert_eq!(
        again.as_deref().map(values),
        Some(values(&shown)),
        "the output of show must round-trip"
    );
}

/// Strips the origin comments.
fn values(shown: &str) -> Vec<&str> {
    shown.lines().map(|line| line.split("  # ").next().unwrap_or(line)).collect()
}

fn read(text: &str) -> Option<super::Loaded> {
    let file = Layer::from_toml("fuzz", text).ok()?;
    merge([file]).ok()
}
