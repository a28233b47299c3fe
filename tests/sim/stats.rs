//! Statistics of a run.

use std::collections::BTreeMap;

use crate::plan::{FaultKind, Micros};

/// The runs whose random majority the availability oracle has not checked.
#[derive(Debug, Clone, Default)]
pub struct SkippedMajorities {
    /// The voters were changing.
    pub changing: u64,
    /// Too few intact voters remained, or they lacked data.
    pub incomplete: u64,
    /// None of its members knew the final voters.
    pub uninformed: u64,
}

#[derive(Debug, Clone, Default)]
pub struct Stats {
    pub simulated: Micros,
    pub events: u64,
    pub messages: u64,
    pub duplex_batches: u64,
    pub single_batches: u64,
    /// Losses of messages that a sender reported to its replica.
    pub reported_losses: u64,
    pub operations: u64,
    pub retries: u64,
    pub retries_elsewhere: u64,
    pub retries_in_later_terms: u64,
    /// Retries that returned the stored result of an earlier attempt.
    pub replays: BTreeMap<&'static str, u64>,
    pub unknown: u64,
    pub not_applied: u64,
    pub checked: u64,
    /// Operations on keys whose linearizability search was abandoned.
    pub given_up: u64,
    pub watched: u64,
    pub leaps: u64,
    pub renewals: u64,
    pub leases: u64,
    pub expired: u64,
    pub elections: u64,
    pub snapshots: u64,
    pub installs: u64,
    pub introductions: u64,
    pub conf_changes: u64,
    pub fetches: u64,
    pub removed: u64,
    pub compared: u64,
    /// Runs in which all members were upgraded and the feature level increased.
    pub upgraded: u64,
    /// Writes rejected after their permission was revoked.
    pub denied: u64,
    /// Steps after which a member delayed requests because of an authentication change.
    pub auth_delays: u64,
    /// Snapshots without keys that a leader sent to a witness.
    pub witness_snapshots: u64,
    /// Appends in which an elected witness sent commands to a peer.
    pub witness_appends: u64,
    /// Completed scripted schedules.
    pub schedules: u64,
    /// Completed schedules with a lasting impairment.
    pub impairments: u64,
    /// Checks of the availability oracle.
    pub availability_checks: u64,
    pub skipped_majorities: SkippedMajorities,
    /// Members that a successor replaced automatically.
    pub replaced: u64,
    /// Replaced members that were running when their successor was added.
    pub replaced_alive: u64,
    /// TTL queries that found their lease.
    pub ttl_queries: u64,
    /// Grants of a lease ID that was used before.
    pub reused_ids: u64,
    /// Disks lost during a membership change, or by a learner.
    pub losses_in_changes: u64,
    /// Availability checks with a voter that has an older configuration.
    pub outdated_majorities: u64,
    /// Successors at the peer URL of their predecessor.
    pub reused_addresses: u64,
    /// Runs that ended without a leader after a removal beside a witness.
    pub outrun_removals: u64,
    pub faults: BTreeMap<FaultKind, u64>,
}

impl Stats {
    pub fn add(&mut self, other: &Stats) {
        self.simulated += other.simulated;
        self.events += other.events;
        self.messages += other.messages;
        self.duplex_batches += other.duplex_batches;
        self.single_batches += other.single_batches;
        self.reported_losses += other.reported_losses;
        self.operations += other.operations;
        self.retries += other.retries;
        self.retries_elsewhere += other.retries_elsewhere;
        self.retries_in_later_terms += other.retries_in_later_terms;
        self.unknown += other.unknown;
        self.not_applied += other.not_applied;
        self.checked += other.checked;
        self.given_up += other.given_up;
        self.watched += other.watched;
        self.leaps += other.leaps;
        self.renewals += other.renewals;
        self.leases += other.leases;
        self.expired += other.expired;
        self.elections += other.elections;
        self.snapshots += other.snapshots;
        self.installs += other.installs;
        self.introductions += other.introductions;
        self.conf_changes += other.conf_changes;
        self.fetches += other.fetches;
        self.removed += other.removed;
        self.compared += other.compared;
        self.upgraded += other.upgraded;
        self.denied += other.denied;
        self.auth_delays += other.auth_delays;
        self.impairments += other.impairments;
        self.schedules += other.schedules;
        self.availability_checks += other.availability_checks;
        self.skipped_majorities.changing += other.skipped_majorities.changing;
        self.skipped_majorities.incomplete += other.skipped_majorities.incomplete;
        self.skipped_majorities.uninformed += other.skipped_majorities.uninformed;
        self.replaced += other.replaced;
        self.replaced_alive += other.replaced_alive;
        self.witness_snapshots += other.witness_snapshots;
        self.witness_appends += other.witness_appends;
        self.ttl_queries += other.ttl_queries;
        self.reused_ids += other.reused_ids;
        self.losses_in_changes += other.losses_in_changes;
        self.outdated_majorities += other.outdated_majorities;
        self.reused_addresses += other.reused_addresses;
        self.outrun_removals += other.outrun_removals;
        for (&kind, count) in &other.replays {
            *self.replays.entry(kind).or_default() += count;
        }
        for (&kind, count) in &other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
    }
}
