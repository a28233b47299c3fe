//! Decides which of its settings a member publishes.
//!
//! Only changed settings are published again, so that a restart does not undo `PATCH /members/{id}`. The first record is written before
//! publication, later records after it. If a member crashes in between and restarts with its previous settings, the cluster keeps the
//! intermediate values.

use serde::{Deserialize, Serialize};

/// The configured name and URLs of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedInfo {
    /// The member name.
    pub name: String,
    /// The client URL.
    pub client_url: String,
    /// The peer URL. Missing in files of earlier releases.
    #[serde(default)]
    pub peer_url: Option<String>,
}

/// The settings that this member last published.
#[derive(Debug, Clone)]
pub struct Advertised {
    /// `None` if they are unknown.
    pub recorded: Option<AdvertisedInfo>,
    /// Whether a URL has a loopback address.
    pub is_loopback: fn(&str) -> bool,
}

impl Default for Advertised {
    fn default() -> Self {
        Advertised {
            recorded: None,
            is_loopback: |_| false,
        }
    }
}

impl Advertised {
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
            None => (self.is_loopback)(record),
        };
        (has_changed && record != now).then(|| now.to_owned())
    }

    /// Records published values. Returns whether they must be written.
    pub fn note(&mut self, recorded: &AdvertisedInfo) -> bool {
        let is_new = self.recorded.as_ref() != Some(recorded);
        if is_new {
            self.recorded = Some(recorded.clone());
        }
        is_new
    }
}
