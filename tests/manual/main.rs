//! Checks README.md and docs/ against the program.
//!
//! The `sh` and `console` blocks of a page run in one shell, with free loopback ports in place of the documented addresses. Every
//! command must succeed. The output lines of a `console` block must appear, and `…` matches any text. HTML comments control this:
//!
//! | Comment | Effect |
//! |---|---|
//! | `test: COMMAND` | Runs a hidden step. `prelude.sh` defines helper functions |
//! | `background` | Runs the last command of the next block in the background |
//! | `on: MACHINES` | Runs the next block on each of these machines, such as `1 2 3`. `bin/machine` describes them |
//! | `continues: PAGE` | Runs the rest of this page after that page, in its shell |
//! | `file: PATH` | Saves the next block as a file |
//! | `needs: PROGRAM` | If the program is missing, reports the rest of the page as not tested. `root` stands for the permission to create machines |
//! | `not run: REASON` | Reports the next block as not tested |
//! | `tested by: PATH` | Leaves the next block to another test |

mod advice;
mod commands;
mod links;
mod page;
mod reference;
mod shell;
