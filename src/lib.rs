//! metcd: a key-value server that is replicated by Raft. Applications use the crate `metcd-client`, which is also available as [`client`].
//!
//! This crate owns the program and its command line. `ARCHITECTURE.md` describes the crates of the server, which are no interface for
//! applications.

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used, unreachable_pub))]

mod cli;
#[cfg(any(feature = "fuzzing", debug_assertions))]
#[doc(hidden)]
pub mod fuzzing;

#[doc(hidden)]
pub use cli::main;
pub use metcd_client as client;
