//! Log formats that start each line with the member name. Both escape the text of users, so that an event is one safe line.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{Format, FormatEvent, FormatFields, Full, Json, JsonFields, Writer};
use tracing_subscriber::registry::LookupSpan;

use crate::text::escape::{visible, visible_json};

/// The member name. A joining member sets it after it receives its ID.
pub type NodeName = Arc<RwLock<String>>;

/// Adds the member name to a format of `tracing_subscriber`.
pub struct NodeLines<F> {
    /// The member name.
    pub node: NodeName,
    /// Formats the rest of the line.
    pub rest: Format<F>,
}

/// `node1 2026-11-21T00:15:00.123456Z  INFO metcd::server: message field=value`
impl<S, N> FormatEvent<S, N> for NodeLines<Full>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = format!("{} ", self.node.read());
        self.rest.format_event(ctx, Writer::new(&mut line), event)?;
        writeln!(writer, "{}", visible(line.strip_suffix('\n').unwrap_or(&line).as_bytes(), false))
    }
}

/// `{"node":"node1","timestamp":…,"level":…,"fields":{…},"target":…}`
impl<S> FormatEvent<S, JsonFields> for NodeLines<Json>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, JsonFields>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = String::new();
        self.rest.format_event(ctx, Writer::new(&mut line), event)?;
        let rest = line.strip_prefix('{').ok_or(fmt::Error)?;
        let node = serde_json::to_string(self.node.read().as_str()).map_err(|_| fmt::Error)?;
        write!(writer, "{{\"node\":{},{}", visible_json(&node), visible_json(rest))
    }
}
