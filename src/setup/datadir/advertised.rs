//! `advertised.toml`: the name and URLs that a member last published from its configuration.

use std::io;
use std::path::Path;

use metcd_client::member_url::MemberUrl;
use metcd_core::replica::{Advertised, AdvertisedInfo};
use metcd_storage::disk::write_atomically;

pub(super) const ADVERTISED_NAME: &str = "advertised.toml";

/// Reads the file. If it is missing or unreadable, no setting counts as changed.
pub fn read(data_dir: &Path) -> Advertised {
    let path = data_dir.join(ADVERTISED_NAME);
    let recorded = match std::fs::read_to_string(&path) {
        Ok(text) => toml::from_str(&text).map_err(|error| error.message().to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    };
    let recorded = recorded.unwrap_or_else(|error| {
        let file = path.display();
        tracing::warn!(%file, error, "cannot read the last published settings; a changed name or client URL is not published");
        None
    });
    let is_loopback = |url: &str| MemberUrl::parse(url).is_ok_and(|url| url.is_loopback());
    Advertised { recorded, is_loopback }
}

/// Writes the file unless it exists.
pub fn write_first(data_dir: &Path, info: &AdvertisedInfo) -> io::Result<()> {
    match data_dir.join(ADVERTISED_NAME).try_exists()? {
        true => Ok(()),
        false => write(data_dir, info),
    }
}

/// Writes the file atomically.
pub fn write(data_dir: &Path, info: &AdvertisedInfo) -> io::Result<()> {
    let body = toml::to_string(info).map_err(io::Error::other)?;
    let text = format!("# The settings that this member last published. Written by metcd.\n{body}");
    write_atomically(&data_dir.join(ADVERTISED_NAME), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(name: &str) -> AdvertisedInfo {
        AdvertisedInfo {
            name: name.to_owned(),
            client_url: "http://a:1".to_owned(),
            peer_url: Some("http://a:2".to_owned()),
        }
    }

    #[test]
    fn only_changed_settings_are_published() {
        let dir = tempfile::tempdir().unwrap();
        let name = |advertised: &Advertised, record: &str, now: &str| advertised.news(|recorded| &recorded.name, record, now);
        let mut advertised = read(dir.path());
        assert_eq!(name(&advertised, "", "one"), Some("one".to_owned()), "not published yet");
        assert_eq!(name(&advertised, "by hand", "one"), None, "set by an operator");
        assert!(advertised.note(&info("one")), "it is new");
        assert!(!advertised.note(&info("one")), "it is known");
        write_first(dir.path(), &info("one")).unwrap();

        // The next start.
        write_first(dir.path(), &info("two")).unwrap();
        let advertised = read(dir.path());
        assert_eq!(name(&advertised, "one", "one"), None);
        assert_eq!(name(&advertised, "renamed since", "one"), None);
        assert_eq!(name(&advertised, "renamed since", "two"), Some("two".to_owned()));
        assert_eq!(name(&advertised, "two", "two"), None, "already published");
    }

    #[test]
    fn single_member_publishes_a_changed_peer_url_and_keeps_a_manual_one() {
        let dir = tempfile::tempdir().unwrap();
        let (here, there) = ("http://127.0.0.1:3380", "http://10.0.0.1:3380");
        // The directory of an earlier release.
        let mut advertised = read(dir.path());
        assert_eq!(
            advertised.new_peer_url(here, there),
            Some(there.to_owned()),
            "opened to the network"
        );
        assert_eq!(advertised.new_peer_url(there, here), None, "set manually for a proxy");
        assert_eq!(advertised.new_peer_url("http://proxy:3380", there), None, "the same");
        assert!(advertised.note(&info("one")), "it is new");
        write(dir.path(), &info("one")).unwrap();
        let advertised = read(dir.path());
        assert_eq!(advertised.new_peer_url(there, "http://a:2"), None, "set manually");
        assert_eq!(advertised.new_peer_url("http://a:2", there), Some(there.to_owned()));
        assert_eq!(advertised.new_peer_url(there, there), None);
    }

    #[test]
    fn unreadable_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(ADVERTISED_NAME), b"name = 7\xff").unwrap();
        let advertised = read(dir.path());
        assert_eq!(advertised.news(|recorded| &recorded.name, "a", "b"), None);
    }
}
