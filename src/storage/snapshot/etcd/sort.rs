//! Sorts byte strings with bounded memory: sorted runs in a temporary file, then one merge.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Read buffer of each run during the merge.
const BUFFER_BYTES: usize = 16 << 10;

/// Collects records.
pub struct Sorter {
    directory: PathBuf,
    run_bytes: usize,
    /// The records of the open run.
    data: Vec<u8>,
    records: Vec<Range<usize>>,
    /// Has no directory entry, so a crash leaves nothing behind. Created for the first full run.
    file: Option<File>,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    /// Creates a sorter that moves each `run_bytes` of records to a file in `directory`.
    pub fn new(directory: &Path, run_bytes: usize) -> Sorter {
        Sorter {
            directory: directory.to_owned(),
            run_bytes,
            data: Vec::new(),
            records: Vec::new(),
            file: None,
            runs: Vec::new(),
        }
    }

    pub fn push(&mut self, record: &[u8]) -> io::Result<()> {
        self.records.push(self.data.len()..self.data.len() + record.len());
        self.data.extend_from_slice(record);
        if self.data.len() < self.run_bytes {
            return Ok(());
        }
        let run = self.take_run();
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.directory)?),
        };
        file.write_all(&run)?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + run.len() as u64);
        Ok(())
    }

    /// Returns the records of the open run in order, each after its length.
    fn take_run(&mut self) -> Vec<u8> {
        let data = &self.data;
        self.records.sort_unstable_by_key(|record| &data[record.clone()]);
        let mut run = Vec::with_capacity(data.len() + 4 * self.records.len());
        for record in self.records.drain(..) {
            run.extend_from_slice(&(record.len() as u32).to_le_bytes());
            run.extend_from_slice(&data[record]);
        }
        self.data.clear();
        run
    }

    pub fn finish(mut self) -> io::Result<Sorted> {
        let mut runs: Vec<Box<dyn BufRead + Send>> = vec![Box::new(io::Cursor::new(self.take_run()))];
        if let Some(file) = self.file.map(Arc::new) {
            for range in self.runs {
                let file = file.clone();
                runs.push(Box::new(BufReader::with_capacity(BUFFER_BYTES, Section { file, range })));
            }
        }
        let mut sorted = Sorted {
            runs,
            heads: BinaryHeap::new(),
        };
        (0..sorted.runs.len()).try_for_each(|run| sorted.advance(run))?;
        Ok(sorted)
    }
}

/// The records in ascending order.
pub struct Sorted {
    runs: Vec<Box<dyn BufRead + Send>>,
    /// The next record of each run.
    heads: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
}

impl Sorted {
    pub fn peek(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((record, _))| &record[..])
    }

    pub fn pop(&mut self) -> io::Result<Option<Vec<u8>>> {
        let Some(Reverse((record, run))) = self.heads.pop() else {
            return Ok(None);
        };
        self.advance(run)?;
        Ok(Some(record))
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        let reader = &mut self.runs[run];
        if reader.fill_buf()?.is_empty() {
            return Ok(());
        }
        let mut length = [0; 4];
        reader.read_exact(&mut length)?;
        let mut record = vec![0; u32::from_le_bytes(length) as usize];
        reader.read_exact(&mut record)?;
        self.heads.push(Reverse((record, run)));
        Ok(())
    }
}

/// The unread part of a run.
struct Section {
    file: Arc<File>,
    range: Range<u64>,
}

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.range.end - self.range.start).min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..length], self.range.start)?;
        self.range.start += length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn records_are_sorted_for_each_run_size_and_no_file_remains() {
        let directory = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let mut record = || {
            (0..random.random_range(0..40))
                .map(|_| random.random_range(0..4))
                .collect::<Vec<u8>>()
        };
        let mut records: Vec<_> = (0..3000).map(|_| record()).collect();
        records.push(vec![2; 3 * BUFFER_BYTES]);
        let mut expected = records.clone();
        expected.sort();
        for run_bytes in [1, 1000, 40_000, usize::MAX] {
            let mut sorter = Sorter::new(directory.path(), run_bytes);
            records.iter().for_each(|record| sorter.push(record).unwrap());
            assert!(sorter.data.len() < run_bytes);
            let mut sorted = sorter.finish().unwrap();
            let found: Vec<_> = std::iter::from_fn(|| sorted.pop().unwrap()).collect();
            assert!(found == expected, "runs of {run_bytes} bytes");
            assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        }
    }
}
