//! A block device with a volatile write cache, implemented as a FUSE file under a loop device.
//!
//! A thread serves the file from memory and tracks which writes were flushed. A power failure keeps the flushed data and none, all, a
//! prefix or a random subset of the later writes. The last write can be torn at a 512-byte sector. The device can also fail writes of file
//! data temporarily.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::Random;

const MAX_WRITE: usize = 128 * 1024;
const HEADER_BYTES: usize = 40;
const SECTOR_BYTES: usize = 512;
const EIO: i32 = 5;
const ENOSYS: i32 = 38;
/// Disables the page cache of the FUSE file, which would return the data of failed writes to the loop device.
const FOPEN_DIRECT_IO: u64 = 1;
/// Offset of file data. [`format`] places the metadata and the journal of ext4 before it, except for rarely written directory blocks. Metadata
/// writes must succeed, or the file system would become read-only and hide how the program handles a failed sync.
const FILES_FROM: usize = 32 * 1024 * 1024;
/// Time limit for killed processes to exit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The file systems of the tests, by their names in `mount`.
pub const FILE_SYSTEMS: [&str; 3] = [EXT4, "xfs", "btrfs"];
pub const EXT4: &str = "ext4";

/// The device's memory.
pub struct Disk(Mutex<State>);

struct State {
    /// Contents that reads return.
    current: Vec<u8>,
    /// Contents as of the last flush.
    durable: Vec<u8>,
    /// Writes since the last flush.
    pending: Vec<(usize, Vec<u8>)>,
    flushes: u64,
    /// Whether writes of file data fail.
    failing: Failing,
    /// Offset and data of the failed writes.
    refused: Vec<(usize, Vec<u8>)>,
    /// End offset of the last write. A flush resets it.
    write_end: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Failing {
    No,
    /// Fail from the next non-contiguous write. The kernel splits long writes, and the loop device reports a partial write as successful.
    /// Failing midway would simulate a disk that falsely acknowledges writes, which no log survives.
    Soon,
    Yes,
}

impl Disk {
    /// Creates a disk with durable content.
    pub fn new(content: Vec<u8>) -> Self {
        Self(Mutex::new(State {
            durable: content.clone(),
            current: content,
            pending: Vec::new(),
            flushes: 0,
            failing: Failing::No,
            refused: Vec::new(),
            write_end: None,
        }))
    }

    /// Enables or disables write failures. Returns the number of failed writes so far.
    pub fn fail(&self, fails: bool) -> usize {
        let mut state = self.0.lock().unwrap();
        state.failing = if fails { Failing::Soon } else { Failing::No };
        state.refused.len()
    }

    /// Checks the device itself. A disk that returns data which it never stored would defeat any log.
    pub fn assert_failed_writes_are_unreadable(&self, mounted: &Mounted) -> io::Result<()> {
        let Some(path) = &mounted.fuse else { return Ok(()) };
        let (file, refused) = (File::open(path)?, self.0.lock().unwrap().refused.clone());
        for (offset, data) in refused {
            let mut read = vec![0; data.len()];
            file.read_exact_at(&mut read, offset as u64)?;
            let is_stored = self.0.lock().unwrap().current[offset..offset + data.len()] == data;
            assert!(read != data || is_stored, "the device returns the failed write at {offset}");
        }
        Ok(())
    }

    /// Returns the disk image after a power failure, and the number of unflushed writes.
    pub fn cut(&self, random: &mut Random) -> (Vec<u8>, usize) {
        let state = self.0.lock().unwrap();
        let mut image = state.durable.clone();
        let count = state.pending.len();
        let kept: Vec<bool> = match random.below(4) {
            0 => vec![false; count],
            1 => vec![true; count],
            2 => {
                let first = random.below(count as u64 + 1) as usize;
                (0..count).map(|at| at < first).collect()
            }
            _ => (0..count).map(|_| random.below(2) == 0).collect(),
        };
        for (at, (offset, data)) in state.pending.iter().enumerate().filter(|(at, _)| kept[*at]) {
            let torn = at + 1 == count && random.below(2) == 0;
            let bytes = if torn {
                random.below((data.len() / SECTOR_BYTES) as u64 + 1) as usize * SECTOR_BYTES
            } else {
                data.len()
            };
            image[*offset..offset + bytes].copy_from_slice(&data[..bytes]);
        }
        (image, count)
    }

    /// Returns the number of flushes.
    pub fn flushes(&self) -> u64 {
        self.0.lock().unwrap().flushes
    }
}

/// A mounted file system; unmounted when dropped.
pub struct Mounted {
    pub dir: PathBuf,
    fuse: Option<PathBuf>,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        for path in std::iter::once(&self.dir).chain(&self.fuse) {
            // Retry while killed processes still hold files. The FUSE server must outlive the mount, or the kernel would wait indefinitely.
            let begun = Instant::now();
            let umount = || Command::new("umount").arg(path).stderr(Stdio::null()).status();
            while !umount().is_ok_and(|status| status.success()) {
                assert!(begun.elapsed() < TIMEOUT, "umount {} fails", path.display());
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

/// Mounts the file system of `disk` at `place/live`, through a FUSE file `place/disk` and a loop device.
pub fn mount(disk: &Arc<Disk>, place: &Path) -> io::Result<Mounted> {
    let (file, dir) = (place.join("disk"), place.join("live"));
    fs::write(&file, b"")?;
    fs::create_dir_all(&dir)?;
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let options = format!("fd=0,rootmode=100600,user_id=0,group_id=0,max_read={MAX_WRITE}");
    let mount = Command::new("mount")
        .args(["-i", "-n", "-t", "fuse", "-o", &options, "power-cut"])
        .arg(&file)
        .stdin(device.try_clone()?)
        .output()?;
    if !mount.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&mount.stderr).into_owned()));
    }
    let served = Arc::clone(disk);
    std::thread::spawn(move || serve(&served, device));
    mount_loop(&file, &dir)?;
    Ok(Mounted { dir, fuse: Some(file) })
}

/// Writes `image` to `place/cut.img` and mounts it at `place/cut`: the file system's own recovery runs.
pub fn mount_image(image: &[u8], place: &Path) -> io::Result<Mounted> {
    let (file, dir) = (place.join("cut.img"), place.join("cut"));
    write_sparse(image, &file)?;
    fs::create_dir_all(&dir)?;
    mount_loop(&file, &dir)?;
    Ok(Mounted { dir, fuse: None })
}

fn mount_loop(file: &Path, dir: &Path) -> io::Result<()> {
    let done = Command::new("mount")
        .args(["-o", "loop"])
        .arg(file)
        .arg(dir)
        .stdin(Stdio::null())
        .output()?;
    if done.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&done.stderr).into_owned()))
    }
}

/// Returns the image of an empty file system of size `bytes`.
pub fn format(file_system: &str, bytes: u64, place: &Path) -> io::Result<Vec<u8>> {
    let file = place.join("new.img");
    File::create(&file)?.set_len(bytes)?;
    let mut mkfs = Command::new(format!("mkfs.{file_system}"));
    if file_system == EXT4 {
        mkfs.args(["-F", "-E", "lazy_itable_init=0,lazy_journal_init=0,packed_meta_blocks=1"]);
    }
    let done = mkfs.arg("-q").arg(&file).output()?;
    if !done.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&done.stderr).into_owned()));
    }
    let content = fs::read(&file)?;
    fs::remove_file(&file)?;
    Ok(content)
}

fn write_sparse(image: &[u8], path: &Path) -> io::Result<()> {
    let file = File::create(path)?;
    file.set_len(image.len() as u64)?;
    let zeros = vec![0; 64 * 1024];
    for (number, block) in image.chunks(zeros.len()).enumerate() {
        if block != zeros {
            file.write_all_at(block, number as u64 * 64 * 1024)?;
        }
    }
    Ok(())
}

/// Serves FUSE requests until the file is unmounted.
fn serve(disk: &Disk, mut device: File) {
    let mut request = vec![0; MAX_WRITE + 4096];
    loop {
        let bytes = match device.read(&mut request) {
            Ok(bytes) if bytes >= HEADER_BYTES => bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            // ENODEV: unmounted.
            _ => return,
        };
        let (header, body) = request[..bytes].split_at(HEADER_BYTES);
        let answer = match u32_at(header, 4) {
            // FORGET, BATCH_FORGET and INTERRUPT have no reply.
            2 | 42 | 36 => continue,
            opcode => disk.answer(opcode, body),
        };
        let (error, content) = match answer {
            Ok(content) => (0, content),
            Err(error) => (-error, Vec::new()),
        };
        let mut reply = ((16 + content.len()) as u32).to_le_bytes().to_vec();
        reply.extend_from_slice(&error.to_le_bytes());
        reply.extend_from_slice(&header[8..16]);
        reply.extend_from_slice(&content);
        // The reply to an interrupted request fails.
        let _ = device.write(&reply);
    }
}

fn u32_at(raw: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(raw[at..at + 4].try_into().unwrap())
}

fn u64_at(raw: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(raw[at..at + 8].try_into().unwrap())
}

impl Disk {
    /// Returns the reply to a FUSE request, or an errno.
    fn answer(&self, opcode: u32, body: &[u8]) -> Result<Vec<u8>, i32> {
        let mut state = self.0.lock().unwrap();
        match opcode {
            // GETATTR, SETATTR: one regular file.
            3 | 4 => Ok(attributes(state.current.len())),
            // OPEN: the handle and the flags.
            14 => Ok([0, FOPEN_DIRECT_IO].map(u64::to_le_bytes).concat()),
            // RELEASE, FLUSH, ACCESS, DESTROY: nothing to do.
            18 | 25 | 34 | 38 => Ok(Vec::new()),
            15 => {
                let (offset, bytes) = (u64_at(body, 8) as usize, u32_at(body, 16) as usize);
                let end = (offset + bytes).min(state.current.len());
                Ok(state.current[offset.min(end)..end].to_vec())
            }
            16 => {
                let (offset, bytes) = (u64_at(body, 8) as usize, u32_at(body, 16) as usize);
                let continues = state.write_end.replace(offset + bytes) == Some(offset);
                if state.failing == Failing::Soon && !continues {
                    state.failing = Failing::Yes;
                }
                let data = body[40..40 + bytes].to_vec();
                if state.failing == Failing::Yes && offset >= FILES_FROM {
                    state.refused.push((offset, data));
                    return Err(EIO);
                }
                state.current[offset..offset + bytes].copy_from_slice(&data);
                state.pending.push((offset, data));
                Ok(((bytes as u64).to_le_bytes()).to_vec())
            }
            20 => {
                state.write_end = None;
                let State {
                    durable, pending, flushes, ..
                } = &mut *state;
                for (offset, data) in pending.drain(..) {
                    durable[offset..offset + data.len()].copy_from_slice(&data);
                }
                *flushes += 1;
                Ok(Vec::new())
            }
            26 => Ok(init()),
            _ => Err(ENOSYS),
        }
    }
}

/// `fuse_init_out`: protocol 7.31, big writes.
fn init() -> Vec<u8> {
    let mut out = Vec::new();
    for field in [7_u32, 31, MAX_WRITE as u32, 1 << 5, 0, MAX_WRITE as u32, 1] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    out.resize(64, 0);
    out
}

/// `fuse_attr_out` of a regular file of `bytes`.
fn attributes(bytes: usize) -> Vec<u8> {
    let mut out = 3600_u64.to_le_bytes().to_vec();
    out.extend_from_slice(&[0; 8]);
    for field in [1_u64, bytes as u64, bytes.div_ceil(SECTOR_BYTES) as u64, 0, 0, 0] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    for field in [0_u32, 0, 0, 0o100_600, 1, 0, 0, 0, 4096, 0] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    out
}
