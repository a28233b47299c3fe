//! Progress bars.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// The unit of a progress bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Bytes,
    /// The total is an estimate.
    EstimatedBytes,
    Keys,
}

impl Unit {
    fn template(self, is_total_known: bool) -> &'static str {
        match (self, is_total_known) {
            (Self::Bytes, true) => "{prefix} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec} {eta}",
            (Self::EstimatedBytes, true) => {
                "{prefix} {wide_bar} {binary_bytes} of about {binary_total_bytes}, {binary_bytes_per_sec} {eta}"
            }
            (Self::Bytes | Self::EstimatedBytes, false) => "{prefix} {spinner} {binary_bytes}, {binary_bytes_per_sec}",
            (Self::Keys, true) => "{prefix} {wide_bar} {pos} of {len} keys, {per_sec} {eta}",
            (Self::Keys, false) => "{prefix} {spinner} {pos} keys, {per_sec}",
        }
    }
}

/// Creates a progress bar that is shown if stderr is a terminal. A total of 0 gives a spinner.
pub(crate) fn progress(name: &str, unit: Unit, total: u64) -> ProgressBar {
    progress_bar(name, (total > 0).then_some(total), unit.template(total > 0))
}

/// Returns a progress bar on stderr. It is hidden unless stderr is a terminal.
pub(crate) fn progress_bar(name: &str, length: Option<u64>, template: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.with_prefix(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_units() {
        for (unit, known, needed) in [
            (Unit::Bytes, true, "{binary_total_bytes}"),
            (Unit::Bytes, false, "{binary_bytes}"),
            (Unit::EstimatedBytes, true, "of about {binary_total_bytes}"),
            (Unit::EstimatedBytes, false, "{binary_bytes}"),
            (Unit::Keys, true, " keys"),
            (Unit::Keys, false, " keys"),
        ] {
            let template = unit.template(known);
            assert!(template.contains(needed), "{template}");
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}
