//! The parts of each client command: its arguments, its connection, and the advice in its errors.

pub(super) mod advice;
pub(super) mod args;
pub(super) mod local;
mod session;

pub(crate) use args::{CLIENT_OPTIONS, ClientArgs};
pub(super) use session::{Session, runtime};
