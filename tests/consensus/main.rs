//! Scripted tests of [`metcd_core::consensus`], with one behavior per file. Each test controls time, disks, the network and the
//! state machine. The simulation (`tests/sim`) covers invariants under random faults.

mod harness;

mod acknowledgements_wait_for_the_sync;
mod backpressure;
mod batching;
mod configuration_changes_at_apply;
mod false_alarms;
mod forwarded_reads;
mod joint_consensus;
mod leader_crash;
mod lost_proposals;
mod member_removal;
mod message_fields;
mod one_change_at_a_time;
mod pre_vote;
mod repeated_entries;
mod resignation;
mod round_trips;
mod slow_disk;
mod snapshot_install;
mod startup_checks;
mod witness;
