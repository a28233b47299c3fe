//! The warnings that a documented procedure or a plain fault may cause. Each other warning is a false diagnosis, or a real problem.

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
    // The machine of the tests is small or busy. A busy peer looks like a slow network.
    "has been slow for",
    "limits.max_store_bytes does not fit",
];

/// A member has measured that the machine of the tests is overloaded.
const OVERLOAD: &[&str] = &["slow disk", "the CPU of", "the disk of", "the store of"];

/// These warnings are permitted only with evidence of an overload.
const EFFECTS_OF_OVERLOAD: &[&str] = &[
    "the peer network of",
    "this leader is impaired",
    "the leadership transfer failed",
    "no reachable member has caught up from the log of this witness",
    "writes are stalled",
    "shutdown grace period expired",
    "graceful shutdown timed out",
];

pub fn has_any(line: &str, passages: &[&str]) -> bool {
    passages.iter().any(|passage| line.contains(passage))
}

/// Returns the warnings and errors that are not permitted in the logs of one cluster.
pub fn unexpected<'a>(logs: &'a [String], also_permitted: &[&str]) -> Vec<&'a str> {
    let lines = logs.iter().flat_map(|log| log.lines());
    let mut warnings: Vec<&str> = lines.filter(|line| has_any(line, &[" WARN ", " ERROR "])).collect();
    if warnings.iter().any(|line| has_any(line, OVERLOAD)) {
        warnings.retain(|line| !has_any(line, OVERLOAD) && !has_any(line, EFFECTS_OF_OVERLOAD));
    }
    warnings.retain(|line| !has_any(line, PERMITTED) && !has_any(line, also_permitted));
    warnings
}
