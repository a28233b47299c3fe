//! Detects file systems on which fsync does not guarantee durability. They cause a startup warning only, because they are fine for tests.

use std::path::{Path, PathBuf};

use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;

use crate::config::Config;

/// Returns a warning if the file system of the data directory is known to be unsafe.
pub fn warning(data_dir: &Path) -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let path = std::path::absolute(data_dir).ok()?;
    // The directory may not exist yet.
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok())?;
    let weakness = weakness(&Mount::of(&existing, &mounts)?)?;
    Some(format!(
        "node.data_dir = {:?} is on {weakness}: use a local disk (ext4, XFS) in production",
        data_dir.display()
    ))
}

/// Returns a warning if an engine relies on an `fsync` that leaves the data in the cache of the disk.
pub fn engine_warning(config: &Config, is_fsync_durable: bool) -> Option<String> {
    if is_fsync_durable {
        return None;
    }
    let setting = if config.wal.engine != WalEngine::Sled {
        format!("wal.engine = {:?}", config.wal.engine.name())
    } else if config.store.backend == StoreBackend::RocksDb {
        "store.backend = \"rocksdb\"".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "{setting} does not flush the cache of the disk on this system, so a power failure can lose acknowledged writes: use sled, or run this member on Linux"
    ))
}

/// A line of proc(5), `mountinfo`.
#[derive(Debug, PartialEq)]
struct Mount<'a> {
    kind: &'a str,
    options: Vec<&'a str>,
}

impl<'a> Mount<'a> {
    /// Returns the deepest mount that contains `path`. The last mount at a mount point hides earlier ones.
    fn of(path: &Path, mounts: &'a str) -> Option<Mount<'a>> {
        let mounts = mounts.lines().filter_map(Mount::parse);
        let holding = mounts.filter(|(point, _)| path.starts_with(point));
        holding.max_by_key(|(point, _)| point.components().count()).map(|(_, mount)| mount)
    }

    fn parse(line: &'a str) -> Option<(PathBuf, Mount<'a>)> {
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(4);
        let (point, options) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        let (kind, more) = (kind.next()?, kind.nth(1).unwrap_or_default());
        let options = options.split(',').chain(more.split(',')).collect();
        Some((unescape(point), Mount { kind, options }))
    }
}

/// The kernel escapes whitespace and backslashes in octal.
fn unescape(text: &str) -> PathBuf {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let text = escapes
        .iter()
        .fold(text.to_owned(), |text, (code, meant)| text.replace(code, meant));
    PathBuf::from(text)
}

fn weakness(mount: &Mount<'_>) -> Option<String> {
    let kind = mount.kind;
    let by_kind = match kind {
        "tmpfs" | "ramfs" | "rootfs" | "hugetlbfs" => "which is memory and is lost at a reboot",
        "nfs" | "nfs4" | "cifs" | "smb3" | "smbfs" | "9p" | "afs" | "coda" | "ncpfs" | "vboxsf" | "virtiofs" | "lustre" | "prl_fs"
        | "vmhgfs" => "where another machine controls durability and locking",
        _ if kind == "fuse" || kind.starts_with("fuse.") => "where a program in user space controls durability",
        _ => "",
    };
    if !by_kind.is_empty() {
        return Some(format!("{kind}, {by_kind}"));
    }
    let careless = ["nobarrier", "barrier=0", "volatile"];
    let option = mount.options.iter().find(|option| careless.contains(option))?;
    Some(format!(
        "{kind} mounted with `{option}`, which can lose synced data in a power failure"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard
23 22 0:5 / /dev/shm rw,nosuid - tmpfs tmpfs rw,size=1k
24 22 0:6 / /srv/my\\040data rw master:1 - nfs4 host:/export rw,vers=4.2
25 22 0:7 / /mnt rw - autofs systemd-1 rw
26 22 0:8 / /mnt rw - xfs /dev/vdb rw,nobarrier
27 22 0:9 / /home/a rw - fuse.sshfs b:/ rw
28 22 0:9 / /layer rw - overlay overlay rw,upperdir=/u,volatile
";

    #[test]
    fn classifies_the_mount_of_a_directory() {
        let judged = |path: &str| weakness(&Mount::of(Path::new(path), MOUNTS).expect("a mount"));
        for fine in ["/", "/var/lib/metcd", "/dev", "/dev/shmem", "/srv/my"] {
            assert_eq!(judged(fine), None, "{fine}");
        }
        for (path, part) in [
            ("/dev/shm/data", "tmpfs, which is memory"),
            ("/srv/my data", "nfs4, where another machine"),
            ("/mnt/data", "xfs mounted with `nobarrier`"),
            ("/home/a/b", "fuse.sshfs, where a program"),
            ("/layer/x", "overlay mounted with `volatile`"),
        ] {
            assert!(judged(path).is_some_and(|text| text.contains(part)), "{path}: {:?}", judged(path));
        }
    }

    #[test]
    fn missing_directory_uses_its_parent() {
        let above = tempfile::tempdir().expect("a directory");
        assert_eq!(warning(&above.path().join("a/b")).is_some(), warning(above.path()).is_some());
    }

    #[test]
    fn only_engines_with_a_plain_fsync_cause_a_warning_on_macos() {
        let mut config = Config::default();
        assert_eq!(engine_warning(&config, false), None);
        config.store.backend = StoreBackend::RocksDb;
        assert!(engine_warning(&config, false).unwrap().starts_with("store.backend"));
        config.wal.engine = WalEngine::RaftEngine;
        assert!(engine_warning(&config, false).unwrap().starts_with("wal.engine = \"raft-engine\""));
        assert_eq!(engine_warning(&config, true), None);
    }
}
