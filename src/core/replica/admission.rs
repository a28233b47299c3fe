//! Admission control for peers. The module is PURE, so the simulator uses the same rules. The transport has already checked the cluster ID
//! and the receiver.
//!
//! A peer is *known* (rule 27) if the local member table contains its ID and its incarnation, which identifies its data directory. With
//! only this rule, a member that was down while all its peers were replaced would permanently reject their appends and vote requests (rule
//! 28). Raft accepts these messages from any server of the cluster, regardless of the receiver's configuration (thesis §4.1), so it is
//! enough to establish that the peer is a member. The receiver fetches the member table from the peer's advertised URL (an *introduction*)
//! and admits the peer if that table is a successor of the local table:
//!
//! - It has the same cluster ID and a higher applied index.
//! - It contains the peer and this member, each with the matching incarnation or with none. Only a leader can commit an incarnation, so
//!   an election must not need it. The first contact binds such a peer, as it does for the local table.
//! - It lists each locally known member as present or removed, and each locally removed member as removed.
//!
//! A member that has a leader requests no introductions. It learns of new members from the log and rejects unknown peers. An introduction
//! is kept in memory until the local state reaches its index.
//!
//! A removed member is rejected, and stops permanently when it receives `member_removed`. That code must not be sent while the member's
//! vote can be needed, which only the leader can determine (`consensus::leaving`). Followers respond with `member_leaving`, which has no
//! effect on the sender, and fetch the list of departed members from the leader.
//!
//! *Limitation*: these checks exclude members of other clusters, removed members, and wrong addresses or disks. An attacker can forge an
//! address, an ID and a table. Only peer TLS prevents that.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::consensus::View;
use crate::state::StateReader;
use crate::state::command::MemberRecord;
use crate::state::reader::Admission;

/// Error code that makes a removed member shut down.
pub const MEMBER_REMOVED: &str = "member_removed";
/// Error code for a sender whose ID is registered with another data directory.
pub const REINCARNATED: &str = "member_reincarnated";
/// Error code for a sender that the receiver does not know, or not yet.
pub const UNKNOWN: &str = "unknown_member";
/// Error code for a sender with another URL than that of `member add`. Unlike [`UNKNOWN`], it needs an operator and causes a warning.
pub const PEER_URL_MISMATCH: &str = "peer_url_mismatch";
/// Error code for a removed sender whose vote can still be needed.
pub const LEAVING: &str = "member_leaving";

/// Identity of the sender, from the request headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SenderIdentity<'a> {
    pub cluster_id: u64,
    /// Member ID of the sender, or 0 if it has none yet.
    pub member: u64,
    /// Identifies the sender's data directory.
    pub incarnation: u64,
    /// The sender's advertised peer URL. It is unverified.
    pub peer_url: Option<&'a str>,
}

/// A destination for peer messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: u64,
    /// Peer URL, for example `http://127.0.0.1:3380`.
    pub url: String,
    /// Latest known boot ID of the peer, or 0.
    pub boot: u64,
}

/// Rejection of a sender. The response has status `412` and contains the code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRejection {
    /// `cluster_mismatch`, `wrong_receiver`, `unknown_member`, `member_removed`, `member_leaving`, `member_reincarnated`,
    /// `member_outdated`, `peer_url_mismatch` or `certificate_mismatch`.
    pub code: &'static str,
    /// Human-readable message.
    pub detail: String,
}

/// Response of `GET /raft/members`: a member's view of its cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberTable {
    /// Cluster ID in hexadecimal.
    pub cluster_id: String,
    /// Applied index at which the table was read.
    #[serde(default)]
    pub applied_index: u64,
    pub members: Vec<MemberRecord>,
    /// IDs of removed members.
    #[serde(default)]
    pub removed: Vec<u64>,
    /// Removed members that are confirmed to be no longer needed.
    #[serde(default)]
    pub departed: Vec<u64>,
    /// The responding member is about to stop.
    #[serde(default)]
    pub stopping: bool,
}

impl MemberTable {
    /// Whether the member can have this data directory. Incarnation 0 is an initial or manually added member that is not bound yet.
    fn accepts(&self, id: u64, incarnation: u64) -> bool {
        self.incarnation_of(id)
            .is_some_and(|recorded| recorded == 0 || recorded == incarnation)
    }

    fn incarnation_of(&self, id: u64) -> Option<u64> {
        self.members.iter().find(|member| member.id == id).map(|member| member.incarnation)
    }
}

/// Result of checking the member table of an unknown peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Introduction {
    /// The members in the table are now admitted.
    Accepted,
    /// The table is newer than the local state and lists this member as departed.
    Removed,
    /// The table is rejected for the given reason.
    Refused(&'static str),
}

/// Admission state of this member.
#[derive(Debug)]
pub struct Admissions {
    id: u64,
    cluster_id: u64,
    incarnation: u64,
    /// First incarnation seen for each member whose record has none yet.
    first_contact: BTreeMap<u64, u64>,
    /// Newest accepted table, kept until the local state reaches its index.
    introduced: Option<MemberTable>,
    /// Members at the last call of `peers`, including leaving members.
    seen: BTreeMap<u64, MemberRecord>,
    /// Removed members that the leader confirmed are no longer needed. A confirmation is permanent.
    departed: BTreeSet<u64>,
    /// A removed sender was rejected without such a confirmation.
    wants_departed: bool,
}

impl Admissions {
    /// Creates the admission state of member `id`.
    pub fn new(id: u64, cluster_id: u64, incarnation: u64) -> Admissions {
        Admissions {
            id,
            cluster_id,
            incarnation,
            first_contact: BTreeMap::new(),
            introduced: None,
            seen: BTreeMap::new(),
            departed: BTreeSet::new(),
            wants_departed: false,
        }
    }

    /// Returns the local member table. `view` is called after the state is read, because an older view could lack a leaving member.
    pub fn table(&self, reader: &StateReader, view: impl FnOnce() -> View, stopping: bool) -> MemberTable {
        // Read the index first, so that the members are at least as new.
        let applied_index = reader.applied_index();
        let (members, removed) = (reader.members(), reader.removed());
        let view = view();
        MemberTable {
            cluster_id: format!("{:016x}", reader.cluster_id()),
            applied_index,
            members,
            departed: removed.iter().copied().filter(|&id| self.has_departed(id, &view)).collect(),
            removed,
            stopping,
        }
    }

    fn has_departed(&self, id: u64, view: &View) -> bool {
        self.departed.contains(&id) || (view.knows_the_departed && !view.leaving.contains(&id))
    }

    /// Whether to fetch the leader's member table. Clears the request.
    pub fn take_wish_for_departed(&mut self) -> bool {
        std::mem::take(&mut self.wants_departed)
    }

    /// Records the departed members from the leader's table.
    pub fn learn_departed(&mut self, table: &MemberTable) {
        if u64::from_str_radix(&table.cluster_id, 16) == Ok(self.cluster_id) {
            self.departed.extend(&table.departed);
        }
    }

    /// Checks whether the sender is admitted. `view` is called after the state is read, because an older view could lack a leaving member.
    pub fn admit(&mut self, reader: &StateReader, sender: &SenderIdentity<'_>, view: impl FnOnce() -> View) -> Result<(), PeerRejection> {
        let member = sender.member;
        match reader.admission(member) {
            // Until its first snapshot provides the member table, a joining member admits any sender with its cluster ID.
            Admission::Uninitialized => Ok(()),
            Admission::Removed => self.admit_removed(sender, &view()),
            Admission::Unknown => match self.introduced(reader).and_then(|table| table.incarnation_of(member)) {
                Some(0) => {
                    let members = self.newest_members(reader);
                    self.admit_unbound(members, sender)
                }
                Some(incarnation) if incarnation == sender.incarnation => Ok(()),
                Some(_) => refuse(REINCARNATED, reincarnated(member)),
                None => refuse(UNKNOWN, format!("member {member} is not in the member list of member {}", self.id)),
            },
            Admission::Member { incarnation: 0 } => self.admit_unbound(reader.members(), sender),
            Admission::Member { incarnation } if incarnation == sender.incarnation => Ok(()),
            Admission::Member { .. } => refuse(REINCARNATED, reincarnated(member)),
        }
    }

    fn admit_removed(&mut self, sender: &SenderIdentity<'_>, view: &View) -> Result<(), PeerRejection> {
        let member = sender.member;
        if view.leaving.contains(&member) && self.is_seen(sender) {
            return Ok(());
        }
        if self.has_departed(member, view) || mutant!(TellEarly) {
            return refuse(MEMBER_REMOVED, format!("member {member} was removed from the cluster"));
        }
        self.wants_departed = true;
        refuse(
            LEAVING,
            format!(
                "member {member} was removed from the cluster and must keep running until the leader confirms that its vote is no \
             longer needed"
            ),
        )
    }

    /// Binds a member without a recorded incarnation to the first sender that uses its ID. A manually added member must also advertise the
    /// peer URL that it was added with.
    fn admit_unbound(&mut self, members: Vec<MemberRecord>, sender: &SenderIdentity<'_>) -> Result<(), PeerRejection> {
        let member = sender.member;
        if let Some(record) = members.into_iter().find(|record| record.id == member)
            && record.bound_by_url
            && sender.peer_url != Some(&record.peer_url)
        {
            let named = sender.peer_url.unwrap_or("none");
            return refuse(
                PEER_URL_MISMATCH,
                format!(
                    "member {member} was added with the peer URL {}, but the sender advertises {named}",
                    record.peer_url
                ),
            );
        }
        let bound = *self.first_contact.entry(member).or_insert(sender.incarnation);
        if bound == sender.incarnation {
            Ok(())
        } else {
            refuse(REINCARNATED, reincarnated(member))
        }
    }

    /// Whether to fetch the sender's member table, because the sender or its URL is unknown. `is_led` is true if this member has a leader.
    pub fn wants_introduction(&mut self, reader: &StateReader, sender: &SenderIdentity<'_>, is_led: bool) -> bool {
        let Some(url) = sender.peer_url else { return false };
        if is_led && reader.applied_index() > 0 {
            return false;
        }
        let address = match self.introduced(reader) {
            Some(table) => address_in(&table.members, sender.member),
            None => address_in(&reader.members(), sender.member),
        };
        address.as_deref() != Some(url) && !reader.is_removed(sender.member)
    }

    /// Validates the member table fetched from an unknown peer's advertised URL.
    pub fn introduce(&mut self, reader: &StateReader, unknown: (u64, u64), table: MemberTable) -> Introduction {
        match self.validate_table(reader, unknown, &table) {
            Err(why) => Introduction::Refused(why),
            Ok(()) if table.departed.contains(&self.id) => Introduction::Removed,
            Ok(()) => {
                let is_newest = self
                    .introduced(reader)
                    .is_none_or(|known| known.applied_index < table.applied_index);
                if is_newest {
                    self.introduced = Some(table);
                }
                Introduction::Accepted
            }
        }
    }

    fn validate_table(&self, reader: &StateReader, (member, incarnation): (u64, u64), table: &MemberTable) -> Result<(), &'static str> {
        let holds = |holds: bool, otherwise: &'static str| if holds { Ok(()) } else { Err(otherwise) };
        holds(
            u64::from_str_radix(&table.cluster_id, 16) == Ok(self.cluster_id),
            "the member list belongs to another cluster",
        )?;
        holds(
            table.applied_index > reader.applied_index(),
            "the member list is not newer than the local state",
        )?;
        if mutant!(RejectUnboundVoter) && table.incarnation_of(member) == Some(0) {
            return Err("injected bug");
        }
        holds(
            incarnation != 0 && table.accepts(member, incarnation),
            "the member list does not contain the sender with its data directory",
        )?;
        holds(
            table.accepts(self.id, self.incarnation) || table.removed.contains(&self.id),
            "the member list does not contain this member with its data directory",
        )?;
        let present: BTreeSet<u64> = table.members.iter().map(|member| member.id).collect();
        let removed: BTreeSet<u64> = table.removed.iter().copied().collect();
        holds(
            present.is_disjoint(&removed),
            "the member list contains a member that it also lists as removed",
        )?;
        holds(
            reader.removed().iter().all(|id| removed.contains(id)),
            "the member list lacks IDs of removed members",
        )?;
        holds(
            reader
                .members()
                .iter()
                .all(|member| present.contains(&member.id) || removed.contains(&member.id)),
            "the member list lacks locally known members",
        )
    }

    /// Returns the peer addresses from the state or a newer introduction, plus the last known addresses of leaving members.
    pub fn peers(&mut self, reader: &StateReader, leaving: &[u64]) -> Vec<Peer> {
        let members = self.newest_members(reader);
        self.seen.retain(|id, _| leaving.contains(id));
        self.seen.extend(members.into_iter().map(|member| (member.id, member)));
        let others = self.seen.values().filter(|member| member.id != self.id);
        let boots = reader.boots();
        let peer = |member: &MemberRecord| Peer {
            id: member.id,
            url: member.peer_url.clone(),
            boot: boots.get(&member.id).copied().unwrap_or(0),
        };
        others.map(peer).collect()
    }

    fn newest_members(&mut self, reader: &StateReader) -> Vec<MemberRecord> {
        match self.introduced(reader) {
            Some(table) => table.members.clone(),
            None => reader.members(),
        }
    }

    fn is_seen(&self, sender: &SenderIdentity<'_>) -> bool {
        let record = self.seen.get(&sender.member);
        record.is_some_and(|record| record.incarnation == 0 || record.incarnation == sender.incarnation)
    }

    /// Returns the introduced table if it is newer than the local state.
    fn introduced(&mut self, reader: &StateReader) -> Option<&MemberTable> {
        let applied_index = reader.applied_index();
        self.introduced.take_if(|table| table.applied_index <= applied_index);
        self.introduced.as_ref()
    }
}

fn address_in(members: &[MemberRecord], id: u64) -> Option<String> {
    members.iter().find(|member| member.id == id).map(|member| member.peer_url.clone())
}

fn refuse(code: &'static str, detail: String) -> Result<(), PeerRejection> {
    Err(PeerRejection { code, detail })
}

fn reincarnated(member: u64) -> String {
    format!(
        "member {member} is registered with another data directory. A wiped or copied directory can lack earlier votes and \
         acknowledged entries"
    )
}

#[cfg(test)]
mod tests;
