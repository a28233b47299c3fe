//! The standard process metrics of Prometheus clients. A metric is absent if `/proc` does not provide it.

use std::fs;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};

/// The unit of times in `/proc` (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
/// Field numbers in `/proc/self/stat`, see proc_pid_stat(5).
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const START_TICKS: usize = 22;
const VIRTUAL_BYTES: usize = 23;

pub(super) fn register(registry: &mut Registry) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the program name, which can contain any character.
    let from_third: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let field = |number: usize| from_third.get(number - 3)?.parse::<f64>().ok();
    if let Some((user, system)) = field(USER_TICKS).zip(field(SYSTEM_TICKS)) {
        let seconds = ConstCounter::new((user + system) / TICKS_PER_SECOND);
        registry.register("process_cpu_seconds", "User and system CPU time of the process", seconds);
    }
    let started = number_in("/proc/stat", "btime").zip(field(START_TICKS));
    let started = started.map(|(boot, ticks)| boot as f64 + ticks / TICKS_PER_SECOND);
    let open_files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let max_files = getrlimit(Resource::Nofile).current.map(|limit| limit as f64);
    for (name, help, value) in [
        ("process_start_time_seconds", "Start of the process in seconds since 1970", started),
        (
            "process_virtual_memory_bytes",
            "Virtual memory of the process in bytes",
            field(VIRTUAL_BYTES),
        ),
        ("process_open_fds", "Number of open file descriptors", open_files),
        ("process_max_fds", "Limit of open file descriptors", max_files),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
    // `etcdctl check datascale` requires this metric.
    let memory = ConstGauge::new(i64::try_from(resident_bytes()).unwrap_or(i64::MAX));
    registry.register("process_resident_memory_bytes", "Resident memory of the process in bytes", memory);
}

/// Returns the resident memory of this process, or 0 if it is unavailable.
pub(super) fn resident_bytes() -> u64 {
    number_in("/proc/self/status", "VmRSS:").unwrap_or(0) << 10
}

/// Returns the first number in the line that starts with `label`.
fn number_in(file: &str, label: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse().ok()
}
