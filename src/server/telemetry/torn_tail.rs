//! Hides the warning of raft-engine about the end of its last file.
//!
//! raft-engine preallocates its files, and reports the unused space as "Corruption" after each crash. The warning cannot distinguish that
//! from a loss. The durability record can, and the member then exits with its own error.

use std::fmt::Debug;

use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

const WARNING: &str = "Truncating log file due to broken";

pub(super) struct HideTornTail;

impl<S> Filter<S> for HideTornTail {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::always()
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let mut is_torn_tail = IsTornTail(false);
        // Records of the `log` crate have this target until they are formatted.
        if *event.metadata().level() == Level::WARN && event.metadata().target() == "log" {
            event.record(&mut is_torn_tail);
        }
        !is_torn_tail.0
    }
}

struct IsTornTail(bool);

impl Visit for IsTornTail {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0 |= field.name() == "message" && format!("{value:?}").starts_with(WARNING);
    }
}
