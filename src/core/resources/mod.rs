//! The decisions on memory and disk space, from a measurement to a verdict (PURE). `server/startup/` measures and publishes the [`Verdicts`], and
//! the code that acts reads them. They concern only this member and the requests that it receives: no result of apply depends on them.
//!
//! | Resource | Measurement | Threshold | Effect | Test |
//! |---|---|---|---|---|
//! | Prefix | Its keys and history (`state::quota`) | Its quota | Writes that would exceed it fail with 507 | `quotas_of_a_prefix_and_of_the_store` |
//! | Store | Its keys and history | `limits.max_store_bytes`. A warning from 80 % | Writes that can grow the store fail with 507. Deletions continue | `a_filling_store_is_reported_with_its_largest_prefix_and_the_remedy_frees_it` |
//! | [`history`] | Its size, without `history.retain` | 64 MiB, or less near a quota or a limit of any member | The leader compacts revisions that are older than one hour. A write that lacks space waits for that | `old_history_survives_restarts_and_yields_to_each_limit` |
//! | [`memory`] | The process and the memory store, against the limit of the control group or the machine | The process has entered its reserve, about the last eighth, and the store has then grown by a quarter of the unused memory | Writes that can grow the store fail with 507, until deletions and a compaction shrink it | `full_memory_store` |
//! | [`memory`] | The keys that a request deletes, sorts, filters or selects | 1/16 of the free memory, and 2 MiB for a read or 32 deleted keys. Smaller commands share 1/4 | The request waits for earlier ones ([`turns`]) | `large_lists_take_turns_and_fail_only_if_one_exceeds_the_memory` |
//! | [`memory`] | These keys, of one request | The free memory. In the last eighth of the reserve, that applies even to one deleted key | The request fails with 507 | `full_memory_store` |
//! | [`memory`] | The compacted history that a slow list retains | 64 MiB beyond `limits.max_store_bytes`. With the memory store, also 1/4 of the free memory, at least 4 MiB | The list is aborted | `a_slow_list_keeps_its_revision_until_the_store_would_be_full`, `list_retains_a_part_of_the_free_memory_or_of_the_limit_of_the_store` |
//! | [`memory`] | The compacted history that a snapshot of the memory store retains | 1/8 of the free memory, at least 2 MiB | The snapshot, which otherwise yields to writes, runs at full speed | `snapshot_hurries_only_if_its_history_enlarges_the_store` |
//! | [`responses`] | Their unsent bytes | 1/16 of `limits.max_store_bytes`, from 64 to 256 MiB, at most half of the free memory. More for responses below 4 MiB | A response above 64 KiB waits. After 1 s without progress, or far above the threshold, clients that have read nothing for 3 s lose their responses | `stuck_pages_delay_only_large_pages_and_yield_their_memory` |
//! | Threads | Running lists (`api::operations::scans`) | One per core. Lists of up to 10,000 keys have further threads | The list waits | `a_list_of_some_keys_does_not_wait_for_long_scans` |
//! | [`disk`] | Free space | `limits.min_free_disk` | Writes that can grow the store fail with 507. The member checkpoints early, and the store returns the space of deleted keys | `low_disk_space`, `each_store_on_disk_frees_a_disk_that_its_keys_have_filled` |
//! | [`disk`] | A write of the log or the store | It lacks space | The reserve file of 16 MiB is deleted. The write waits for space, and so do later writes and the reads that need them. After 45 s, the member exits | `snapshot_installation_outlasts_a_completely_full_disk` |
//! | [`disk`] | The space for the log and snapshots, except with RocksDB | Two snapshots | A warning | `small_disk_warns_and_recovers_after_half_of_the_keys_are_deleted` |
//! | [`disk`] | A sled file that grows during a restart, after a compaction | Five times the keys and their history, or less spare space than 1 GiB plus twice the file | The member collects the garbage before it is ready, instead of afterwards | `garbage_of_sled_waits_only_on_an_ample_disk` |
//! | [`disk`] | The disk of a witness | 240 MiB | A new witness does not start. An existing one warns | `new_witness_rejects_a_disk_that_its_log_would_fill` |
//!
//! A request that waits for memory or a thread gets 429 at the deadline of its client, if that has set one. With etcd's command line or
//! `limits.max_store_bytes = 0`, the free memory rejects nothing and needs no turn. etcd's API reports each 507 as `RESOURCE_EXHAUSTED`.
//! The engines also fit their own work to the disk (`storage/store/history/cleaner.rs`, `storage/store/rocksdb/space.rs`,
//! `storage/store/sled/shrink.rs`).

pub mod disk;
pub mod history;
pub mod memory;
pub mod responses;
mod shortage;
pub mod turns;
mod verdicts;

pub use shortage::{Commands, Shortage, StoreWarning};
pub use verdicts::Verdicts;
