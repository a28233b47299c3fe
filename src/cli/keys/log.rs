//! `metcd log`: the retained changes of a key or a prefix.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Args;
use metcd_client::v1::{Event, EventKind};
use metcd_client::{Changes, ClientError, HistoryOptions, ListOptions, PastChange, Range};

use super::history::one_change;
use super::missing::{self, Lookup};
use crate::cli::changes::compare::{Difference, at_retained, read_keys};
use crate::cli::changes::moment::{Point, time_ms};
use crate::cli::client::Session;
use crate::cli::client::args::{Keys, PrefixFlag, bytes, key};
use crate::cli::io::output::{self, Format, Table, shortened, visible};
use crate::cli::io::progress::{Unit, progress};
use crate::cli::{CliError, print};

/// The user of a compacted revision takes one request, so `--user` checks at most this many of them per revision of `--limit`.
const LOOKUPS_PER_RESULT: u64 = 10;

/// `metcd log`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd log greeting\n  metcd log --prefix app/ --limit 20\n  metcd log --prefix app/ --since 30m --user deploy --patch\n  metcd log greeting --output json\n\nThe [history] \
     section of the server configuration determines the retention. After a compaction, the last change of each key remains."
)]
pub(crate) struct LogArgs {
    /// The key, or the prefix if --prefix has no value.
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Maximum number of revisions.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Show only changes after this revision or time, such as 41, 10m or 2027-01-31T14:05:00Z.
    #[arg(long, value_name = "WHEN", value_parser = Point::parse)]
    since: Option<Point>,
    /// Show only the changes of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Show each change as a diff. In JSON, add the previous versions.
    #[arg(long, short)]
    patch: bool,
}

/// The changes that pass the filters, newest first.
struct Selection<'a> {
    args: &'a LogArgs,
    changes: Vec<PastChange>,
    /// The last revision that was read.
    before: Option<u64>,
    has_reached_since: bool,
}

impl Selection<'_> {
    fn left(&self) -> u64 {
        if self.has_reached_since {
            0
        } else {
            self.args.limit.saturating_sub(self.changes.len() as u64)
        }
    }

    fn add(&mut self, change: PastChange) {
        if self.left() == 0 {
            return;
        }
        self.before = Some(change.revision);
        self.has_reached_since = self.args.since.is_some_and(|since| match since {
            Point::Revision(revision) => change.revision <= revision,
            Point::Time(time) => change.time.as_deref().and_then(time_ms) < Some(time.time_ms),
        });
        if !self.has_reached_since && (self.args.user.is_none() || change.user == self.args.user) {
            self.changes.push(change);
        }
    }

    /// Adds the versions that have survived a compaction, which only the history of a single key contains. Returns whether more exist.
    async fn add_survivors(&mut self, session: &Session, prefix: &[u8]) -> Result<bool, ClientError> {
        let range = &Range::prefix(prefix);
        let scan = |revision| async move {
            let options = ListOptions {
                revision: Some(revision),
                keys_only: true,
                ..ListOptions::default()
            };
            session.client.scan(range, &options).await
        };
        let (mut keys, oldest) = at_retained(1, scan).await?;
        let lookups = match self.args.user {
            Some(_) => self.args.limit.max(10).saturating_mul(LOOKUPS_PER_RESULT),
            None => self.left(),
        };
        let (first, mut is_cut) = (self.changes.len(), false);
        let mut revisions = BTreeMap::<u64, Vec<Event>>::new();
        while let Some(kv) = keys.next().await? {
            if self.before.is_none_or(|before| kv.mod_revision < before) {
                revisions.entry(kv.mod_revision).or_default().push(Event {
                    kind: EventKind::Put,
                    kv,
                    prev: None,
                });
            }
            if revisions.len() as u64 > lookups {
                revisions.pop_first();
                is_cut = true;
            }
        }
        while self.left() > 0
            && let Some((revision, events)) = revisions.pop_last()
        {
            let options = HistoryOptions {
                before: Some(revision + 1),
                ..one_change()
            };
            let page = session.client.key_history(&events[0].kv.key, &options).await?;
            let (time, user) = page
                .changes
                .into_iter()
                .next()
                .map_or((None, None), |change| (change.time, change.user));
            self.add(PastChange {
                revision,
                time,
                user,
                events,
            });
        }
        let events = self.changes[first..].iter().flat_map(|change| &change.events);
        let shown = Vec::from_iter(events.map(|event| &event.kv.key[..]));
        let (versions, _) = at_retained(oldest, |revision| read_keys(session, &shown, Some(revision))).await?;
        let mut versions = versions.into_iter();
        for change in &mut self.changes[first..] {
            // A further compaction can have deleted the version.
            change.events.retain_mut(|event| {
                let version = versions.next().flatten().filter(|kv| kv.mod_revision == event.kv.mod_revision);
                version.map(|kv| event.kv = kv).is_some()
            });
        }
        self.changes.retain(|change| !change.events.is_empty());
        Ok(is_cut || !revisions.is_empty())
    }
}

pub(crate) async fn run(session: &Session, args: &LogArgs) -> Result<(), CliError> {
    let keys = args.prefix.or_key(args.key.as_ref())?;
    let mut found = Selection {
        args,
        changes: Vec::new(),
        before: None,
        has_reached_since: false,
    };
    let (bar, mut options) = (
        progress("log", Unit::Keys, 0),
        HistoryOptions {
            prev: args.patch,
            ..HistoryOptions::default()
        },
    );
    let mut has_more = true;
    while has_more && found.left() > 0 {
        // 1000 is the maximum page size of the server.
        options.limit = Some(if args.user.is_some() { 1000 } else { found.left().min(1000) });
        let page = match &keys {
            Keys::One(typed) => session.client.key_history(key(typed)?, &options).await,
            Keys::Prefix(typed) => session.client.history(&Range::prefix(bytes(typed)), &options).await,
        };
        let page = match page {
            Err(error) if error.code() == Some("revision_too_large") => {
                bar.finish_and_clear();
                return end_at_large_revision(session, found, &keys, options, error).await;
            }
            page => page?,
        };
        let last = page.changes.last().map(|change| change.revision);
        page.changes.into_iter().for_each(|change| {
            bar.inc(change.events.len() as u64);
            found.add(change);
        });
        (has_more, options.before) = (page.next.is_some() || (last.is_some() && last != found.before), page.next);
    }
    if let Keys::Prefix(typed) = &keys
        && !has_more
        && !found.has_reached_since
    {
        has_more = found.add_survivors(session, bytes(typed)).await?;
    }
    bar.finish_and_clear();
    let is_for_people = session.format != Format::Json;
    match (found.changes.is_empty() && is_for_people, found.before) {
        (true, None) => return Err(no_history(session, &keys).await),
        (true, Some(_)) if !has_more || found.has_reached_since => output::warn("note: no retained change matches --since and --user"),
        (true, Some(_)) | (false, _) => show(
            session,
            found.changes,
            found.before.filter(|_| has_more && !found.has_reached_since),
            args.patch,
        )?,
    }
    if is_for_people
        && (!has_more || found.has_reached_since)
        && let Some(note) = compaction_note(session, found.before.filter(|_| found.has_reached_since)).await
    {
        output::warn(&format!("note: {note}"));
    }
    Ok(())
}

/// Shows the changes after a revision whose values exceed a page. That is an error, unless --since excludes the revision.
async fn end_at_large_revision(
    session: &Session,
    mut found: Selection<'_>,
    keys: &Keys<'_>,
    options: HistoryOptions,
    error: ClientError,
) -> Result<(), CliError> {
    let (Keys::One(prefix) | Keys::Prefix(prefix)) = keys;
    let options = HistoryOptions {
        before: options.before,
        ..one_change()
    };
    let page = session.client.history(&Range::prefix(bytes(prefix)), &options).await?;
    let Some(large) = page.changes.into_iter().next() else {
        return Err(error.into());
    };
    let (revision, count, shown) = (large.revision, large.events.len(), found.changes.len());
    found.add(large);
    found.changes.truncate(shown);
    show(session, found.changes, None, found.args.patch)?;
    if found.has_reached_since {
        return Ok(());
    }
    let remedy = if found.args.patch { "omit --patch, or " } else { "" };
    Err(CliError::Failed(format!(
        "the log ends before revision {revision}, because the values of its {count} keys are too large to show: {remedy}use a longer prefix"
    )))
}

fn print_patch(Event { kind, kv, prev }: &Event) -> Result<(), CliError> {
    let difference = Difference {
        old: prev.clone(),
        new: (*kind == EventKind::Put).then(|| kv.clone()),
    };
    let key = visible(&kv.key, false);
    match (difference.has_equal_values(), kv.version) {
        (true, 0) => print(&format!("Deleted {key}, whose value is compacted\n")),
        (true, _) => print(&format!("Wrote {key} with the same value\n")),
        (false, 1) => difference.print(None),
        (false, _) => difference.print(Some(&format!("{key} (compacted)"))),
    }
}

async fn no_history(session: &Session, keys: &Keys<'_>) -> CliError {
    let what = match keys {
        Keys::One(typed) => session.key_as_typed(bytes(typed)) + &missing::hint(session, bytes(typed), Lookup::History).await,
        Keys::Prefix(typed) => format!("the prefix {}", session.key_as_typed(bytes(typed))),
    };
    let note = compaction_note(session, None).await.map(|note| format!(": {note}"));
    CliError::NotMet(format!("no history for {what}{}", note.unwrap_or_default()))
}

/// An accident can have started before the oldest retained change. `reached` is the newest revision that --since excludes.
async fn compaction_note(session: &Session, reached: Option<u64>) -> Option<String> {
    let oldest = session.client.member_status().await.ok()?.compacted_revision;
    // The first change has revision 2.
    (oldest > reached.unwrap_or(2))
        .then(|| format!("the history before revision {oldest} is compacted, so earlier changes are only in backups"))
}

fn show(session: &Session, changes: Vec<PastChange>, next: Option<u64>, is_patch: bool) -> Result<(), CliError> {
    if session.format == Format::Json {
        return output::json(&Changes { changes, next });
    }
    let mut table = Table::new(&["REVISION", "TIME", "USER", "CHANGE", "KEY", "VALUE"]);
    let mut lines = String::new();
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    for PastChange {
        revision,
        time,
        user,
        events,
    } in &changes
    {
        if is_patch {
            let user = visible(or_dash(user).as_bytes(), false);
            output::print_styled(&(output::bold(&format!("revision {revision}, {}, user {user}", or_dash(time))) + "\n"))?;
            events.iter().try_for_each(print_patch)?;
            continue;
        }
        for event in events {
            let cells = [
                revision.to_string(),
                or_dash(time),
                visible(or_dash(user).as_bytes(), false),
                event.kind.name().to_owned(),
                visible(&event.kv.key, false),
                shortened(&event.kv.value),
            ];
            lines.push_str(cells.join("\t").trim_end());
            lines.push('\n');
            table.row(cells);
        }
    }
    match session.format {
        Format::Table if !is_patch => table.print()?,
        Format::Table | Format::Plain | Format::Json => print(&lines)?,
    }
    // A reader would take the last line for the start of an accident.
    if let Some(next) = next {
        output::warn(&format!(
            "note: changes before revision {next} can exist: raise --limit to see them"
        ));
    }
    Ok(())
}
