//! Support for the simulation and the unit tests.

#[macro_use]
pub mod mutants;

pub mod fixtures;
pub mod link;
pub mod random;
