//! Log formats that add the member name to each line. All escape the text of users, so that an event is one safe line.

use std::fmt;
use std::sync::Arc;

use metcd_client::text::escape::{visible, visible_json};
use parking_lot::RwLock;
use serde_json::{Value, json};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{Format, FormatEvent, FormatFields, Full, Json, JsonFields, Writer};
use tracing_subscriber::registry::LookupSpan;

/// The member name. A joining member sets it after it receives its ID.
pub(crate) type NodeName = Arc<RwLock<String>>;

/// Adds the member name to a format of `tracing_subscriber`.
pub(crate) struct NodeLines<F> {
    /// The member name.
    pub node: NodeName,
    /// Formats the rest of the line.
    pub rest: Format<F>,
}

/// `node1 2026-11-21T00:15:00.123456Z  INFO metcd_server::startup: message field=value`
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

/// `{"level":"info","ts":…,"caller":"startup/mod.rs:1","msg":…,"node":"node1",…}`, as etcd's logger zap writes it.
pub(crate) struct ZapLines {
    /// The member name.
    pub node: NodeName,
    /// Provides the time and the fields.
    pub rest: Format<Json>,
}

impl<S> FormatEvent<S, JsonFields> for ZapLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, JsonFields>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut text = String::new();
        self.rest.format_event(ctx, Writer::new(&mut text), event)?;
        let source: Value = serde_json::from_str(&text).map_err(|_| fmt::Error)?;
        let meta = event.metadata();
        let file = meta.file().unwrap_or(meta.target());
        let short_file = file.rmatch_indices('/').nth(1).map_or(file, |(at, _)| &file[at + 1..]);
        let mut line = json!({
            // zap has no level below debug.
            "level": Level::DEBUG.min(*meta.level()).as_str().to_ascii_lowercase(),
            "ts": source["timestamp"],
            "caller": format!("{short_file}:{}", meta.line().unwrap_or(0)),
            // Access and audit events have no message.
            "msg": source["fields"]["message"].as_str().unwrap_or(meta.target()),
            "node": *self.node.read(),
            "target": meta.target(),
        });
        let fields = ["fields", "span"].into_iter().filter_map(|part| source[part].as_object()).flatten();
        for (name, value) in fields.filter(|(name, _)| *name != "message") {
            let name = if line.get(name).is_some() {
                format!("fields.{name}")
            } else {
                name.clone()
            };
            line[name] = value.clone();
        }
        writeln!(writer, "{}", visible_json(&line.to_string()))
    }
}
