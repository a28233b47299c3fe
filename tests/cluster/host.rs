//! Measures whether the machine has delayed the members of a cluster. The measurement does not depend on the reports of the members.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_millis(250);
/// Shorter delays are normal beside other tests, and make no member report a slow resource.
const MIN_DELAY: Duration = Duration::from_millis(125);
/// Delays of this sum can cause an election after 900 ms without a heartbeat, because a sleep of the monitor hides up to one interval.
const OVERLOAD: Duration = Duration::from_millis(600);

pub struct HostMonitor(Mutex<Measurements>);

struct Measurements {
    processes: Vec<u32>,
    /// The total time that each thread had waited for a processor at the last sample.
    waits: BTreeMap<PathBuf, Duration>,
    sampled_at: Instant,
    total_delay: Duration,
}

impl HostMonitor {
    /// Measures the disk of `dir` and the processors, until the monitor is dropped.
    pub fn start(dir: &Path) -> Arc<HostMonitor> {
        let file = tempfile::tempfile_in(dir).unwrap();
        let monitor = Arc::new(HostMonitor(Mutex::new(Measurements {
            processes: Vec::new(),
            waits: BTreeMap::new(),
            sampled_at: Instant::now(),
            total_delay: Duration::ZERO,
        })));
        let weak = Arc::downgrade(&monitor);
        std::thread::spawn(move || {
            while let Some(monitor) = weak.upgrade() {
                std::thread::sleep(INTERVAL);
                // A slow disk delays the sample.
                file.write_all_at(b"x", 0).and_then(|()| file.sync_all()).unwrap();
                monitor.0.lock().sample();
            }
        });
        monitor
    }

    pub fn watch(&self, pid: u32) {
        self.0.lock().processes.push(pid);
    }

    pub fn was_overloaded(&self) -> bool {
        let mut measurements = self.0.lock();
        measurements.sample();
        measurements.total_delay >= OVERLOAD
    }
}

impl Measurements {
    fn sample(&mut self) {
        let mut delay = self.sampled_at.elapsed().saturating_sub(INTERVAL);
        self.sampled_at = Instant::now();
        // Without /proc, only the delay of the sample counts.
        let processes = self.processes.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
        for thread in processes.flatten().flatten() {
            let Some(total) = wait_for_a_processor(&thread.path()) else {
                continue;
            };
            let before = self.waits.insert(thread.path(), total).unwrap_or_default();
            delay = delay.max(total.saturating_sub(before));
        }
        if delay >= MIN_DELAY {
            self.total_delay += delay;
        }
    }
}

fn wait_for_a_processor(thread: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(thread.join("schedstat")).ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}
