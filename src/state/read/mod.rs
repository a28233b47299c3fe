//! Reads of the published state. All are methods of [`reader::StateReader`].

mod digest;
pub mod folders;
pub mod history;
mod range;
pub mod reader;
