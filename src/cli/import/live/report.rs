//! Import progress: a progress bar on a terminal, periodic lines otherwise.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cli::io::output::warn;
use crate::cli::io::progress::{Unit, progress, progress_bar};

/// Minimum interval between progress lines.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// The progress display, shared between clones.
#[derive(Clone)]
pub(super) struct Report(Arc<Mutex<Shown>>);

struct Shown {
    bar: ProgressBar,
    is_terminal: bool,
    next_line: Instant,
}

impl Report {
    pub(super) fn new() -> Report {
        Report(Arc::new(Mutex::new(Shown {
            bar: ProgressBar::hidden(),
            is_terminal: io::stderr().is_terminal(),
            next_line: Instant::now() + LINE_EVERY,
        })))
    }

    /// Prints a message immediately.
    pub(super) fn say(&self, text: &str) {
        self.0.lock().bar.suspend(|| warn(text));
    }

    /// Starts the progress bar with the total number of keys.
    pub(super) fn begin(&self, keys: u64) {
        let bar = progress("import", Unit::Keys, keys);
        let mut shown = self.0.lock();
        shown.bar.finish_and_clear();
        shown.bar = bar;
    }

    /// Advances the progress bar.
    pub(super) fn copied(&self, keys: u64) {
        let mut shown = self.0.lock();
        shown.bar.inc(keys);
        let (position, length) = (shown.bar.position(), shown.bar.length().unwrap_or_default());
        shown.line(|| format!("{position} of about {length} keys"));
    }

    /// Switches to a spinner after the initial copy.
    pub(super) fn follow(&self) {
        let mut shown = self.0.lock();
        shown.bar.finish_and_clear();
        if shown.is_terminal {
            shown.bar = progress_bar("following", None, "{prefix} {spinner} {msg}");
            shown.bar.enable_steady_tick(Duration::from_millis(250));
        }
    }

    /// Reports progress while following changes.
    pub(super) fn followed(&self, revision: i64, changes: u64) {
        let mut shown = self.0.lock();
        let text = format!("revision {revision}, {changes} changes since the initial copy");
        shown.bar.set_message(text.clone());
        shown.line(|| text);
    }

    pub(super) fn end(&self) {
        self.0.lock().bar.finish_and_clear();
    }
}

impl Shown {
    fn line(&mut self, text: impl FnOnce() -> String) {
        if !self.is_terminal && Instant::now() >= self.next_line {
            warn(&text());
            self.next_line = Instant::now() + LINE_EVERY;
        }
    }
}
