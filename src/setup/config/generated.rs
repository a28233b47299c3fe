//! Gives the relative data directory of `metcd cert new`, such as `member1-data`, one meaning in all working directories.
//!
//! The generated file cannot contain an absolute path by default: it is copied to packages, containers and scripts, whose data is in
//! their working directory. The first use of the file therefore selects the directory, and a record beside the file leads later commands
//! to it. With the package, the service cannot write a record, but its working directory is known.
//!
//! *Invariants*
//! - Data in the working directory takes precedence, so no member changes its directory with an upgrade.
//! - A start uses another directory only if that directory has data.
//! - A file of an earlier release can serve several working directories. Outside the package, only a restore redirects its start.
//! - A restore uses a known directory of the member, or records its target. Otherwise it fails.
//! - A restore cannot find the data of a custom service that has no record. That service keeps its own data, and warns at its start if
//!   the record or the directory of the package leads to the restored data.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use metcd_storage::disk;
use serde::{Deserialize, Serialize};

/// Distinguishes a file of this release. It is a comment, because earlier releases reject an unknown key.
pub const FIRST_START_LINE: &str = "# With this line, the data directory stays in the working directory of the first start.\n";
const INSTALLED_FILES: &str = "/etc/metcd";
/// The working directory of the systemd unit.
const SERVICE_DIRECTORY: &str = "/var/lib/metcd";
/// Each data directory of a member has this file.
const IDENTITY: &str = "identity.toml";

/// The content of `member1-data.toml`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The configuration file. A record that was copied with that file does not apply to the copy.
    config: PathBuf,
    data_dir: PathBuf,
    /// Whether a start in another working directory uses `data_dir`. A restore always does.
    redirects_start: bool,
}

/// A relative data directory with a generated name, and the configuration file that sets it.
#[derive(Debug)]
pub struct GeneratedDir {
    file: PathBuf,
    name: PathBuf,
}

impl GeneratedDir {
    /// Returns `None` for other values of `node.data_dir`, and for an `origin` that is not a line of a file.
    pub fn new(data_dir: &Path, origin: &str) -> Option<GeneratedDir> {
        let id = data_dir.to_str()?.strip_prefix("member")?.strip_suffix("-data")?;
        id.parse::<u64>().ok()?;
        let (file, _line) = origin.rsplit_once(':')?;
        let file = super::home::find_home(Path::new(file)).ok()?;
        // The file itself can be a link whose target changes, as in a Kubernetes volume.
        let directory = disk::parent_of(&file).canonicalize().ok()?;
        Some(GeneratedDir {
            file: directory.join(file.file_name()?),
            name: data_dir.to_owned(),
        })
    }

    /// Returns the directory with the data of the member, unless the working directory has data.
    pub(super) fn elsewhere(&self) -> Option<PathBuf> {
        let redirects_start = self.is_packaged() || self.read_record().is_some_and(|record| record.redirects_start);
        if !redirects_start || has_data(&self.name) {
            return None;
        }
        self.other_data()
    }

    /// Returns a directory outside the working directory that has data of this file.
    pub fn other_data(&self) -> Option<PathBuf> {
        let known = self.known()?;
        if is_working_directory(disk::parent_of(&known)) {
            return None;
        }
        // A recorded directory that this user cannot read must cause an error, not an empty cluster.
        let exists = known.join(IDENTITY).try_exists().unwrap_or(!self.is_packaged());
        exists.then_some(known)
    }

    /// Returns the path of the record, or `None` with the package.
    pub(super) fn record_file(&self) -> Option<PathBuf> {
        if self.is_packaged() {
            return None;
        }
        Some(self.file.with_file_name(self.name.with_extension("toml")))
    }

    /// Records that the member starts on the data in the working directory.
    pub fn record_start(&self) -> io::Result<()> {
        let redirects_start = metcd_client::text::read_file(&self.file)?.contains(FIRST_START_LINE);
        self.record(&self.name, redirects_start)
    }

    /// Records the target of a restore, unless it has data: the restore then fails, and must not redirect a member to that data.
    fn record_restore(&self, data_dir: &Path) -> io::Result<()> {
        if has_data(data_dir) {
            return Ok(());
        }
        self.record(data_dir, true)
    }

    fn record(&self, data_dir: &Path, redirects_start: bool) -> io::Result<()> {
        let Some(file) = self.record_file() else { return Ok(()) };
        let record = Record {
            config: self.file.clone(),
            data_dir: std::path::absolute(data_dir)?,
            redirects_start,
        };
        if self.read_record().as_ref() == Some(&record) {
            return Ok(());
        }
        let body = toml::to_string(&record).map_err(io::Error::other)?;
        let text = format!("# The location of the relative node.data_dir. Written by metcd.\n{body}");
        disk::write_atomically(&file, text.as_bytes())?;
        // A service that cannot read the record of another user would start empty.
        fs::set_permissions(&file, Permissions::from_mode(0o644))
    }

    /// Returns the target directory of a restore. All commands of the image have the same working directory.
    ///
    /// # Errors
    /// The working directory of the member is unknown.
    pub fn for_restore(&self, is_image: bool) -> Result<PathBuf, String> {
        // The data was moved away, but the member has run there. The directory of the package also exists if the member runs elsewhere.
        if let Some(known) = self.known()
            && (known.is_dir() || (!self.is_packaged() && disk::parent_of(&known).is_dir()))
            && !has_data(&self.name)
        {
            // The member has run there, so it needs no record.
            let _ = self.record_restore(&known);
            return Ok(known);
        }
        if self.name.is_dir() || is_image || is_working_directory(Path::new(SERVICE_DIRECTORY)) {
            // The member starts here, so it needs no record.
            let _ = self.record_restore(&self.name);
            return Ok(self.name.clone());
        }
        // The sandbox of a service can hide a recorded directory, such as /tmp.
        if !self.is_installed() && self.record_restore(&self.name).is_ok() {
            return Ok(self.name.clone());
        }
        let (file, name) = (self.file.display(), self.name.display());
        Err(format!(
            "{file}: node.data_dir = \"{name}\" is relative to the working directory of the member, which is unknown here. Add --data-dir \
             with the absolute path, which is {SERVICE_DIRECTORY}/{name} with the package"
        ))
    }

    /// Returns the directory that earlier commands or the service have used.
    fn known(&self) -> Option<PathBuf> {
        if self.is_packaged() {
            return Some(Path::new(SERVICE_DIRECTORY).join(&self.name));
        }
        Some(self.read_record()?.data_dir)
    }

    fn read_record(&self) -> Option<Record> {
        let record: Record = toml::from_str(&fs::read_to_string(self.record_file()?).ok()?).ok()?;
        (record.config == self.file).then_some(record)
    }

    fn is_installed(&self) -> bool {
        let installed = Path::new(INSTALLED_FILES).canonicalize();
        installed.is_ok_and(|installed| self.file.starts_with(installed))
    }

    fn is_packaged(&self) -> bool {
        self.is_installed() && Path::new(SERVICE_DIRECTORY).is_dir()
    }
}

fn has_data(data_dir: &Path) -> bool {
    super::own_directory(data_dir, false).join(IDENTITY).exists()
}

fn is_working_directory(path: &Path) -> bool {
    match (path.canonicalize(), std::env::current_dir()) {
        (Ok(path), Ok(current)) => path == current,
        _ => false,
    }
}
