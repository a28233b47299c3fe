//! Path resolution for settings: tilde expansion, and the place and the owner of a data directory.
//!
//! The shell does not expand `~` in files, in the environment or after the `=` of a flag.

use std::path::{Path, PathBuf};

use metcd_storage::snapshot::files::{AS_DATABASE, BESIDE_DATABASE, is_below_member};

/// Returns the directory with the files of metcd, for the data directory that the operator has given. Each command follows the layout
/// that it finds, and `is_as_etcd` decides for a new directory. An earlier result leads to the current place.
pub fn own_directory(given: &Path, is_as_etcd: bool) -> PathBuf {
    if is_below_member(given) {
        return below_member(given_directory(given));
    }
    let has = |name: &str| given.join(name).exists();
    // An interrupted restore and a directory that has lost its identity must be reported, instead of starting an empty member.
    if has("identity.toml") || has("restoring") || (has("boot") && has("wal")) {
        return given.to_owned();
    }
    let below = below_member(given);
    let is_emptied = given.join("member").is_dir() && !has(AS_DATABASE);
    // The error for an unreadable `member` must name that path.
    match is_as_etcd || is_emptied || (has("member") && below.try_exists().unwrap_or(true)) {
        true => below,
        false => given.to_owned(),
    }
}

/// Returns the current place of metcd's files below `member`.
pub(crate) fn below_member(given: &Path) -> PathBuf {
    let database = given.join(AS_DATABASE);
    if database.is_dir() { database } else { given.join(BESIDE_DATABASE) }
}

/// Reverses [`own_directory`].
pub fn given_directory(own: &Path) -> &Path {
    match own.ancestors().nth(Path::new(AS_DATABASE).iter().count()) {
        Some(given) if is_below_member(own) => given,
        Some(_) | None => own,
    }
}

/// Replaces a leading `~` with the home directory.
///
/// # Errors
/// Fails if the home directory is unknown.
pub fn expand_home(path: &Path) -> Result<PathBuf, String> {
    expand(path, std::env::home_dir())
}

/// Like [`expand_home`], but returns the path unchanged if it exists.
///
/// # Errors
/// See [`expand_home`].
pub fn find_home(path: &Path) -> Result<PathBuf, String> {
    if path.exists() { Ok(path.to_owned()) } else { expand_home(path) }
}

/// Returns the member ID stored in a data directory that belongs to a cluster. Errors are ignored here, because `datadir` validates the
/// file when it opens the directory.
pub(super) fn member_of(data_dir: &Path) -> Option<u64> {
    let identity: toml::Table = std::fs::read_to_string(data_dir.join("identity.toml")).ok()?.parse().ok()?;
    identity.get("cluster_id")?;
    identity.get("node_id")?.as_integer()?.try_into().ok()
}

fn expand(path: &Path, home: Option<PathBuf>) -> Result<PathBuf, String> {
    let Ok(rest) = path.strip_prefix("~") else {
        return Ok(path.to_owned());
    };
    let home = home.filter(|home| home.is_absolute());
    let home = home.ok_or_else(|| format!("{:?}: cannot expand ~: set HOME, or use an absolute path", path.display()))?;
    // Joining an empty path would add a trailing slash.
    Ok(if rest.as_os_str().is_empty() { home } else { home.join(rest) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let expanded = |path: &str| expand(Path::new(path), Some("/home/a".into())).unwrap();
        for (path, meant) in [
            ("~", "/home/a"),
            ("~/", "/home/a"),
            ("~/metcd/d", "/home/a/metcd/d"),
            ("d/~", "d/~"),
            ("./~/d", "./~/d"),
            ("~backup", "~backup"),
            ("/~", "/~"),
        ] {
            assert_eq!(expanded(path).as_os_str(), meant, "{path}");
        }
        for home in [None, Some("".into())] {
            assert!(expand(Path::new("~/d"), home).unwrap_err().contains("HOME"));
        }
        assert_eq!(expand(Path::new("d"), None), Ok("d".into()));
    }
}
