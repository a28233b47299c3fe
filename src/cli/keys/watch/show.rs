//! The output of `metcd watch`.

use std::pin::pin;

use futures_util::FutureExt as _;
use metcd_client::KeyValue;
use metcd_client::v1::{Fields, Selected};
use metcd_client::watch::{Event, EventKind};
use serde::Serialize;

use super::Changes;
use crate::cli::CliError;
use crate::cli::io::output::{self, Format, push_visible, shortened, visible};

/// Output of this size is written even if further events have arrived.
const MAX_PENDING: usize = 64 << 10;

/// Prints the events. Revisions that have arrived together share one write, and no event waits for a later one.
pub(super) async fn run(format: Format, prev: bool, mut changes: Changes) -> Result<(), CliError> {
    if format == Format::Table {
        head(prev)?;
    }
    let mut pending = String::new();
    loop {
        // The future is kept after the first poll, because `--initial` is not cancel safe.
        let mut next = pin!(changes.next());
        let arrived = next.as_mut().now_or_never();
        if !matches!(arrived, Some(Ok(Some(_)))) || pending.len() >= MAX_PENDING {
            output::print_styled(&pending)?;
            pending.clear();
        }
        let change = match arrived {
            Some(change) => change,
            None => next.await,
        };
        let Some((revision, events)) = change? else { return Ok(()) };
        push_revision(&mut pending, format, revision, &events)?;
    }
}

/// Fixed column widths of the streamed table: revision, event, key, value, previous value.
const WIDTHS: [usize; 5] = [10, 6, 24, 24, 0];

fn head(prev: bool) -> Result<(), CliError> {
    let names = ["REVISION", "EVENT", "KEY", "VALUE", "PREVIOUS"].map(str::to_owned);
    let shown = names.get(..if prev { 5 } else { 4 }).unwrap_or_default();
    output::print_styled(&format!("{}\n", output::bold(&output::aligned(shown, &WIDTHS))))
}

/// Appends the escaped events of one revision: one line in JSON, otherwise one line per event.
fn push_revision(out: &mut String, format: Format, revision: u64, events: &[Event]) -> Result<(), CliError> {
    match format {
        Format::Json => {
            let events = events.iter().map(EventJson::of).collect();
            out.push_str(&output::json_text(&RevisionJson { revision, events })?);
            out.push('\n');
        }
        Format::Plain => events.iter().for_each(|event| push_plain(out, revision, event)),
        Format::Table => {
            for event in events {
                push_visible(out, output::aligned(&cells(revision, event), &WIDTHS).as_bytes(), true);
                out.push('\n');
            }
        }
    }
    Ok(())
}

/// Appends `REVISION put KEY VALUE` or `REVISION delete KEY`.
fn push_plain(out: &mut String, revision: u64, event: &Event) {
    out.push_str(itoa::Buffer::new().format(revision));
    let mut push = |separator: &str, bytes: &[u8]| {
        out.push_str(separator);
        push_visible(out, bytes, false);
    };
    match event.kind {
        EventKind::Put => {
            push("\tput\t", &event.kv.key);
            push("\t", &event.kv.value);
        }
        EventKind::Delete => push("\tdelete\t", &event.kv.key),
    }
    if let Some(prev) = &event.prev {
        push("\twas\t", &prev.value);
    }
    out.push('\n');
}

fn cells(revision: u64, event: &Event) -> [String; 5] {
    let value = match event.kind {
        EventKind::Put => shortened(&event.kv.value),
        EventKind::Delete => "-".to_owned(),
    };
    [
        revision.to_string(),
        event.kind.name().to_owned(),
        visible(&event.kv.key, false),
        value,
        event.prev.as_ref().map_or_else(String::new, |prev| shortened(&prev.value)),
    ]
}

#[derive(Serialize)]
struct RevisionJson<'a> {
    revision: u64,
    events: Vec<EventJson<'a>>,
}

/// An event with the fields of the HTTP API.
#[derive(Serialize)]
pub(super) struct EventJson<'a> {
    #[serde(rename = "type")]
    kind: EventKind,
    kv: Selected<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<&'a KeyValue>,
}

impl EventJson<'_> {
    pub(super) fn of(event: &Event) -> EventJson<'_> {
        let fields = match event.kind {
            EventKind::Put => Fields::All,
            EventKind::Delete => Fields::OfDeletion,
        };
        EventJson {
            kind: event.kind,
            kv: Selected(&event.kv, fields),
            prev: event.prev.as_ref(),
        }
    }
}
