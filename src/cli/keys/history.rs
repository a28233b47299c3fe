//! `metcd diff` and `restore`: the history of keys.

use std::ffi::OsString;

use clap::{ArgGroup, Args};
use metcd_client::{ClientError, Condition, HistoryOptions, KeyValue, PutOptions, Range};
use metcd_server::backup::{Target, format_time};

use super::missing::{self, Lookup};
use crate::cli::CliError;
use crate::cli::backup::online::args::OnlineArgs;
use crate::cli::backup::online::history::explain;
use crate::cli::backup::online::no_space;
use crate::cli::backup::online::summary::Summary;
use crate::cli::changes::compare::{Difference, State, compare, get_at};
use crate::cli::changes::moment::{Point, revision_at, revision_of_key_at};
use crate::cli::changes::show::Effect;
use crate::cli::changes::space::{Shortfall, Space};
use crate::cli::client::args::{Keys, PrefixFlag, bytes, key, warn_of_unmatched_wildcard};
use crate::cli::client::{Session, advice};
use crate::cli::error::Message;
use crate::cli::io::output::{self, Format};

/// `metcd diff`
#[derive(Debug, Args)]
#[command(
    override_usage = "metcd diff <KEY> <FROM> [TO]\n       metcd diff --prefix <PREFIX> <FROM> [TO]",
    after_help = "Examples:\n  metcd diff config 41       # from revision 41 until now\n  metcd diff config 41 57\n  metcd diff --prefix app/ 10m"
)]
pub(crate) struct DiffArgs {
    /// The key, unless --prefix has a value. Then FROM and TO: revisions or times, such as 41, 10m or 2027-01-31T14:05:00Z [default of TO: now].
    #[arg(value_name = "KEY FROM TO", required = true)]
    words: Vec<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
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

A restore skips keys with a lease, and never overwrites a concurrent write. It is one revision if it fits into a transaction. \
Otherwise, it can be repeated after an interruption. --prefix uses $TMPDIR.

If the revision is compacted, `metcd snapshot restore` and `metcd backup restore` accept the same key or flags.",
    group(ArgGroup::new("moment").args(["revision", "at"]).required(true)),
    mut_arg("into", |flag| flag.help("The cluster whose history is read and whose keys are written [default: --endpoints]"))
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(in crate::cli) online: OnlineArgs,
}

pub(crate) async fn diff(session: &Session, args: &DiffArgs) -> Result<(), CliError> {
    let (keys, points) = match args.prefix.or_key(None) {
        Ok(keys) => (keys, &args.words[..]),
        Err(_) => (args.prefix.or_key(args.words.first())?, args.words.get(1..).unwrap_or_default()),
    };
    let (Keys::One(typed) | Keys::Prefix(typed)) = keys;
    let (from, to) = match points {
        [from] => (revision_of(session, bytes(typed), from).await?, None),
        [from, to] => (
            revision_of(session, bytes(typed), from).await?,
            Some(revision_of(session, bytes(typed), to).await?),
        ),
        _ => {
            return Err(CliError::usage(
                "specify a key or --prefix PREFIX, then FROM and optionally TO: see --help",
            ));
        }
    };
    if let Keys::One(typed) = keys {
        return diff_key(session, key(typed)?, from, to).await;
    }
    let ((old, _), (new, to)) = (
        State::at(session, bytes(typed), Some(from)).await?,
        State::at(session, bytes(typed), to).await?,
    );
    let differences = compare(old, new, |key| !key.has_equal_values()).await?;
    warn_of_unmatched_wildcard(&Range::prefix(bytes(typed)), differences.len() as u64);
    if session.format == Format::Json {
        let changes = Vec::from_iter(differences.iter().map(Difference::to_json));
        return output::json(&serde_json::json!({"from_revision": from, "to_revision": to, "changes": changes}));
    }
    differences.iter().try_for_each(|difference| difference.print(None))
}

async fn revision_of(session: &Session, prefix: &[u8], typed: &OsString) -> Result<u64, CliError> {
    let text = typed.to_string_lossy();
    let time_ms = match Point::parse(&text).map_err(|why| CliError::Usage(format!("invalid value '{text}': {why}")))? {
        Point::Revision(revision) => return Ok(revision),
        Point::Time(moment) => moment.time_ms,
    };
    match revision_at(session, prefix, session.revision().await?, time_ms, &|| Ok(())).await? {
        // Revision 1 is the empty store.
        (revision, true) | (revision @ 1, false) => Ok(revision),
        (oldest, false) => Err(CliError::Failed(format!(
            "the history starts after {}: specify a revision, such as {oldest}",
            format_time(time_ms)
        ))),
    }
}

async fn diff_key(session: &Session, key: &[u8], from: u64, to: Option<u64>) -> Result<(), CliError> {
    let (from, to) = (at(session, key, Some(from)).await?, at(session, key, to).await?);
    if from.is_none() && to.is_none() {
        let (typed, hint) = (session.key_as_typed(key), missing::hint(session, key, Lookup::History).await);
        return Err(CliError::NotMet(format!("{typed} did not exist at either revision{hint}")));
    }
    if session.format == Format::Json {
        return output::json(&serde_json::json!({"from": from, "to": to}));
    }
    Difference { old: from, new: to }.print(None)
}

/// Reads a key at a revision. A compacted revision works if the version of that time survived the compaction, because `log` lists that
/// version.
async fn at(session: &Session, key: &[u8], revision: Option<u64>) -> Result<Option<KeyValue>, ClientError> {
    let get = async |revision| session.client.get_with(key, &get_at(revision)).await;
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
    Err(failed)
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

/// Restores a single key, also if only its version of that time has survived a compaction.
pub(crate) async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), CliError> {
    let key = args.online.selected()?;
    let revision = match args.online.target() {
        Target::Revision(revision) => revision,
        Target::Time(time_ms) => match revision_of_key_at(session, key, time_ms).await? {
            Some(revision) => revision,
            None => return Err(no_change_before(session, key, time_ms).await),
        },
        Target::Latest => return Err(CliError::usage("specify --revision or --at")),
    };
    args.online.note_relative_time(revision);
    let Some(old) = at(session, key, Some(revision)).await.map_err(explain)? else {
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
            let effect = Effect::of(now.is_some(), true);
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
    let steps = Message::of_commands([
        format!("To keep the key, save its value: `{metcd} get --revision {revision} {separator}{typed} >FILE`."),
        format!("Then write it with a new TTL: `{metcd} put --ttl 1h {separator}{typed} - <FILE`"),
    ]);
    let cause = format!("{typed} is not restored, because it had a lease and would never expire without it");
    Message::from(cause).then(".", steps).into()
}

/// Returns the options that read one change, without values.
pub(super) fn one_change() -> HistoryOptions {
    HistoryOptions {
        limit: Some(1),
        keys_only: true,
        ..HistoryOptions::default()
    }
}
