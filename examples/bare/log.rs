//! The log thread. Like the journal of metcd, it overwrites a preallocated file with one direct write and one fdatasync per batch.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;

const FILE_BYTES: usize = 8 << 20;
const BLOCK_BYTES: usize = 4096;
/// Number of queued batches at which the network thread blocks.
const QUEUED_BATCHES: usize = 1024;

/// Starts the thread. It calls `on_durable` with the number of batches that are durable.
pub(crate) fn spawn(path: &Path, on_durable: impl Fn(u64) + Send + 'static) -> io::Result<SyncSender<Bytes>> {
    std::fs::write(path, vec![0; FILE_BYTES])?;
    let file = OpenOptions::new().write(true).open(path)?;
    file.sync_all()?;
    #[cfg(target_os = "linux")]
    rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::DIRECT)?;
    let (sender, batches) = sync_channel(QUEUED_BATCHES);
    let thread = std::thread::Builder::new().name("log".into());
    thread.spawn(move || write(&file, &batches, on_durable).expect("cannot write the log"))?;
    Ok(sender)
}

fn write(file: &File, batches: &Receiver<Bytes>, on_durable: impl Fn(u64)) -> io::Result<()> {
    let mut memory = vec![0; FILE_BYTES + BLOCK_BYTES];
    let aligned = memory.as_ptr().align_offset(BLOCK_BYTES);
    let buffer = &mut memory[aligned..];
    let (mut offset, mut count) = (0, 0);
    for first in batches {
        let mut length = 0;
        for batch in std::iter::once(first).chain(batches.try_iter()) {
            buffer[length..][..batch.len()].copy_from_slice(&batch);
            (length, count) = (length + batch.len(), count + 1);
            if length > FILE_BYTES / 2 {
                break;
            }
        }
        let length = length.next_multiple_of(BLOCK_BYTES);
        if offset + length > FILE_BYTES {
            offset = 0;
        }
        file.write_all_at(&buffer[..length], offset as u64)?;
        file.sync_data()?;
        offset += length;
        on_durable(count);
    }
    Ok(())
}
