//! `POST /raft/stream`: one request that carries the batches of a stream in order. Its response carries their results at the same time.
//!
//! Each batch gets the checks and the result of a `POST /raft` with the same headers. The two kinds of request can therefore alternate,
//! and a peer or proxy without duplex requests needs no setting.

mod frame;
mod receiver;
mod sender;

pub(super) use frame::{Frame, FrameError};
pub(super) use receiver::answer;
pub(super) use sender::{Duplex, DuplexEvent};

#[cfg(any(feature = "fuzzing", debug_assertions))]
pub(super) use frame::Frames;
