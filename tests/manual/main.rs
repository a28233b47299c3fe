//! Checks README.md and docs/ against the program. The section "Manual" of docs/testing.md describes the markers in the pages.

mod commands;
mod links;
mod page;
#[path = "../common/ports.rs"]
mod ports;
mod reference;
mod shell;
