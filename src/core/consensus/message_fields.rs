//! The fields of raft-rs's `Message` that have another meaning in metcd. raft-rs 0.7 neither sets nor reads them in these messages, so
//! they are 0 in the messages of a release that does not know them. `tests/consensus/message_fields.rs` fails if an update changes that.
//!
//! | Field | Messages | Meaning | Module |
//! |---|---|---|---|
//! | `index` | `MsgHeartbeat`, `MsgHeartbeatResponse`, `MsgTimeoutNow` | commit index of the sender | `health::report` |
//! | `reject` | the same | the sender cannot commit or forward writes | `health::report` |
//! | `reject_hint` | the same | longest recent wait of the sender, in milliseconds | `health::report` |
//! | `log_term` | the same | twice the number of the impaired resource, plus 1 for a stall. Only 1: the store has failed a read | `health::report` |
//! | `commit_term` | the same | duration of the impairment, in seconds. Without one, 1: the apply has a backlog, 2: it awaits this term | `health::report` |
//! | `deprecated_priority` | the same | with an impairment, these 1 and 2 | `health::report` |
//! | `commit_term` | `MsgAppendResponse` | [`IDLE_MARK`]: no client of the sender waits for a commit | `announce` |
//! | `priority` | `MsgAppendResponse`, `MsgHeartbeatResponse` | [`WITNESS_MARK`]: the sender is a witness | `witness` |
//! | `priority` | `MsgSnapshot` | [`WITNESS_MARK`]: the snapshot has no keys | `witness` |
//!
//! One field keeps its meaning, but promises more. `commit` in the response to an append or heartbeat covers a configuration change only
//! if that commit index is durable (`ready`, `leaving`).

/// Value of `Message::priority` in the responses of a witness and in snapshots for a witness. raft-rs reads the field only in vote requests.
pub const WITNESS_MARK: i64 = -1;
/// Value of `Message::commit_term` in the acknowledgements of a follower without waiting clients.
pub(super) const IDLE_MARK: u64 = 1;
