//! The decisions on memory and disk space, from a measurement to a verdict (PURE). `server/` measures and publishes the [`Verdicts`], and
//! the code that acts reads them. They concern only this member and the requests that it receives: no result of apply depends on them.
//!
//! | Resource | Measurement | Threshold | Effect | Test |
//! |---|---|---|---|---|
//! | Prefix | Its keys and history (`state::quota`) | Its quota | Writes that would exceed it fail with 507 | `quotas_of_a_prefix_and_of_the_store` |
//! | Store | Its keys and history | `limits.max_store_bytes` | Writes that can grow the store fail with 507, and deletions continue. A warning from 80 % | `quotas_of_a_prefix_and_of_the_store` |
//! | [`memory`] | The process and the memory store | The process has entered its reserve, and the store has then grown by a quarter of the rest | The same | `full_memory_store` |
//! | [`memory`] | The estimate of a deletion, or the keys that a sorted or filtered list or a transaction selects | 1/16 of the free memory | The request waits for the one turn ([`turns`]) | `large_lists_take_turns_and_fail_only_if_one_exceeds_the_memory` |
//! | [`memory`] | The same | The free memory | The request fails with 507 | `full_memory_store` |
//! | [`memory`] | Compacted history that a slow list retains | 1/4 of the free memory, or 64 MiB beyond the store's limit | The list is aborted | `history_of_a_slow_list_stops_no_write` |
//! | [`memory`] | The same for a snapshot | 1/8 of the free memory | The snapshot no longer pauses for writes | `snapshot_hurries_only_if_its_history_enlarges_the_store` |
//! | [`responses`] | Their unsent bytes | The budget | A response above 64 KiB waits, and gets 429 at its deadline. If a client reads nothing for 3 s meanwhile, its response is aborted | `stuck_pages_delay_only_large_pages_and_yield_their_memory` |
//! | Threads | Running lists (`api::operations::scans`) | One per core. Short lists have further threads | The list waits, and gets 429 at its deadline | `a_list_of_some_keys_does_not_wait_for_long_scans` |
//! | [`disk`] | Free space | `limits.min_free_disk` | Writes that can grow the store fail with 507. The member checkpoints early, and the store returns the space of deleted keys | `low_disk_space`, `each_store_on_disk_frees_a_disk_that_its_keys_have_filled` |
//! | [`disk`] | A write of the log or the store | It lacks space | The write, and all requests behind it, wait. The reserve file is deleted. After 45 s, the member exits | `each_store_outlasts_another_program_that_fills_the_disk_during_writes` |
//! | [`disk`] | The space for the log and snapshots | Two snapshots | A warning | `small_disk_warns_and_recovers_after_half_of_the_keys_are_deleted` |
//! | [`disk`] | The disk of a witness | 240 MiB | Its first start fails, and later ones warn | `new_witness_rejects_a_disk_that_its_log_would_fill` |
//!
//! With etcd's command line or a store without a limit, the free memory rejects nothing and needs no turn. etcd's API reports each 507 as
//! `RESOURCE_EXHAUSTED`. The engines also fit their own work to the disk (`storage/store/rocksdb/space.rs`, `storage/store/sled/shrink.rs`).

pub(crate) mod disk;
pub(crate) mod memory;
pub(crate) mod responses;
mod shortage;
pub(crate) mod turns;
mod verdicts;

pub(crate) use shortage::{Shortage, ShortageField};
pub(crate) use verdicts::Verdicts;
