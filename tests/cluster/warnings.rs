//! The warnings that a documented procedure or a plain fault may cause. Each other warning is a false diagnosis, or a real problem.

/// Passages of the permitted lines.
const PERMITTED: &[&str] = &[
    // A member is stopped, paused or not started yet.
    "peer is unreachable",
    "writes are stalled",
    "process was paused",
    "stepped down to follower since quorum is not active",
    "configuration changes to apply",
    "cannot join the cluster yet",
    "this member has no cluster yet",
    "no leader has reached this member",
    "failed to send a snapshot",
    "membership change failed, retrying",
    // The machine of the tests is small or busy.
    "does not fit",
    "shutdown grace period expired",
    "graceful shutdown timed out",
    "slow request",
    "slow disk",
    "resource=",
    "this leader is impaired",
    "the leadership transfer failed",
];

/// Returns the warnings and errors of a log that are not permitted.
pub fn unexpected(log: &str) -> impl Iterator<Item = &str> {
    let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
    let is_unexpected = |line: &&str| !PERMITTED.iter().any(|passage| line.contains(passage));
    log.lines().filter(is_warning).filter(is_unexpected)
}
