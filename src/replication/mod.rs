//! Steps 2 and 3: the Raft loop persists proposals, and exchanges them with the peers.
//!
//! [`raft_loop`] does all I/O for [`replica`], which decides what a member does and uses [`consensus`] for the protocol. Both are pure, so
//! the simulation runs the production code. [`transport`] sends the messages as HTTP POSTs.
//!
//! # Departures from plain Raft
//!
//! Elections, replication, joint configurations, pre-votes and ReadIndex are those of raft-rs. These are the four main departures. The
//! first three select messages and the time of an election, and leave the rules for votes and commits alone. Only the fourth needs its own
//! argument for safety.
//!
//! In the examples, L is the leader of term 4, A and B are followers, and W is a witness. The named tests are in `tests/`.
//!
//! ## The witness
//!
//! Two sites need a third vote, but rarely have a third machine for the data. A witness is a voter without keys. It counts as a vote, and
//! never as a copy of the data. It gets entries only while a quorum needs it, so a small machine suffices.
//!
//! ```text
//! L → A  append 90                 L and A are a quorum, so W is on standby and gets no entries
//! L → A  append 91                 A has failed, and does not respond within a quarter of an election timeout
//! L → W  snapshot 90, no keys      it skips only entries that a quorum of data members has
//! L → W  append 91
//! W → L  acknowledge 91            91 is committed
//! ```
//!
//! If L now fails and A returns, W has the longest log, and wins the election. It accepts no writes, sends 91 to A, and transfers the
//! leadership to A.
//!
//! Code: `consensus/witness.rs` and `consensus/witness_leader.rs`. Test: `writes_that_exist_only_on_the_witness_reach_the_returning_member`.
//!
//! ## The early election
//!
//! Plain Raft notices a crashed leader only after an election timeout, during which all requests wait. If the machine still runs, it
//! refuses connections at once. The followers then skip the timeout, and take turns in the order of their IDs to avoid a split vote.
//!
//! ```text
//!        L crashes, and its heartbeat is overdue
//! A → L  connect: refused          A forgets its leader, and so does B after its own attempt
//! A → B  pre-vote for term 5       B grants it, which it would not do while it has a leader
//! A → B  vote for term 5           A leads
//! ```
//!
//! A false alarm changes no term, because a majority that still hears L rejects the pre-vote. If the winner still applies
//! missed entries, it cannot renew leases yet, and transfers the leadership (`consensus/lag.rs`). So does the target of a planned transfer.
//!
//! Code: `consensus/leader_crash.rs`. Test: `crashed_leader_is_replaced_in_one_term_before_the_election_timeout`.
//!
//! ## The resignation
//!
//! Plain Raft keeps a leader as long as its heartbeats arrive, even if its disk hangs and all clients wait. So each member reports its
//! waits for the CPU, the disk and the store. A leader that delays clients resigns if a quorum without it is clearly faster.
//!
//! ```text
//! A → L  heartbeat response        A and B report waits of 2 ms, and requests have waited seconds for the disk of L
//! L → A  TimeoutNow                an ordinary leadership transfer to the best successor
//! A → B  vote for term 5           A leads, and L gives its peers a head start in the next elections
//! ```
//!
//! If the transfer fails, L steps down. If all members are slow, L stays, because another leader would be no faster.
//!
//! Code: `consensus/resign.rs` and `consensus/health/`. Test: `leader_with_a_store_on_disk_resigns_to_the_nearest_peer`.
//!
//! ## The follower's read quorum
//!
//! Before a linearizable read, the leader must prove that no later leader has committed a write. Plain Raft uses a round of heartbeats, so
//! a read on a follower takes two round trips. But the request of A already shows that A was in term 4 after the read had arrived, and L
//! still is when it responds. Among three voters they are a majority, so no later term had a leader when the read arrived.
//!
//! ```text
//! A → L  read index?
//! L → A  index 90                  without heartbeats. A serves the read when it has applied 90
//! ```
//!
//! As in plain Raft, L must have committed an entry of its term. Among four or five voters, L and A are no quorum, and L sends heartbeats.
//!
//! Code: `Consensus::is_confirmed_by` in `consensus/mod.rs`. Test: `rule_16_the_follower_that_reads_confirms_the_leader_only_if_both_are_a_quorum`.

pub mod consensus;
pub mod raft_loop;
pub mod replica;
pub mod transport;
