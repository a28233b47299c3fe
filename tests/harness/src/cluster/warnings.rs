//! The warnings that a documented procedure or a plain fault may cause. Each other warning is a false diagnosis, or a real problem.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Passages of the permitted lines.
const PERMITTED: &[&str] = &[
    // A member is stopped, paused or not started yet.
    "peer is unreachable",
    "the leader cannot commit its entries",
    "process was paused",
    "stepped down to follower since quorum is not active",
    "configuration changes to apply",
    "cannot join the cluster yet",
    "this member has no cluster yet",
    "no leader has reached this member",
    "failed to send a snapshot",
    "membership change failed, retrying",
    "slow request",
    // The machine of the tests is small.
    "limits.max_store_bytes does not fit",
    // Real time cannot refute these measurements. tests/consensus/false_alarms.rs and the tests of log_metrics.rs check them on virtual time.
    "has been slow for",
    "slow disk",
];

/// These warnings are permitted only if the harness has measured an overload at their time.
const EFFECTS_OF_OVERLOAD: &[&str] = &[
    "has been stalled for",
    "this leader is impaired",
    "the leadership transfer failed",
    "no reachable member has caught up from the log of this witness",
    "writes are stalled",
    "shutdown grace period expired",
    "graceful shutdown timed out",
];

fn has_any(line: &str, passages: &[&str]) -> bool {
    passages.iter().any(|passage| line.contains(passage))
}

fn time_of(line: &str) -> Option<OffsetDateTime> {
    line.split(' ').find_map(|word| OffsetDateTime::parse(word, &Rfc3339).ok())
}

/// Returns the warnings and errors that are not permitted in the logs of one cluster.
pub fn unexpected<'a>(
    logs: &'a [String],
    also_permitted: &[&str],
    was_overloaded_at: impl Fn(Option<OffsetDateTime>) -> bool,
) -> Vec<&'a str> {
    let lines = logs.iter().flat_map(|log| log.lines());
    let mut warnings: Vec<&str> = lines.filter(|line| has_any(line, &[" WARN ", " ERROR "])).collect();
    warnings.retain(|line| !(has_any(line, EFFECTS_OF_OVERLOAD) && was_overloaded_at(time_of(line))));
    warnings.retain(|line| !has_any(line, PERMITTED) && !has_any(line, also_permitted));
    warnings
}

#[test]
fn diagnosis_of_a_member_excuses_no_warning() {
    let effects = [
        " WARN the disk of member 1 has been stalled for 3 s",
        "1970-01-01T00:00:00.000000Z  WARN graceful shutdown timed out",
    ];
    let logs = [" WARN slow disk".to_owned(), effects.join("\n")];
    assert_eq!(unexpected(&logs, &[], |_| false), effects);
    assert_eq!(unexpected(&logs, &[], |_| true), [""; 0]);
    assert_eq!(
        unexpected(&logs, &[], |time| time == Some(OffsetDateTime::UNIX_EPOCH)),
        effects[..1]
    );
}
