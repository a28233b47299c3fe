//! Whether the peer thread is short of processor time, which decides on the batches (`consensus::batching`).

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

/// The times of a thread since its start.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    running: Duration,
    /// Ready to run, while other threads had the processors.
    waiting: Duration,
}

impl Sample {
    fn of(statistics: &File) -> Option<Sample> {
        let mut buffer = [0; 64];
        let length = statistics.read_at(&mut buffer, 0).ok()?;
        let mut nanoseconds = str::from_utf8(&buffer[..length]).ok()?.split(' ');
        Some(Sample {
            at: Instant::now(),
            running: Duration::from_nanos(nanoseconds.next()?.parse().ok()?),
            waiting: Duration::from_nanos(nanoseconds.next()?.parse().ok()?),
        })
    }

    /// With few processors, the thread waits for them. With many, it becomes the limit itself.
    fn is_busy_since(self, earlier: Sample) -> bool {
        let elapsed = self.at - earlier.at;
        self.waiting.saturating_sub(earlier.waiting) > elapsed / 4 || self.running.saturating_sub(earlier.running) > elapsed / 2
    }
}

/// The load of one thread, from the statistics of Linux's scheduler. Without them, the thread never counts as busy.
pub(super) struct Load {
    statistics: Option<File>,
    last: Option<Sample>,
}

impl Load {
    pub(super) fn of_this_thread() -> Load {
        Load {
            statistics: File::open("/proc/thread-self/schedstat").ok(),
            last: None,
        }
    }

    /// Whether the thread was busy since the last call.
    pub(super) fn was_busy(&mut self) -> bool {
        let Some(sample) = self.statistics.as_ref().and_then(Sample::of) else {
            return false;
        };
        self.last.replace(sample).is_some_and(|earlier| sample.is_busy_since(earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(text: &str) -> Option<Sample> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(text.as_bytes(), 0).unwrap();
        Sample::of(&file)
    }

    #[test]
    fn thread_is_busy_if_it_waits_or_runs_for_long() {
        let earlier = sample("1000 2000 7\n").unwrap();
        let at = earlier.at + Duration::from_nanos(100);
        for (text, is_busy) in [
            ("1040 2010 9\n", false),
            ("1005 2030 9\n", true),
            ("1060 2000 9\n", true),
            ("0 0 0\n", false),
        ] {
            let later = Sample {
                at,
                ..sample(text).unwrap()
            };
            assert_eq!(later.is_busy_since(earlier), is_busy, "{text}");
        }
        assert!(sample("").is_none());
    }

    #[test]
    fn load_compares_with_the_previous_call() {
        let file = tempfile::tempfile().unwrap();
        let mut load = Load {
            statistics: file.try_clone().ok(),
            last: None,
        };
        for (text, is_busy) in [("1 1 1\n", false), ("1 9000000000000 2\n", true), ("1 9000000000000 2\n", false)] {
            file.write_all_at(text.as_bytes(), 0).unwrap();
            assert_eq!(load.was_busy(), is_busy, "{text}");
        }
    }
}
