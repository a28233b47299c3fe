//! The `metcd` program.

use std::process::ExitCode;

/// With many small allocations on many threads, the system allocator retains more memory and has more contention.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    metcd::main(std::env::args_os())
}
