//! Support for the simulation, the fuzzers and the unit tests. A release build contains only [`link`] and [`random`].

#[macro_use]
pub mod mutants;

#[cfg(test)]
pub(crate) mod child;
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub mod fuzzing;
pub mod link;
pub mod random;
