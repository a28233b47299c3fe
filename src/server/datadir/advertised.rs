//! The name and URLs that a member last published from its configuration.
//!
//! Only changed settings are published again, so that a restart does not undo `PATCH /members/{id}`. The first record is written before
//! publication, later records after it. If a member crashes in between and restarts with its previous settings, the cluster keeps the
//! intermediate values.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::member_url::MemberUrl;
use crate::storage::disk::write_atomically;

pub(super) const ADVERTISED_NAME: &str = "advertised.toml";

/// The configured name and URLs of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedInfo {
    pub name: String,
    pub client_url: String,
    /// The peer URL. Missing in files of earlier releases.
    #[serde(default)]
    pub peer_url: Option<String>,
}

/// The content of `advertised.toml`.
#[derive(Debug, Clone, Default)]
pub struct Advertised {
    recorded: Option<AdvertisedInfo>,
}

impl Advertised {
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
        Advertised { recorded }
    }

    /// Returns the last published peer URL.
    pub fn peer_url(&self) -> Option<&str> {
        self.recorded.as_ref()?.peer_url.as_deref()
    }

    /// Returns the value to publish for a field that is `record` in the cluster and `now` in the configuration.
    pub fn news(&self, field: fn(&AdvertisedInfo) -> &str, record: &str, now: &str) -> Option<String> {
        let has_changed = self.recorded.as_ref().is_some_and(|recorded| field(recorded) != now);
        ((record.is_empty() || has_changed) && record != now).then(|| now.to_owned())
    }

    /// Returns the peer URL that a single member publishes if the setting has changed. If the previous setting is unknown, only a loopback
    /// address is replaced, because an operator may have set the registered URL.
    pub fn new_peer_url(&self, record: &str, now: &str) -> Option<String> {
        let has_changed = match self.peer_url() {
            Some(recorded) => recorded != now,
            None => MemberUrl::parse(record).is_ok_and(|url| url.is_loopback()),
        };
        (has_changed && record != now).then(|| now.to_owned())
    }

    /// Records published values. Returns whether they must be [written](AdvertisedInfo::write).
    pub fn note(&mut self, recorded: &AdvertisedInfo) -> bool {
        let is_new = self.recorded.as_ref() != Some(recorded);
        if is_new {
            self.recorded = Some(recorded.clone());
        }
        is_new
    }
}

impl AdvertisedInfo {
    /// Writes the file unless it exists.
    pub fn write_first(&self, data_dir: &Path) -> io::Result<()> {
        match data_dir.join(ADVERTISED_NAME).try_exists()? {
            true => Ok(()),
            false => self.write(data_dir),
        }
    }

    /// Writes the file atomically.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let body = toml::to_string(self).map_err(io::Error::other)?;
        let text = format!("# The settings that this member last published. Written by metcd.\n{body}");
        write_atomically(&data_dir.join(ADVERTISED_NAME), text.as_bytes())
    }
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
        let mut advertised = Advertised::read(dir.path());
        assert_eq!(name(&advertised, "", "one"), Some("one".to_owned()), "not published yet");
        assert_eq!(name(&advertised, "by hand", "one"), None, "set by an operator");
        assert!(advertised.note(&info("one")), "it is new");
        assert!(!advertised.note(&info("one")), "it is known");
        info("one").write_first(dir.path()).unwrap();

        // The next start.
        info("two").write_first(dir.path()).unwrap();
        let advertised = Advertised::read(dir.path());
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
        let mut advertised = Advertised::read(dir.path());
        assert_eq!(
            advertised.new_peer_url(here, there),
            Some(there.to_owned()),
            "opened to the network"
        );
        assert_eq!(advertised.new_peer_url(there, here), None, "set manually for a proxy");
        assert_eq!(advertised.new_peer_url("http://proxy:3380", there), None, "the same");
        assert!(advertised.note(&info("one")), "it is new");
        info("one").write(dir.path()).unwrap();
        let advertised = Advertised::read(dir.path());
        assert_eq!(advertised.new_peer_url(there, "http://a:2"), None, "set manually");
        assert_eq!(advertised.new_peer_url("http://a:2", there), Some(there.to_owned()));
        assert_eq!(advertised.new_peer_url(there, there), None);
    }

    #[test]
    fn unreadable_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(ADVERTISED_NAME), b"name = 7\xff").unwrap();
        let advertised = Advertised::read(dir.path());
        assert_eq!(advertised.news(|recorded| &recorded.name, "a", "b"), None);
    }
}
