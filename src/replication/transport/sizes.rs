//! Sizes of Raft messages. They depend on no setting: a member that rejects an entry for its size can never receive a later entry.
//!
//! Before feature level 4, a member derived its limit from its own settings, and accepted only about 37 MiB in the worst case.

use raft::eraftpb::{Message, MessageType};

use crate::state::level;

/// Maximum body size. Covers the largest request of any configuration, and the largest message that an older release sends.
pub const MAX_BODY_BYTES: usize = 193 << 20;
/// Largest command that fits the limit of an older release with any configuration.
const PORTABLE_COMMAND_BYTES: usize = 36 << 20;
/// Room for the framing of a command in its entry.
const FRAMING_BYTES: usize = 1 << 10;
/// Size above which an append with several entries is split. raft-rs merges the appends of one round without any limit, and a
/// follower needs several times the size of a message to receive it.
const MAX_APPEND_BYTES: usize = 1 << 20;

/// Returns the feature level at which all members accept a command of this size.
pub fn level_for_command(bytes: usize) -> u32 {
    if bytes > PORTABLE_COMMAND_BYTES {
        level::LARGE_COMMANDS
    } else {
        level::FIRST
    }
}

/// Returns the feature level at which all members accept the commands that this message forwards.
pub fn level_for_forwarded(message: &Message) -> u32 {
    if message.get_msg_type() != MessageType::MsgPropose {
        return level::FIRST;
    }
    let largest = message.entries.iter().map(|entry| entry.data.len()).max().unwrap_or(0);
    level_for_command(largest.saturating_sub(FRAMING_BYTES))
}

/// Splits an oversized append into consecutive appends. Returns any other message unchanged.
pub(crate) fn split(mut message: Message) -> impl Iterator<Item = Message> {
    let mut rest: Vec<Message> = Vec::new();
    let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
    if bytes > MAX_APPEND_BYTES && message.get_msg_type() == MessageType::MsgAppend {
        let entries = message.take_entries();
        let (mut empty, mut bytes) = (message.clone(), 0);
        for entry in entries {
            if bytes > 0 && bytes + entry.data.len() > MAX_APPEND_BYTES {
                rest.push(empty.clone());
                bytes = 0;
            }
            bytes += entry.data.len();
            (empty.index, empty.log_term) = (entry.index, entry.term);
            rest.last_mut().unwrap_or(&mut message).entries.push(entry);
        }
    }
    std::iter::once(message).chain(rest)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;
    use crate::replication::transport::validate;

    fn message(kind: MessageType, mebibytes: &[usize]) -> Message {
        with_sizes(kind, mebibytes, 1 << 20)
    }

    fn with_sizes(kind: MessageType, sizes: &[usize], unit_bytes: usize) -> Message {
        let mut message = Message {
            from: 1,
            to: 2,
            term: 20,
            index: 7,
            log_term: 7,
            commit: 9,
            ..Message::default()
        };
        message.set_msg_type(kind);
        for (index, size) in (8..).zip(sizes) {
            let data = vec![0; size * unit_bytes].into();
            message.entries.push(Entry {
                index,
                term: index,
                data,
                ..Entry::default()
            });
        }
        message
    }

    #[test]
    fn large_append_is_split_into_valid_appends_with_the_same_entries() {
        let message = |kind, eighths: &[usize]| with_sizes(kind, eighths, MAX_APPEND_BYTES / 8);
        let whole = message(MessageType::MsgAppend, &[9, 0, 4, 4, 1, 20, 1]);
        let parts: Vec<Message> = split(whole.clone()).collect();
        let shape: Vec<_> = parts.iter().map(|part| (part.index, part.log_term, part.entries.len())).collect();
        assert_eq!(shape, [(7, 7, 1), (8, 8, 3), (11, 11, 1), (12, 12, 1), (13, 13, 1)]);
        assert!(parts.iter().all(|part| part.commit == 9 && validate::check(part, 1, 2).is_ok()));
        assert!(parts.iter().flat_map(|part| part.entries.iter()).eq(whole.entries.iter()));
        assert_eq!(split(message(MessageType::MsgAppend, &[4, 4])).count(), 1);
        assert_eq!(split(message(MessageType::MsgPropose, &[9, 9])).count(), 1);
    }

    #[test]
    fn only_a_forwarded_command_above_the_old_limit_needs_level_4() {
        assert_eq!(level_for_forwarded(&message(MessageType::MsgPropose, &[36])), level::FIRST);
        assert_eq!(level_for_forwarded(&message(MessageType::MsgPropose, &[37])), level::FOURTH);
        assert_eq!(level_for_forwarded(&message(MessageType::MsgAppend, &[37])), level::FIRST);
    }
}
