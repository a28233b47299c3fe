//! Oracles shared by the simulation and the chaos test.

pub mod floor;
pub mod history;
pub mod linear;

/// Monotonic time since the start of a run, in microseconds.
pub type Micros = u64;
