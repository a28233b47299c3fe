//! Ports for servers that a test starts.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

const FIRST: u16 = 18_000;
/// Size of each test binary's port range, and the number of ranges.
const EACH: u16 = 1_000;
const PROGRAMS: u16 = 14;

/// Start of this process's port range. A listener on the first port reserves the range against concurrent test binaries.
static OWN: LazyLock<(u16, Option<TcpListener>)> = LazyLock::new(|| {
    let begin = |turn: u16| FIRST + (std::process::id() as u16 % PROGRAMS + turn) % PROGRAMS * EACH;
    let free = (0..PROGRAMS).find_map(|turn| Some((begin(turn), TcpListener::bind((Ipv4Addr::LOCALHOST, begin(turn))).ok()?)));
    // If all ranges are taken, share one.
    free.map_or((begin(0), None), |(begin, listener)| (begin, Some(listener)))
});

/// Returns consecutive free ports. They stay free until the server binds them, because they are below the kernel's ephemeral range and this
/// process allocates them round-robin.
pub fn free_ports<const N: usize>() -> [u16; N] {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    loop {
        // The end of the range is the same for each N. Otherwise a later round would repeat a port that a server has yet to bind.
        let start = |next: u16| if next + N as u16 > EACH { 1 } else { next };
        let next = NEXT.try_update(Ordering::Relaxed, Ordering::Relaxed, |next| Some(start(next) + N as u16));
        let first = OWN.0 + start(next.unwrap());
        let ports = std::array::from_fn(|at| first + at as u16);
        // Probe by connecting. A temporary listener could be inherited by a concurrently forked process until it calls exec.
        if ports.iter().all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err()) {
            return ports;
        }
    }
}

pub fn free_port() -> u16 {
    let [port] = free_ports();
    port
}

/// Returns the URL of an unused loopback port.
pub fn nowhere() -> String {
    format!("http://127.0.0.1:{}", free_port())
}
