//! Output, files, child processes and signals, for all commands.

pub(super) mod atomic_file;
pub(super) mod family;
pub(super) mod foreign;
pub(super) mod output;
pub(super) mod paths;
pub(super) mod process;
pub(super) mod progress;
pub(super) mod signals;
pub(super) mod verbatim;
pub(super) mod watchdog;
