//! Reads of the published state. All are methods of [`reader::StateReader`].

mod digest;
pub mod folders;
pub mod history;
pub mod listing;
pub mod quota;
mod range;
pub mod reader;
pub mod usage;
