//! The commands for programs without a client.

pub(super) mod mirror;
mod notice;
pub(super) mod register;
pub(super) mod retry;
pub(super) mod run;
mod supervisor;
mod variables;
mod volume;
