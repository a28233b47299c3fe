//! The `metcd` program.

use std::process::ExitCode;

/// With many small allocations on many threads, the system allocator retains more memory and has more contention.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // The allocator would otherwise return memory only in units of a huge page, and request such pages for further arenas.
    mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
    metcd::main(std::env::args_os())
}
