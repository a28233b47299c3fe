//! Writes and deletes large files in small steps.
//!
//! An append to the log waits for all earlier work in the queue of the disk. One flush or one deletion of 300 MB can occupy that queue for
//! more than 100 ms.

#![expect(clippy::disallowed_methods, reason = "the thread that sleeps runs no asynchronous tasks")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

const FLUSH_BYTES: usize = 2 << 20;
const RELEASE_BYTES: u64 = 4 << 20;
const RELEASE_PAUSE: Duration = Duration::from_millis(5);
/// If this number of deleted files is queued, the next file is released in one step.
const MAX_QUEUED_FILES: usize = 16;

/// Counts the bytes that were written to a large file since its last flush.
#[derive(Debug, Default)]
pub struct Unflushed(usize);

impl Unflushed {
    /// Adds written bytes. Returns whether the caller must flush the file now.
    pub fn add(&mut self, bytes: usize) -> bool {
        self.0 += bytes;
        let is_due = self.0 >= FLUSH_BYTES;
        if is_due {
            self.0 = 0;
        }
        is_due
    }
}

/// Writes to a file and flushes it every 2 MiB. The caller flushes the end of the file.
#[derive(Debug)]
pub struct GradualWriter<'a> {
    file: &'a File,
    unflushed: Unflushed,
}

impl GradualWriter<'_> {
    /// Wraps a regular file.
    pub fn new(file: &File) -> GradualWriter<'_> {
        GradualWriter {
            file,
            unflushed: Unflushed::default(),
        }
    }
}

impl Write for GradualWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if self.unflushed.add(written) {
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Deletes a file. A background thread releases its disk space, so no reader may still use the file.
pub fn remove_gradually(path: &Path) -> io::Result<()> {
    static QUEUE: LazyLock<SyncSender<File>> = LazyLock::new(|| {
        let (queue, files) = sync_channel(MAX_QUEUED_FILES);
        // Each failure here closes the file, which releases the remaining space in one step.
        let release_all = move || files.iter().for_each(|file| drop(release(&file)));
        let _ = thread::Builder::new().name("disk-release".into()).spawn(release_all);
        queue
    });
    let is_large = fs::metadata(path).is_ok_and(|metadata| metadata.len() > RELEASE_BYTES);
    let file = is_large.then(|| OpenOptions::new().write(true).open(path));
    fs::remove_file(path)?;
    if let Some(Ok(file)) = file {
        let _ = QUEUE.try_send(file);
    }
    Ok(())
}

fn release(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    // Another hard link, for example in a backup, still needs the content.
    if metadata.nlink() > 0 {
        return Ok(());
    }
    for step in (0..metadata.len().div_ceil(RELEASE_BYTES)).rev() {
        file.set_len(step * RELEASE_BYTES)?;
        thread::sleep(RELEASE_PAUSE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_deleted_file_is_released_unless_it_has_another_link() {
        let dir = tempfile::tempdir().unwrap();
        let [linked, single] = ["linked", "single"].map(|name| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_len(3 * RELEASE_BYTES).unwrap();
            file
        });
        fs::hard_link(dir.path().join("linked"), dir.path().join("backup")).unwrap();
        for name in ["linked", "single"] {
            remove_gradually(&dir.path().join(name)).unwrap();
            assert!(!dir.path().join(name).exists());
        }
        let deadline = Instant::now() + Duration::from_secs(60);
        while single.metadata().unwrap().len() > 0 {
            assert!(Instant::now() < deadline, "the space was not released");
            thread::sleep(RELEASE_PAUSE);
        }
        assert_eq!(linked.metadata().unwrap().len(), 3 * RELEASE_BYTES);
    }
}
