//! The files `identity.toml` (owner of the data directory) and `boot` (boot count).
//!
//! Both end with a checksum line, so that a flipped bit cannot change the identity of a member.

use std::io;
use std::path::Path;

use metcd_storage::disk::write_atomically;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::DataDirError;

/// The newest format that this build reads. The format of a directory follows the feature level of its cluster, so that an older release
/// rejects the directory before opening any engine.
pub(crate) const FORMAT: u32 = metcd_core::state::command::FEATURE_LEVEL;

/// The format of a new directory.
pub(super) const FIRST_FORMAT: u32 = 1;
/// The format of a new directory of a witness.
pub(super) const WITNESS_FORMAT: u32 = metcd_core::state::level::WITNESSES;

pub(super) const IDENTITY_NAME: &str = "identity.toml";
pub(super) const BOOT_NAME: &str = "boot";

const CHECKSUM_MARK: &str = "# checksum ";

/// The cluster and member that own a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The highest feature level of the stored data.
    pub format: u32,
    /// `cluster.name` at bootstrap. Empty for a member that joined, because the cluster does not report its name.
    pub cluster_name: String,
    /// `None` until the member has bootstrapped or joined a cluster. Stored in hexadecimal, because TOML integers are signed.
    #[serde(with = "hex", default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<u64>,
    /// `None` while a joining member waits for its ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    /// The `node.id` of the first start, if the cluster assigned another ID because this member replaced a lost member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configured_id: Option<u64>,
    /// A random number per directory. Detects the reuse of a member ID with an empty directory.
    #[serde(with = "hex_always")]
    pub incarnation: u64,
    /// Engine of the log.
    pub wal_engine: String,
    pub store_backend: String,
    /// Whether the log was created. If so, a missing log means that acknowledged entries are lost.
    #[serde(default)]
    pub has_log: bool,
    /// Whether the member is a witness.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl Identity {
    /// Reads `identity.toml`; `None` if there is none.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, DataDirError> {
        let path = data_dir.join(IDENTITY_NAME);
        let Some(text) = read_text(&path)? else { return Ok(None) };
        reject_newer(&path, &text)?;
        let body = verified(&path, &text)?;
        toml::from_str(body)
            .map(Some)
            .map_err(|e| DataDirError::damaged(&path, e.message()))
    }

    /// Writes the file durably.
    pub(super) fn write(&self, data_dir: &Path) -> Result<(), DataDirError> {
        let path = data_dir.join(IDENTITY_NAME);
        let body = toml::to_string(self).map_err(|e| DataDirError::io(&path, io::Error::other(e)))?;
        write_verified(
            &path,
            &format!("# The owner of this data directory. Written by metcd; do not edit.\n{body}"),
        )
    }
}

/// Reads the boot count. Returns `None` if the file is missing.
pub(super) fn read_boot(data_dir: &Path) -> Result<Option<u64>, DataDirError> {
    let path = data_dir.join(BOOT_NAME);
    let Some(text) = read_text(&path)? else { return Ok(None) };
    let count = verified(&path, &text)?
        .trim()
        .parse()
        .map_err(|_| DataDirError::damaged(&path, "not a number"))?;
    Ok(Some(count))
}

/// Writes the boot count durably.
pub(super) fn write_boot(data_dir: &Path, boot: u64) -> Result<(), DataDirError> {
    write_verified(&data_dir.join(BOOT_NAME), &format!("{boot}\n"))
}

/// Reads a file of [`write_toml`]. Returns `None` if it is missing.
pub(super) fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, DataDirError> {
    let Some(text) = read_text(path)? else { return Ok(None) };
    let value = toml::from_str(verified(path, &text)?);
    value.map(Some).map_err(|error| DataDirError::damaged(path, error.message()))
}

/// The first line of each file of [`write_toml`].
pub(super) const HEADER: &str = "# Written by metcd; do not edit.\n";

/// Writes a file with a checksum durably.
pub(super) fn write_toml(path: &Path, value: &impl Serialize) -> Result<(), DataDirError> {
    let body = toml::to_string(value).map_err(|error| DataDirError::io(path, io::Error::other(error)))?;
    write_verified(path, &format!("{HEADER}{body}"))
}

fn read_text(path: &Path) -> Result<Option<String>, DataDirError> {
    match std::fs::read(path) {
        Ok(bytes) => String::from_utf8(bytes)
            .map(Some)
            .map_err(|_| DataDirError::damaged(path, "not UTF-8")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DataDirError::io(path, error)),
    }
}

/// Runs before the checksum is verified, because a newer format may use another checksum.
fn reject_newer(path: &Path, text: &str) -> Result<(), DataDirError> {
    // A `toml::Table` cannot contain the member IDs of etcd.
    #[derive(Deserialize)]
    struct Head {
        format: i64,
    }
    match toml::from_str(text).ok().map(|Head { format }| format) {
        Some(format) if format > i64::from(FORMAT) => Err(DataDirError::NewerFormat {
            path: path.display().to_string(),
            format,
        }),
        Some(_) | None => Ok(()),
    }
}

pub(super) fn verified<'a>(path: &Path, text: &'a str) -> Result<&'a str, DataDirError> {
    let (body, mark) = text
        .rfind(CHECKSUM_MARK)
        .map(|at| text.split_at(at))
        .ok_or_else(|| DataDirError::damaged(path, "no checksum"))?;
    if mark != checksum_line(body) {
        return Err(DataDirError::damaged(path, "checksum mismatch"));
    }
    Ok(body)
}

pub(super) fn write_verified(path: &Path, body: &str) -> Result<(), DataDirError> {
    let text = format!("{body}{}", checksum_line(body));
    write_atomically(path, text.as_bytes()).map_err(|e| DataDirError::io(path, e))
}

fn checksum_line(body: &str) -> String {
    format!("{CHECKSUM_MARK}{:016x}\n", xxh3_64(body.as_bytes()))
}

/// A `u64` as 16 hexadecimal digits.
pub(super) mod hex_always {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{value:016x}"))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        let text = String::deserialize(deserializer)?;
        u64::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}

/// An `Option<u64>` as 16 hexadecimal digits.
pub(super) mod hex {
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => super::hex_always::serialize(value, serializer),
            None => serializer.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
        super::hex_always::deserialize(deserializer).map(Some)
    }
}
