//! Step 1: a request becomes a proposal, or a read of the state.
//!
//! [`router`] accepts each request and passes it to one of two API layers, [`http`] or [`etcd`]. They only parse and format. The
//! permission checks and the operations are in [`operations`], whose items this module exports.

pub mod etcd;
pub mod http;
pub(crate) mod operations;
pub(crate) mod router;

pub use operations::*;
