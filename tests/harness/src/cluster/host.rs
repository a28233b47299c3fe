//! Measures whether the machine has delayed the members of a cluster. The measurement does not depend on the reports of the members.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use time::OffsetDateTime;

const INTERVAL: Duration = Duration::from_millis(250);
/// Shorter delays are normal beside other tests, and make no member report a slow resource.
const MIN_DELAY: Duration = Duration::from_millis(125);
/// Delays of this sum can cause an election after 900 ms without a heartbeat, because a sleep of the monitor hides up to one interval.
const OVERLOAD: Duration = Duration::from_millis(600);
/// A member reports a delay within this time. The longest of its time limits is that of the shutdown, 9 s.
const AFTEREFFECTS: Duration = Duration::from_secs(15);

pub struct HostMonitor(Mutex<Measurements>);

struct Measurements {
    processes: Vec<u32>,
    /// The total time that each thread had waited for a processor at the last sample.
    waits: BTreeMap<PathBuf, Duration>,
    sampled_at: Instant,
    started_at: OffsetDateTime,
    delays: Vec<Delay>,
}

/// A delay between two samples, with the clock of the logs.
struct Delay {
    from: OffsetDateTime,
    to: OffsetDateTime,
    length: Duration,
}

impl HostMonitor {
    /// Measures the disk of `dir` and the processors, until the monitor is dropped.
    pub fn start(dir: &Path) -> Arc<HostMonitor> {
        let file = tempfile::tempfile_in(dir).unwrap();
        let monitor = Arc::new(HostMonitor(Mutex::new(Measurements {
            processes: Vec::new(),
            waits: BTreeMap::new(),
            sampled_at: Instant::now(),
            started_at: OffsetDateTime::now_utc(),
            delays: Vec::new(),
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
        is_overload(&measurements.delays, None)
    }

    /// Returns whether an overload can have caused a line of a log. The whole test counts for a member with another clock.
    pub fn was_overloaded_at(&self, time: Option<OffsetDateTime>) -> bool {
        let mut measurements = self.0.lock();
        measurements.sample();
        let own_times = measurements.started_at..=OffsetDateTime::now_utc();
        is_overload(&measurements.delays, time.filter(|time| own_times.contains(time)))
    }
}

impl Measurements {
    fn sample(&mut self) {
        let elapsed = self.sampled_at.elapsed();
        let mut delay = elapsed.saturating_sub(INTERVAL);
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
            let to = OffsetDateTime::now_utc();
            // The kernel counts a wait for a processor at its end, so it can have begun before the last sample.
            let from = to - elapsed - delay;
            self.delays.push(Delay { from, to, length: delay });
        }
    }
}

/// Without a time, all delays count.
fn is_overload(delays: &[Delay], time: Option<OffsetDateTime>) -> bool {
    let is_near = |delay: &&Delay| time.is_none_or(|time| delay.from <= time && time <= delay.to + AFTEREFFECTS);
    delays.iter().filter(is_near).map(|delay| delay.length).sum::<Duration>() >= OVERLOAD
}

fn wait_for_a_processor(thread: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(thread.join("schedstat")).ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[test]
fn an_overload_excuses_only_its_own_time() {
    let at = |seconds| OffsetDateTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let delays = [Delay {
        from: at(10),
        to: at(12),
        length: OVERLOAD,
    }];
    let verdicts = [9, 11, 27, 28].map(|seconds| is_overload(&delays, Some(at(seconds))));
    assert_eq!(verdicts, [false, true, true, false]);
}
