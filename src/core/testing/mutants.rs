//! Fault injection for mutation testing. Each mutant is a bug that the simulation must detect. The feature `mutants` cannot be used in
//! release builds. Without it, `mutant!` is the constant `false`.

#[cfg(all(feature = "mutants", not(debug_assertions)))]
compile_error!("the feature `mutants` injects bugs for the simulation and must not be used in a release build");

/// Whether one of the mutants is enabled on this thread.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    ($($name:ident),+) => {
        $($crate::testing::mutants::is_on($crate::testing::mutants::Mutant::$name))||+
    };
}

/// Always `false` without the feature `mutants`.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($($name:ident),+) => {
        false
    };
}

#[cfg(feature = "mutants")]
pub use switch::*;

#[cfg(feature = "mutants")]
mod switch {
    use std::cell::Cell;

    macro_rules! mutants {
        ($($(#[$doc:meta])* $name:ident,)*) => {
            /// An injectable bug.
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub enum Mutant { $($(#[$doc])* $name,)* }
            /// All mutants.
            pub const ALL: &[Mutant] = &[$(Mutant::$name,)*];
        };
    }

    mutants! {
        /// Votes and acknowledgements are sent before the sync.
        SendBeforeSync,
        /// The local log counts as durable before the sync.
        CountBeforeSync,
        /// Term and vote are not written.
        DropHardState,
        /// A vote is lost on restart.
        ForgetVote,
        /// A ReadIndex context is used again.
        ReuseReadContext,
        /// A read does not wait until its index is applied.
        ReadBeforeApplied,
        /// A read is served without confirmation from a quorum.
        ReadWithoutQuorum,
        /// The confirmation of a read round also completes the rounds that started later.
        ConfirmLaterRounds,
        /// A new leader serves reads before it has committed an entry in its term.
        ReadInAnyTerm,
        /// A retried proposal gets a new sequence number.
        NewSequence,
        /// A command that was already proposed is reported as not applied.
        CancelAfterHandOver,
        /// Sessions do not detect duplicate proposals.
        ApplyTwice,
        /// The idempotency table does not detect duplicate requests.
        ForgetIdempotency,
        /// The idempotency table does not detect duplicate deletes.
        DeleteAgain,
        /// The idempotency table does not detect duplicate transactions.
        TxnAgain,
        /// A delayed duplicate of an earlier write of a client session is applied.
        ApplyConfirmedAgain,
        /// A snapshot lacks the sessions.
        SnapshotWithoutSessions,
        /// A snapshot lacks the idempotency records.
        SnapshotWithoutIdempotency,
        /// A snapshot lacks the leases.
        SnapshotWithoutLeases,
        /// A snapshot lacks the removed ids.
        SnapshotWithoutRemoved,
        /// A transaction of several writes takes two revisions.
        TwoRevisions,
        /// A watch delivers a revision twice.
        WatchTwice,
        /// A watch skips a revision.
        WatchSkips,
        /// A lease expiry is applied regardless of its term.
        ExpireInAnyTerm,
        /// A follower expires leases, although it does not see renewals.
        ExpireOnFollowers,
        /// A clock jump counts as elapsed time.
        TrustLeaps,
        /// A new leader halves the TTL of leases.
        ShortLeases,
        /// Recorded expiries are never withdrawn, and renewals do not wait for that.
        KeepRecordedExpiry,
        /// Each renewal of a recorded lease waits for its own commit, as in 0.4.0.
        WithdrawEachRecord,
        /// A lease is renewed after its expiry was proposed.
        RenewExpiring,
        /// The follower that relays a renewal confirms the leader, although both are no quorum.
        RenewWithoutQuorum,
        /// A renewal is acknowledged but has no effect.
        RenewNothing,
        /// A configuration change takes effect when it is appended.
        ConfAtAppend,
        /// A write is applied although `If-Match` failed.
        IgnoreConditions,
        /// A range delete skips its second key.
        DeleteLess,
        /// An entry is applied when it is appended, before it is committed.
        ApplyAtAppend,
        /// The log is compacted two entries beyond the durable state.
        CompactTooFar,
        /// The log is reset before the snapshot is adopted.
        ClearLogFirst,
        /// Regression: a snapshot installation overtakes entries queued for apply.
        InstallInFront,
        /// Sequence numbers below a session's low-water mark are treated as new.
        ForgetLowWater,
        /// After a restart learners count as voters.
        LearnerVotes,
        /// Regression: a member is offered a snapshot from before it was added.
        OldOffer,
        /// Regression: a configuration change takes effect before its commit index is durable.
        LazyConfCommit,
        /// Regression: any member notifies a removed member, even if the quorum still needs it.
        TellEarly,
        /// Regression: terms are recorded twice at startup if the log tail spans several terms.
        NoteTermsTwice,
        /// Regression: a removed leader does not step down.
        RemovedLeader,
        /// Regression: the last index of a fully applied log is unknown at startup.
        ForgetLogEnd,
        /// Regression: a learner appears inactive right after each quorum check.
        ForgetHeard,
        /// A restarted member ignores the authentication changes in its log that it has not applied.
        NoAuthBarrierAtStart,
        /// A running member ignores an authentication change until it applies the change.
        NoAuthBarrierAtAppend,
        /// An elected witness neither transfers leadership nor steps down.
        WitnessKeepsLeading,
        /// Regression: a member counts as a copy of the data although it lags.
        PromoteLagging,
        /// Regression: during a membership change, a witness skips entries that the new voter lacks.
        WitnessSkipsInChange,
        /// Regression: a witness leads although no data member can catch up from its log.
        WitnessBlocks,
        /// Regression: a stalled leader keeps its role.
        StalledLeaderStays,
        /// Regression: a slow leader keeps its role.
        SlowLeaderStays,
        /// Regression: a leader resigns for a disk that delays no request.
        ResignWithoutEffect,
        /// An impaired leader repeats a failed transfer.
        NeverStepDown,
        /// A member that has resigned takes part in the next election as usual.
        NeverAbstain,
        /// An impaired leader resigns although its peers are equally slow.
        ResignAmongEquals,
        /// An impaired leader resigns although its peers are no quorum.
        ResignWithoutQuorum,
        /// An impaired leader resigns although only it and a witness have the committed entries.
        ResignToLaggard,
        /// Each successor of an impaired leader resigns at once.
        ResignWithoutBackoff,
        /// A large entry that is arriving counts as a stalled link.
        BlameFullLink,
        /// Regression: the election timeout includes the syncs of the votes, and does not grow.
        FixedElectionTimeout,
        /// Regression: the response to a heartbeat waits for the sync of earlier entries.
        HoldHeartbeats,
        /// Regression: a stalled or isolated member keeps its watches.
        NeverCutOff,
        /// An election ends the watches.
        CutOffInElection,
        /// Regression: the leader responds from a state that lacks acknowledged entries.
        RespondBeforeApply,
        /// Regression: an expiry follows an unapplied grant of the same ID.
        ExpireReusedId,
        /// Regression: a new voter is admitted only if it knows that its incarnation is committed.
        RejectUnboundVoter,
        /// Regression: a removal that has waited for another change is not checked again.
        CheckRemovalOnce,
    }

    thread_local! {
        static ON: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Enables one mutant on this thread. `None` disables it.
    pub fn switch(mutant: Option<Mutant>) {
        ON.set(mutant);
    }

    /// Whether `mutant` is enabled on this thread.
    pub fn is_on(mutant: Mutant) -> bool {
        ON.get() == Some(mutant)
    }
}
