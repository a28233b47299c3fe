//! The members in a data directory of etcd.
//!
//! etcd 3.6 reads them from its database. Older releases read them from the v2 store in their newest `.snap` file, and their database can
//! list members of an earlier cluster. Both apply the changes in the log to that list.
//!
//! Up to 3.6, the votes come from Raft's configuration in the `.snap` file. Only 3.7 derives them from the list.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use super::bbolt::Database;
use super::content::for_each;
use super::{EtcdFileError, corrupt, schema};

const ADD_VOTER: i32 = 0;
pub(super) const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdMember {
    pub id: u64,
    /// Empty if the member has never started.
    pub name: String,
    /// The advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// The advertised client URLs.
    pub client_urls: Vec<String>,
    /// Whether it has no vote.
    pub is_learner: bool,
}

/// A member, or a part of it, in etcd's JSON.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Fields {
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
    is_learner: bool,
    is_promote: bool,
}

impl Fields {
    fn into_member(self, id: u64) -> EtcdMember {
        EtcdMember {
            id,
            name: self.name,
            peer_urls: self.peer_urls.unwrap_or_default(),
            client_urls: self.client_urls.unwrap_or_default(),
            is_learner: self.is_learner,
        }
    }
}

#[derive(Message)]
pub(super) struct ConfigurationChange {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) member_id: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) context: Bytes,
}

/// A request of the v2 API, or the name and client URLs that a starting etcd 3.6 publishes. Other requests have neither.
#[derive(Message)]
struct Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(message, optional, tag = "1301")]
    published: Option<Published>,
}

/// Further fields of a request of the v2 API. Other requests use these numbers with other types.
#[derive(Message)]
struct V2Options {
    #[prost(bool, tag = "5")]
    is_directory: bool,
    #[prost(bytes = "bytes", tag = "6")]
    expected_value: Bytes,
    #[prost(uint64, tag = "7")]
    expected_index: u64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

#[derive(Message)]
struct Published {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(message, optional, tag = "2")]
    attributes: Option<Attributes>,
}

#[derive(Message)]
struct Attributes {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    client_urls: Vec<String>,
}

/// An entry that does not change keys, leases or users.
#[derive(Debug, Clone)]
pub(super) enum Change {
    Add(EtcdMember),
    Promote(u64),
    Remove(u64),
    /// New peer URLs.
    Update(EtcdMember),
    /// A new name and new client URLs.
    Publish(EtcdMember),
    /// A write of a key of the v2 API. The path ends with a slash if etcd has generated the name.
    V2Key(String),
    V2Delete {
        key: String,
        is_recursive: bool,
    },
    Nothing,
}

impl Change {
    /// Decodes a configuration entry.
    pub(super) fn of_configuration(data: Bytes) -> Option<Change> {
        let ConfigurationChange { kind, member_id, context } = ConfigurationChange::decode(data).ok()?;
        if kind == REMOVE {
            return Some(Change::Remove(member_id));
        }
        let fields: Fields = serde_json::from_slice(&context).ok()?;
        match kind {
            ADD_VOTER | ADD_LEARNER if fields.is_promote => Some(Change::Promote(member_id)),
            ADD_VOTER | ADD_LEARNER => Some(Change::Add(fields.into_member(member_id))),
            UPDATE => Some(Change::Update(fields.into_member(member_id))),
            _ => None,
        }
    }

    /// Decodes a normal entry. Returns `None` for a request for the database.
    pub(super) fn of_request(data: &Bytes) -> Option<Change> {
        let request = Request::decode(data.clone()).ok()?;
        if let Some(Published { member_id, attributes }) = request.published {
            let Attributes { name, client_urls } = attributes.unwrap_or_default();
            return Some(Change::Publish(EtcdMember {
                id: member_id,
                name,
                client_urls,
                ..EtcdMember::default()
            }));
        }
        let path = String::from_utf8_lossy(&request.path);
        let published = || {
            let id = parse_id(path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?)?;
            Some(serde_json::from_slice::<Fields>(&request.value).ok()?.into_member(id))
        };
        match &request.method[..] {
            b"" => None,
            method if path == "/1" || path.starts_with("/1/") => Some(Change::of_v2_key(method, path[2..].to_owned(), data)),
            _ => Some(published().map_or(Change::Nothing, Change::Publish)),
        }
    }

    /// The result of a condition is unknown, so the key counts as existing.
    fn of_v2_key(method: &[u8], key: String, data: &Bytes) -> Change {
        let options = V2Options::decode(data.clone()).unwrap_or_default();
        let has_condition = !options.expected_value.is_empty() || options.expected_index != 0;
        match method {
            // etcd rejects these requests for the root.
            b"PUT" | b"DELETE" if key.is_empty() => Change::Nothing,
            b"PUT" if !options.is_directory => Change::V2Key(key),
            b"POST" if !options.is_directory => Change::V2Key(key + "/"),
            b"DELETE" if !has_condition => Change::V2Delete {
                key,
                is_recursive: options.is_recursive,
            },
            _ => Change::Nothing,
        }
    }
}

fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// The members at one index.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    pub(super) current: BTreeMap<u64, EtcdMember>,
    pub(super) removed: BTreeSet<u64>,
    /// The keys of the v2 API that can exist.
    pub(super) v2_keys: BTreeSet<String>,
}

/// A `.snap` file.
#[derive(Message)]
pub(super) struct SnapFile {
    #[prost(uint32, tag = "1")]
    pub(super) checksum: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) snapshot: Bytes,
}

#[derive(Message)]
pub(super) struct Snapshot {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) store: Bytes,
    #[prost(message, required, tag = "2")]
    pub(super) metadata: SnapshotMetadata,
}

#[derive(Message)]
pub(super) struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    pub(super) configuration: Configuration,
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
}

/// Raft's `ConfState`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Configuration {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub(super) learners: Vec<u64>,
}

#[derive(Deserialize)]
struct V2Store {
    #[serde(rename = "Root")]
    root: V2Node,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct V2Node {
    value: String,
    children: Option<BTreeMap<String, V2Node>>,
}

impl V2Node {
    fn child(&self, name: &str) -> Option<&V2Node> {
        self.children.as_ref()?.get(name)
    }

    /// Returns the keys at and below this node, which has the path `path`.
    fn keys(&self, path: &str) -> Vec<String> {
        match &self.children {
            Some(children) => children
                .iter()
                .flat_map(|(name, node)| node.keys(&format!("{path}/{name}")))
                .collect(),
            None => vec![path.to_owned()],
        }
    }

    fn children_at(&self, path: &[&str]) -> impl Iterator<Item = (&String, &V2Node)> {
        let node = path.iter().try_fold(self, |node, name| node.child(name));
        node.and_then(|node| node.children.as_ref()).into_iter().flatten()
    }
}

impl Members {
    pub(super) fn of_database(database: &Database) -> Result<Members, EtcdFileError> {
        let (mut members, invalid) = (Members::default(), || corrupt("the record of a member is invalid"));
        let id = |key: &[u8]| parse_id(&String::from_utf8_lossy(key)).ok_or_else(invalid);
        for_each(database, schema::MEMBERS, |key, value| {
            let fields: Fields = serde_json::from_slice(&value).map_err(|_| invalid())?;
            members.current.insert(id(&key)?, fields.into_member(id(&key)?));
            Ok(())
        })?;
        for_each(database, schema::REMOVED_MEMBERS, |key, _| {
            members.removed.insert(id(&key)?);
            Ok(())
        })?;
        Ok(members)
    }

    /// Reads the content of a `.snap` file. Returns `None` if it is invalid or has no v2 store.
    pub(super) fn of_snap_file(file: Bytes) -> Option<Members> {
        let SnapFile { checksum, snapshot } = SnapFile::decode(file).ok()?;
        (crc32c::crc32c(&snapshot) == checksum).then_some(())?;
        let Snapshot { store, metadata } = Snapshot::decode(snapshot).ok()?;
        let V2Store { root } = serde_json::from_slice(&store).ok()?;
        let member = |(id, node): (&String, &V2Node)| {
            let fields = |name| serde_json::from_str::<Fields>(&node.child(name)?.value).ok();
            let Fields { name, client_urls, .. } = fields("attributes").unwrap_or_default();
            let all = Fields {
                name,
                client_urls,
                ..fields("raftAttributes")?
            };
            parse_id(id).map(|id| (id, all.into_member(id)))
        };
        let removed = root.children_at(&["0", "removed_members"]).filter_map(|(id, _)| parse_id(id));
        let mut members = Members {
            current: root.children_at(&["0", "members"]).map(member).collect::<Option<_>>()?,
            removed: removed.collect(),
            v2_keys: root
                .children_at(&["1"])
                .flat_map(|(name, node)| node.keys(&format!("/{name}")))
                .collect(),
        };
        members.follow(&metadata.configuration);
        Some(members)
    }

    pub(super) fn configuration(&self) -> Configuration {
        let (learners, voters) = self.current.keys().partition(|id| self.current[*id].is_learner);
        Configuration { voters, learners }
    }

    /// Keeps only the members that Raft knows, with the roles that they have there.
    pub(super) fn follow(&mut self, Configuration { voters, learners }: &Configuration) {
        self.current.retain(|id, member| {
            member.is_learner = learners.contains(id);
            member.is_learner || voters.contains(id)
        });
    }

    /// Returns whether the list has the member, or had it.
    pub(super) fn knows(&self, id: u64) -> bool {
        self.current.contains_key(&id) || self.removed.contains(&id)
    }

    /// Applies a change, unless etcd rejects it.
    pub(super) fn apply(&mut self, change: &Change) {
        let has_url_of_another = |new: &EtcdMember| {
            let others = self.current.values().filter(|other| other.id != new.id);
            others.flat_map(|other| &other.peer_urls).any(|url| new.peer_urls.contains(url))
        };
        match change {
            Change::Add(new) | Change::Update(new) if has_url_of_another(new) => {}
            Change::Add(new) if !self.knows(new.id) => drop(self.current.insert(new.id, new.clone())),
            Change::Remove(id) => self.removed.extend(self.current.remove(id).map(|member| member.id)),
            Change::Promote(id) => self.edit(*id, |member| member.is_learner = false),
            Change::Update(new) => self.edit(new.id, |member| member.peer_urls.clone_from(&new.peer_urls)),
            Change::Publish(new) => self.edit(new.id, |member| {
                (member.name, member.client_urls) = (new.name.clone(), new.client_urls.clone());
            }),
            Change::V2Key(key) => drop(self.v2_keys.insert(key.clone())),
            Change::V2Delete { key, is_recursive } => {
                self.v2_keys.remove(key);
                if *is_recursive {
                    // `0` is the character after the slash.
                    let below = format!("{key}/")..format!("{key}0");
                    while let Some(key) = self.v2_keys.range(below.clone()).next().cloned() {
                        self.v2_keys.remove(&key);
                    }
                }
            }
            Change::Add(_) | Change::Nothing => {}
        }
    }

    fn edit(&mut self, id: u64, change: impl FnOnce(&mut EtcdMember)) {
        if let Some(member) = self.current.get_mut(&id) {
            change(member);
        }
    }
}
