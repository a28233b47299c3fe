//! The system calls that only Linux has. Each function states its result on macOS, where the server runs for development.
//!
//! The readers of `/proc` are not here, because they must also handle a Linux without it.

#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::net::TcpStream;

/// Whether `fsync` also flushes the cache of the disk. macOS needs `F_FULLFSYNC`, which Rust's `sync_data` and `sync_all` use.
pub const IS_FSYNC_DURABLE: bool = cfg!(target_os = "linux");

/// Compiles only the branch for the target.
macro_rules! if_linux {
    ($linux:block else $other:block) => {{
        #[cfg(target_os = "linux")]
        $linux
        #[cfg(not(target_os = "linux"))]
        $other
    }};
}

/// Declines transparent huge pages for this process and its children. Does nothing on macOS.
pub fn decline_huge_pages() {
    // A system call filter can reject this, which only costs memory.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Opens a file that bypasses the page cache. Fails on macOS, as on a file system without direct I/O.
pub(crate) fn open_direct(options: &OpenOptions, path: &Path) -> io::Result<File> {
    if_linux!({
        use std::os::unix::fs::OpenOptionsExt as _;
        options.clone().custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed()).open(path)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Asks the kernel to drop the cached pages of a file. Fails on macOS.
pub(crate) fn evict_pages(file: &File) -> io::Result<()> {
    if_linux!({
        Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Frees the disk space of a part of a file, which keeps its size. Fails on macOS.
pub(crate) fn punch_hole(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    if_linux!({
        use rustix::fs::{FallocateFlags, fallocate};
        Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Allocates disk space for a part of a file, which keeps its size. Fails on macOS.
pub fn allocate_without_growth(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    if_linux!({
        use rustix::fs::{FallocateFlags, fallocate};
        Ok(fallocate(file, FallocateFlags::KEEP_SIZE, offset, bytes)?)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Gives a file its own copy of each block that it shares with another file. Only XFS supports this. Fails on macOS.
pub(crate) fn unshare_blocks(file: &File) -> io::Result<()> {
    if_linux!({
        use rustix::fs::{FallocateFlags, fallocate};
        Ok(fallocate(file, FallocateFlags::UNSHARE_RANGE, 0, file.metadata()?.len())?)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Makes all files on the file system of `file` durable. Fails on macOS.
pub fn sync_file_system(file: &File) -> io::Result<()> {
    if_linux!({
        Ok(rustix::fs::syncfs(file)?)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Returns the type of the file system of `path`, as in statfs(2). The result is unknown on macOS.
pub(crate) fn file_system_type(path: &Path) -> Option<u32> {
    if_linux!({
        Some(rustix::fs::statfs(path).ok()?.f_type as u32)
    } else {
        None
    })
}

/// Returns whether `file` is on ext4, and this process can use the blocks that are reserved for root there. Always `false` on macOS.
pub(crate) fn has_blocks_of_root(file: &File) -> bool {
    if_linux!({
        use std::os::unix::fs::MetadataExt as _;
        const EXT4: u32 = 0xef53;
        // The root of a user namespace is an ordinary user of the disk. `/proc` belongs to the real root.
        let is_root = || rustix::process::geteuid().is_root() && std::fs::metadata("/proc").is_ok_and(|proc| proc.uid() == 0);
        rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type as u32 == EXT4) && is_root()
    } else {
        false
    })
}

/// Returns whether `path` is a mount point. The result is unknown on macOS and before Linux 5.8.
pub fn is_mount_root(path: &Path) -> Option<bool> {
    if_linux!({
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        let status = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE).ok()?;
        let is_known = status.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT);
        is_known.then(|| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    } else {
        None
    })
}

/// Sets `TCP_USER_TIMEOUT` if possible. macOS keeps its default.
pub fn set_user_timeout(stream: &TcpStream, timeout: Duration) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout));
}

/// Returns the address of a socket without a file. Fails on macOS.
pub fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    if_linux!({
        use std::os::linux::net::SocketAddrExt as _;
        SocketAddr::from_abstract_name(name)
    } else {
        Err(io::ErrorKind::Unsupported.into())
    })
}

/// Raises the nice value of the calling thread if possible. Does nothing on macOS, where that would slow the whole process.
pub fn lower_thread_priority(nice: i32) {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(nice);
}

/// Makes this process the parent of its orphaned descendants if possible. Does nothing on macOS.
pub fn become_subreaper() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
}
