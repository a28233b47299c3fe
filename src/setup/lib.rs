//! The inputs of a member's start. This crate does not know the running member.
//!
//! | Module | Owns |
//! |---|---|
//! | [`config`] | The settings: defaults, file, environment and flags |
//! | [`datadir`] | The lock, the identity and the other small files of the data directory |
//! | [`tls`] | Certificates and peer authentication |
//!
//! The profile `release` does not optimize this crate, which shortens the first build. More than a few instructions for each request, entry
//! or key belong to another crate.

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used, unreachable_pub))]

pub mod config;
pub mod datadir;
pub mod tls;
