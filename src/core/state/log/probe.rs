//! Finds rare commands in an entry before it is applied. The decoder skips all other commands without an allocation.

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};

use super::auth_command::AuthCommand;
use super::command::MemberUpdate;

/// A subset of the fields of `EntryPayload`.
#[derive(prost::Message)]
struct Probe {
    /// Protobuf merges the elements of a repeated field if the field is declared as a single message.
    #[prost(message, optional, tag = "5")]
    commands: Option<MergedCommands>,
}

#[derive(prost::Message)]
struct MergedCommands {
    #[prost(message, repeated, tag = "19")]
    members: Vec<MemberUpdate>,
    #[prost(message, repeated, tag = "21")]
    auth: Vec<AuthCommand>,
}

/// An entry that cannot be decoded has no commands. The state machine reports it.
fn commands(entry: &Entry) -> MergedCommands {
    let data = (entry.get_entry_type() == EntryType::EntryNormal).then_some(&entry.data[..]);
    data.and_then(|data| Probe::decode(data).ok()?.commands).unwrap_or_default()
}

/// Returns the authentication commands of an entry.
pub(crate) fn auth_commands(entry: &Entry) -> Vec<AuthCommand> {
    commands(entry).auth
}

/// Whether a command of the entry sets the peer URL of a member.
pub(crate) fn sets_peer_url(entry: &Entry) -> bool {
    commands(entry).members.iter().any(|update| update.peer_url.is_some())
}
