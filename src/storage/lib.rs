//! The engines: [`wal`] holds the log of step 2, and [`store`] has the `KvStore` of step 4.

pub mod disk;
mod engines;
pub(crate) mod linux;
pub mod store;
pub mod wal;
