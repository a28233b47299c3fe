//! Steps 2 and 3: the Raft loop persists proposals, and exchanges them with the peers.
//!
//! [`raft_loop`] does all I/O for [`replica`], which decides what a member does and uses [`consensus`] for the protocol. Both are pure, so
//! the simulation runs the production code. [`transport`] sends the messages as HTTP POSTs.

pub mod consensus;
pub mod raft_loop;
pub mod replica;
pub mod transport;
