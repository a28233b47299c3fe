//! The code that the suites in `tests/` share: server processes, clusters, ports, waits with a deadline, and the oracles.

#![allow(clippy::print_stderr, reason = "prints member logs when a test fails")]
#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

mod cluster;
pub mod dashboard;
pub mod load;
mod noise;
pub mod oracles;
mod ports;
mod process;
mod server;
mod small_disk;

pub use cluster::*;
pub use noise::noise;
pub use ports::*;
pub use process::*;
pub use server::*;
pub use small_disk::{FILLER, SmallDisk};
