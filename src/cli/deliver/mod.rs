//! The commands for programs without a client.

mod notice;
pub(super) mod register;
pub(super) mod run;
mod supervisor;
mod variables;
