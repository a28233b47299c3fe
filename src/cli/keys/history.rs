//! `metcd log`, `diff` and `restore`: the history of keys.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};
use metcd_client::{Changes, Condition, GetOptions, HistoryOptions, KeyValue, PastChange, PutOptions};
use metcd_server::backup::{Target, format_time};
use similar::TextDiff;

use super::kv::shortened;
use super::missing::{self, Lookup};
use crate::cli::backup::online::args::{OnlineArgs, requires_prefix};
use crate::cli::backup::online::moment::revision_of_key_at;
use crate::cli::backup::online::no_space;
use crate::cli::backup::online::summary::Summary;
use crate::cli::client::args::{Keys, PrefixFlag, bytes, key, prefix};
use crate::cli::client::{Session, advice};
use crate::cli::import::preview::Effect;
use crate::cli::import::space::{Shortfall, Space};
use crate::cli::io::output::{self, Format, Table, visible};
use crate::cli::{CliError, print};

/// The search for the shortest diff is quadratic. After this time, the remaining lines are shown as replaced.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

/// `metcd log`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd log greeting\n  metcd log --prefix app/ --limit 20\n  metcd log greeting --output json\n\nThe [history] \
     section of the server configuration determines the retention."
)]
pub(crate) struct LogArgs {
    /// The key, or the prefix if --prefix has no value.
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Maximum number of revisions.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
}

/// `metcd diff`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd diff config 41       # from revision 41 until now\n  metcd diff config 41 57")]
pub(crate) struct DiffArgs {
    /// The key.
    key: OsString,
    /// Old revision.
    from: u64,
    /// New revision [default: the current revision].
    to: Option<u64>,
}

/// `metcd restore`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:
  metcd log --prefix app/
  metcd restore --prefix app/ --revision 41 --dry-run
  metcd restore --prefix '' --yes --at 2027-01-31T14:05:00Z --delete-new
  metcd restore config --revision 41
  metcd restore config --at 10m --dry-run

A restore skips keys with a lease, and never overwrites a concurrent write. With --prefix, it is not atomic, can be repeated after an \
interruption, and uses $TMPDIR.

If the revision is compacted, `metcd snapshot restore` and `metcd backup restore` accept the same flags.",
    group(ArgGroup::new("moment").args(["revision", "at"]).required(true)),
    mut_arg("into", |flag| flag.help("The cluster whose history is read and whose keys are written [default: --endpoints]")),
    mut_arg("delete_new", requires_prefix)
)]
pub(crate) struct RestoreArgs {
    /// A single key, instead of --prefix.
    #[arg(conflicts_with = "prefix")]
    key: Option<OsString>,
    #[command(flatten)]
    pub(in crate::cli) online: OnlineArgs,
}

pub(crate) async fn log(session: &Session, args: &LogArgs) -> Result<(), CliError> {
    let keys = args.prefix.or_key(args.key.as_ref())?;
    let mut options = HistoryOptions {
        limit: Some(args.limit.min(1000)),
        ..HistoryOptions::default()
    };
    let mut all = Vec::new();
    loop {
        let page = match &keys {
            Keys::One(typed) => session.client.key_history(key(typed)?, &options).await?,
            Keys::Prefix(typed) => session.client.history(&prefix(Some(typed)), &options).await?,
        };
        all.extend(page.changes);
        let left = args.limit.saturating_sub(all.len() as u64);
        if page.next.is_none() || left == 0 {
            if all.is_empty() && session.format != Format::Json {
                return Err(no_history(session, &keys).await);
            }
            show(session, all, page.next)?;
            if page.next.is_none()
                && session.format != Format::Json
                && let Some(note) = compaction_note(session).await
            {
                output::warn(&format!("note: {note}"));
            }
            return Ok(());
        }
        // 1000 is the maximum page size of the server.
        (options.before, options.limit) = (page.next, Some(left.min(1000)));
    }
}

async fn no_history(session: &Session, keys: &Keys<'_>) -> CliError {
    let what = match keys {
        Keys::One(typed) => session.key_as_typed(bytes(typed)) + &missing::hint(session, bytes(typed), Lookup::History).await,
        Keys::Prefix(typed) => format!("the prefix {}", session.key_as_typed(bytes(typed))),
    };
    let note = compaction_note(session).await.map(|note| format!(": {note}"));
    CliError::NotMet(format!("no history for {what}{}", note.unwrap_or_default()))
}

/// An accident can have started before the oldest retained change.
async fn compaction_note(session: &Session) -> Option<String> {
    let oldest = session.client.member_status().await.ok()?.compacted_revision;
    // The first change has revision 2.
    (oldest > 2).then(|| format!("the history before revision {oldest} is compacted, so earlier changes are only in backups"))
}

fn show(session: &Session, changes: Vec<PastChange>, next: Option<u64>) -> Result<(), CliError> {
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
        Format::Table => table.print()?,
        Format::Plain | Format::Json => print(&lines)?,
    }
    // A reader would take the last line for the start of an accident.
    if let Some(next) = next {
        output::warn(&format!(
            "note: changes before revision {next} can exist: raise --limit to see them"
        ));
    }
    Ok(())
}

pub(crate) async fn diff(session: &Session, args: &DiffArgs) -> Result<(), CliError> {
    let key = key(&args.key)?;
    let (from, to) = (at(session, key, Some(args.from)).await?, at(session, key, args.to).await?);
    if from.is_none() && to.is_none() {
        let hint = match missing::prefix_hint(session, key, Lookup::History).await {
            Some(hint) => format!(" ({hint} with metcd log)"),
            None => missing::hint(session, key, Lookup::History).await,
        };
        let typed = session.key_as_typed(key);
        return Err(CliError::NotMet(format!("{typed} did not exist at either revision{hint}")));
    }
    if session.format == Format::Json {
        return output::json(&serde_json::json!({"from": from, "to": to}));
    }
    let text = |kv: &Option<KeyValue>| kv.as_ref().map_or_else(String::new, |kv| visible(&kv.value, true));
    let name = |kv: &Option<KeyValue>| match kv {
        Some(kv) => format!("{} (revision {})", visible(key, false), kv.mod_revision),
        None => "/dev/null".to_owned(),
    };
    let (old, new) = (text(&from), text(&to));
    let lines = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old, &new);
    // Values rarely have a trailing newline, so mention it only if it changed.
    let is_told = !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
    let shown = lines
        .unified_diff()
        .header(&name(&from), &name(&to))
        .missing_newline_hint(is_told)
        .to_string();
    let values = [&from, &to].map(|kv| kv.as_ref().map(|kv| &kv.value));
    if shown.is_empty() && values[0] != values[1] {
        // The escaped texts are equal. Report the difference as `diff` does for binary files.
        return print(&format!("Values {} and {} differ\n", name(&from), name(&to)));
    }
    print(&shown)
}

/// Reads a key at a revision. A compacted revision works if the version of that time survived the compaction, because `log` lists that
/// version.
async fn at(session: &Session, key: &[u8], revision: Option<u64>) -> Result<Option<KeyValue>, CliError> {
    let get = async |revision| {
        let options = GetOptions {
            revision,
            min_revision: None,
        };
        session.client.get_with(key, &options).await
    };
    let failed = match get(revision).await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };
    if let Some(oldest) = failed.problem().and_then(|problem| problem.compacted_revision) {
        let kept = get(Some(oldest)).await?;
        if kept.as_ref().is_some_and(|kept| Some(kept.mod_revision) <= revision) {
            return Ok(kept);
        }
    }
    Err(failed.into())
}

async fn no_change_before(session: &Session, key: &[u8], time_ms: u64) -> CliError {
    let typed = session.key_as_typed(key);
    let separator = if key.starts_with(b"-") { "-- " } else { "" };
    let other_source = format!(
        "specify a --revision from `{} log {separator}{typed}`, or use a backup",
        advice::metcd()
    );
    let is_key = session
        .client
        .key_history(key, &one_change())
        .await
        .is_ok_and(|page| !page.changes.is_empty());
    let remedy = match is_key {
        true => other_source,
        false => missing::prefix_hint(session, key, Lookup::History).await.unwrap_or(other_source),
    };
    let time = format_time(time_ms);
    CliError::Failed(format!("the history has no change of {typed} at or before {time}: {remedy}"))
}

/// Restores a single key.
pub(crate) async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), CliError> {
    let Some(typed) = &args.key else {
        return Err(CliError::usage(
            "specify a key, --prefix PREFIX, or --prefix '' for every key: see --help",
        ));
    };
    let key = key(typed)?;
    let revision = match args.online.target() {
        Target::Revision(revision) => revision,
        Target::Time(time_ms) => match revision_of_key_at(session, key, time_ms).await? {
            Some(revision) => revision,
            None => return Err(no_change_before(session, key, time_ms).await),
        },
        Target::Latest => return Err(CliError::usage("specify --revision or --at")),
    };
    args.online.note_relative_time(revision);
    let Some(old) = at(session, key, Some(revision)).await? else {
        let (typed, hint) = (
            session.key_as_typed(key),
            missing::hint(session, key, Lookup::Keys(Some(revision))).await,
        );
        return Err(CliError::NotMet(format!("{typed} did not exist at revision {revision}{hint}")));
    };
    let now = at(session, key, None).await?;
    let mut summary = Summary::new(revision, args.online.dry_run);
    // The owner of a lock or a registration can have exited, and nothing would delete the restored key.
    if old.lease.is_some() {
        summary.lose_leased(key);
        show_skipped(session, args, key, &summary)?;
        return Err(had_a_lease(session, key, revision));
    }
    // The write would detach the key from its lease.
    if now.as_ref().is_some_and(|now| now.lease.is_some()) && !args.online.include_leased {
        summary.keep_leased(key);
        summary.print_notes(session, true);
        return show_skipped(session, args, key, &summary);
    }
    let typed = session.key_as_typed(key);
    let is_unchanged = now.as_ref().is_some_and(|now| now.value == old.value && now.lease.is_none());
    if is_unchanged {
        output::warn(&format!(
            "warning: {typed} already has the value of revision {revision}, so nothing is restored by writing it again. To undo a change, \
             use the revision before it"
        ));
    }
    let mut space = Space::read(session).await;
    space.add_only_put(key, &old.value);
    if let Some(shortage) = space.shortage(session).await {
        return Err(no_space::for_key(session, &args.online, revision, &shortage));
    }
    if args.online.dry_run {
        if is_unchanged {
            summary.unchanged += 1;
        } else {
            let effect = if now.is_some() { Effect::Overwrite } else { Effect::Create };
            effect.print(session, key)?;
            summary.count(effect);
        }
        return summary.show(session);
    }
    let options = PutOptions {
        condition: now.map_or(Condition::Absent, |now| Condition::Revision(now.mod_revision)),
        ..PutOptions::default()
    };
    let put = session.client.put_with(key, old.value, &options).await;
    let put = put.map_err(|error| match Shortfall::of_error(session, &error) {
        Some(shortage) => no_space::for_key(session, &args.online, revision, &shortage),
        None => error.into(),
    })?;
    session.show(&put, &format!("revision {}", put.revision), [("REVISION", &put.revision)])
}

fn show_skipped(session: &Session, args: &RestoreArgs, key: &[u8], summary: &Summary) -> Result<(), CliError> {
    if args.online.dry_run {
        Effect::Skip.print(session, key)?;
    }
    summary.show(session)
}

fn had_a_lease(session: &Session, key: &[u8], revision: u64) -> CliError {
    let typed = session.key_as_typed(key);
    let separator = if key.starts_with(b"-") { "-- " } else { "" };
    let metcd = advice::metcd();
    CliError::Failed(format!(
        "{typed} is not restored, because it had a lease and would never expire without it. To keep the key, save its value: \
         `{metcd} get --revision {revision} {separator}{typed} >FILE`. Then write it with a new TTL: \
         `{metcd} put --ttl 1h {separator}{typed} - <FILE`"
    ))
}

/// Returns the options that read one change, without values.
pub(super) fn one_change() -> HistoryOptions {
    HistoryOptions {
        limit: Some(1),
        keys_only: true,
        ..HistoryOptions::default()
    }
}
