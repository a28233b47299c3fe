//! Parses a time, and finds its revision in the history.

use std::time::{SystemTime, UNIX_EPOCH};

use metcd_client::{ClientError, HistoryOptions, KeyValue, ListOptions, Range};
use metcd_core::units::read_duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::compare::at_retained;
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::output::warn;

#[derive(Debug, Clone, Copy)]
pub(in crate::cli) struct Moment {
    pub(in crate::cli) time_ms: u64,
    /// The time depends on the start of the command.
    pub(in crate::cli) is_relative: bool,
}

impl Moment {
    pub(in crate::cli) fn parse(text: &str) -> Result<Moment, &'static str> {
        let relative = time_ago(text.trim());
        let time_ms = relative.or_else(|| time_ms(text.trim())).ok_or(
            "write the date, the time and the time zone, like 2027-01-31T14:05:00Z or 2027-01-31T15:05+01:00, or an age, like 10m",
        )?;
        Ok(Moment {
            time_ms,
            is_relative: relative.is_some(),
        })
    }
}

fn time_ago(text: &str) -> Option<u64> {
    let text = text.strip_suffix("ago").or(text.strip_prefix('-')).unwrap_or(text);
    let age = read_duration(&text.replace(' ', ""))?;
    // A number without a unit could be a revision.
    if text.trim() == "0" {
        return None;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(now.checked_sub(age)?.as_millis()).ok()
}

/// Parses RFC 3339, also without seconds and with other forms of the zone. The zone is required, because a guess could restore the wrong hour.
pub(in crate::cli) fn time_ms(text: &str) -> Option<u64> {
    let text = text.to_ascii_uppercase();
    let (date, rest) = text.split_at_checked("2027-01-31T".len())?;
    let (clock, zone) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c))?);
    let seconds = if clock.len() == "14:05".len() { ":00" } else { "" };
    let offset = match zone.trim_start() {
        "Z" | "UTC" | "GMT" => "Z".to_owned(),
        zone => match zone.split_at_checked("+01".len())? {
            (hours, "") => format!("{hours}:00"),
            (hours, minutes) => format!("{hours}:{}", minutes.strip_prefix(':').unwrap_or(minutes)),
        },
    };
    let time = OffsetDateTime::parse(&format!("{date}{}{seconds}{offset}", clock.replace(',', ".")), &Rfc3339).ok()?;
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()
}

/// A revision that has changed keys.
struct Change {
    revision: u64,
    time_ms: Option<u64>,
}

/// A revision or a time.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli) enum Point {
    Revision(u64),
    Time(Moment),
}

impl Point {
    pub(in crate::cli) fn parse(text: &str) -> Result<Point, String> {
        let time = |_| {
            Moment::parse(text)
                .map(Point::Time)
                .map_err(|how| format!("expected a revision or a time: {how}"))
        };
        text.parse().map(Point::Revision).or_else(time)
    }
}

/// Returns the revision that was current at a time, and true. If the history starts later, returns its first readable state, and false.
pub(in crate::cli) async fn revision_at(
    session: &Session,
    prefix: &[u8],
    current: u64,
    limit_ms: u64,
    check_interrupt: &dyn Fn() -> Result<(), CliError>,
) -> Result<(u64, bool), CliError> {
    // The changes of all keys also date a prefix whose last good change is compacted.
    let all = Range::prefix("");
    let range = match session.client.count(&all, None).await {
        Ok(_) => all.clone(),
        Err(error) if error.code() == Some("permission_denied") => Range::prefix(prefix),
        Err(error) => return Err(error.into()),
    };
    // Bisects: no change up to `early` is known to be late, and the first late change is at most `late`.
    let (mut early, mut late) = (0_u64, current + 1);
    let mut is_dated = false;
    while early + 1 < late {
        check_interrupt()?;
        let middle = early.midpoint(late);
        match last_change(session, &range, middle).await? {
            Some(change) if change.time_ms > Some(limit_ms) => late = change.revision,
            change => {
                early = middle;
                is_dated = change.is_some_and(|change| change.time_ms.is_some());
            }
        }
    }
    // The user of one prefix cannot date the compaction, but can date the values that have survived it.
    if !is_dated && range != all && has_only_older_values(session, prefix, early, limit_ms, check_interrupt).await? {
        warn(
            "warning: this user cannot read when the history starts. If the time is earlier, keys that were deleted in between can be missing",
        );
        return Ok((early, true));
    }
    if is_dated {
        return Ok((early, true));
    }
    // A compacted change or one without a time can also be late. The state before the oldest retained change can be compacted.
    let range = Range::prefix(prefix);
    let (_, oldest) = at_retained(early.max(1), |revision| session.client.count(&range, Some(revision))).await?;
    Ok((oldest, false))
}

/// Returns the last retained change of a range up to a revision.
async fn last_change(session: &Session, range: &Range, revision: u64) -> Result<Option<Change>, ClientError> {
    let mut before = Some(revision + 1);
    while before.is_some() {
        let options = HistoryOptions {
            limit: Some(1),
            before,
            keys_only: true,
            prev: false,
        };
        let page = session.client.history(range, &options).await?;
        if let Some(change) = page.changes.first() {
            return Ok(Some(Change {
                revision: change.revision,
                time_ms: change.time.as_deref().and_then(time_ms),
            }));
        }
        before = page.next;
    }
    Ok(None)
}

/// Returns whether the prefix has keys at a revision, and all of them had their values at a time.
async fn has_only_older_values(
    session: &Session,
    prefix: &[u8],
    revision: u64,
    limit_ms: u64,
    check_interrupt: &dyn Fn() -> Result<(), CliError>,
) -> Result<bool, CliError> {
    let mut options = ListOptions {
        revision: Some(revision),
        keys_only: true,
        ..ListOptions::default()
    };
    let mut newest: Option<KeyValue> = None;
    loop {
        check_interrupt()?;
        let page = match session.client.list(&Range::prefix(prefix), &options).await {
            Err(error) if error.code() == Some("compacted") => return Ok(false),
            page => page?,
        };
        newest = page.kvs.into_iter().chain(newest).max_by_key(|kv| kv.mod_revision);
        options.after = page.next;
        if options.after.is_none() {
            break;
        }
    }
    let Some(newest) = newest else { return Ok(false) };
    Ok(revision_of_key_at(session, &newest.key, limit_ms).await? == Some(newest.mod_revision))
}

/// Returns the last change of a key up to a time. Unlike the history of a range, that of a key has the version that survived a compaction.
pub(in crate::cli) async fn revision_of_key_at(session: &Session, key: &[u8], limit_ms: u64) -> Result<Option<u64>, ClientError> {
    let mut options = HistoryOptions {
        limit: Some(1000),
        keys_only: true,
        ..HistoryOptions::default()
    };
    loop {
        let page = session.client.key_history(key, &options).await?;
        for change in &page.changes {
            if change.time.as_deref().and_then(time_ms).is_some_and(|time_ms| time_ms <= limit_ms) {
                return Ok(Some(change.revision));
            }
        }
        if page.next.is_none() {
            return Ok(None);
        }
        options.before = page.next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        for text in ["2027-01-15T08:00:00Z", "2027-01-15 09:00:00+01:00", " 2027-01-15T08:00:00.0009Z\n"] {
            assert_eq!(Moment::parse(text).unwrap().time_ms, 1_800_000_000_000, "{text}");
        }
        for text in ["2027-01-15T08:00:00", "2027-01-15", "1969-01-01T00:00:00Z", "yesterday"] {
            assert!(Moment::parse(text).unwrap_err().contains("time zone"), "{text}");
        }
    }
}
