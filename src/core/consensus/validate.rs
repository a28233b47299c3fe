//! Rejects messages that a healthy peer never sends and that raft-rs would accept or panic on (rules 20 and 27).

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{RawNode, StateRole};

use super::log::LogCache;
use super::message_fields::WITNESS_MARK;
use super::units::{LogIndex, Term};

/// The reason for rejecting a message, for logging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{0}")]
pub struct Implausible(&'static str);

/// Evidence of data loss: the commit index in a heartbeat never exceeds the index that the receiver synced and acknowledged.
pub(crate) const LOST_LOG: Implausible = Implausible("a heartbeat commits entries that this member acknowledged and does not have");

/// Validates a message against the local Raft state. Identity, cluster and membership were checked on receipt.
pub(crate) fn check(node: &RawNode<LogCache>, message: &Message) -> Result<(), Implausible> {
    check_term(message)?;
    let last_index = node.raft.raft_log.last_index();
    // A leader sends entries before its own sync, so their acknowledgement can arrive after a crash has removed them from its log.
    let leads_term = node.raft.state == StateRole::Leader && message.term == node.raft.term;
    match message.get_msg_type() {
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => Err(Implausible("a local message came from a peer")),
        MessageType::MsgPropose => check_propose(message),
        MessageType::MsgAppend => check_append(node, message),
        MessageType::MsgHeartbeat if message.commit > last_index && message.term >= node.raft.term => Err(LOST_LOG),
        MessageType::MsgAppendResponse if !message.reject && message.index > last_index && leads_term => {
            Err(Implausible("an acknowledgement of entries that were never sent"))
        }
        MessageType::MsgSnapshot => check_snapshot(message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if message.entries.len() != 1 => {
            Err(Implausible("a read index message without its context"))
        }
        MessageType::MsgHeartbeat
        | MessageType::MsgAppendResponse
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp
        | MessageType::MsgTimeoutNow
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgHeartbeatResponse => Ok(()),
    }
}

/// Rejects a snapshot without keys unless this member is a witness.
pub(crate) fn check_role(message: &Message, is_witness: bool) -> Result<(), Implausible> {
    if message.get_msg_type() == MessageType::MsgSnapshot && message.priority == WITNESS_MARK && !is_witness {
        return Err(Implausible("a snapshot for a witness"));
    }
    Ok(())
}

fn check_term(message: &Message) -> Result<(), Implausible> {
    let forwarded = matches!(message.get_msg_type(), MessageType::MsgPropose | MessageType::MsgReadIndex);
    match (message.term, forwarded) {
        (0, true) => Ok(()),
        (0, false) => Err(Implausible("a message without a term")),
        (_, true) => Err(Implausible("a forwarded request with a term")),
        (_, false) => Ok(()),
    }
}

/// Only commands are forwarded; configuration changes are proposed by the leader itself.
fn check_propose(message: &Message) -> Result<(), Implausible> {
    if message.entries.is_empty() {
        return Err(Implausible("a proposal without entries"));
    }
    if message
        .entries
        .iter()
        .any(|entry| entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty())
    {
        return Err(Implausible("a forwarded proposal that is not a command"));
    }
    Ok(())
}

fn check_append(node: &RawNode<LogCache>, message: &Message) -> Result<(), Implausible> {
    if message.index == 0 {
        // All initial members start from the same bootstrap snapshot at index 1, so no log contains an entry 1.
        return Err(Implausible("an append from before the first snapshot"));
    }
    if message.log_term == 0 {
        // Every index from 1 has a nonzero term. raft-rs returns term 0 for an index past its log and would treat that as a match.
        return Err(Implausible("an append after an entry without a term"));
    }
    check_entries(message.index, message.log_term, message.term, &message.entries)?;
    if message.term < node.raft.term {
        return Ok(());
    }
    // The store lacks the appends since the last Ready, which the commit index already includes.
    let log = &node.raft.raft_log;
    // The term of a compacted entry is 0.
    let contradicts = |entry: &Entry| log.term(entry.index).is_ok_and(|term| term != 0 && term != entry.term);
    if message
        .entries
        .iter()
        .take_while(|entry| entry.index <= log.committed)
        .any(contradicts)
    {
        return Err(Implausible("an append that contradicts committed entries"));
    }
    Ok(())
}

fn check_entries(index: LogIndex, log_term: Term, term: Term, entries: &[Entry]) -> Result<(), Implausible> {
    let mut previous = (index, log_term);
    for entry in entries {
        if Some(entry.index) != previous.0.checked_add(1) {
            return Err(Implausible("entries that are not consecutive"));
        }
        if entry.term < previous.1 || entry.term > term {
            return Err(Implausible("entry terms that decrease or exceed the sender's term"));
        }
        previous = (entry.index, entry.term);
    }
    Ok(())
}

fn check_snapshot(message: &Message) -> Result<(), Implausible> {
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0 || metadata.term == 0 || metadata.term > message.term {
        return Err(Implausible("a snapshot with an invalid index or term"));
    }
    if metadata.get_conf_state().voters.is_empty() {
        return Err(Implausible("a snapshot without voters"));
    }
    Ok(())
}
