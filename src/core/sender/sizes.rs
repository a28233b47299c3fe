//! Sizes of Raft messages. They depend on no setting: a member that rejects an entry for its size can never receive a later entry.

use raft::eraftpb::{Message, MessageType};

/// Maximum body size. Covers the largest request of any configuration, and the largest message that an older release sends.
pub const MAX_BODY_BYTES: usize = 193 << 20;
/// Size above which an append with several entries is split. raft-rs merges the appends of one round without any limit, and a
/// follower needs several times the size of a message to receive it.
const MAX_APPEND_BYTES: usize = 1 << 20;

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

    fn message(kind: MessageType, eighths: &[usize]) -> Message {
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
        for (index, size) in (8..).zip(eighths) {
            let data = vec![0; size * MAX_APPEND_BYTES / 8].into();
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
        let whole = message(MessageType::MsgAppend, &[9, 0, 4, 4, 1, 20, 1]);
        let parts: Vec<Message> = split(whole.clone()).collect();
        let shape: Vec<_> = parts.iter().map(|part| (part.index, part.log_term, part.entries.len())).collect();
        assert_eq!(shape, [(7, 7, 1), (8, 8, 3), (11, 11, 1), (12, 12, 1), (13, 13, 1)]);
        assert!(parts.iter().all(|part| part.commit == 9 && validate::check(part, 1, 2).is_ok()));
        assert!(parts.iter().flat_map(|part| part.entries.iter()).eq(whole.entries.iter()));
        assert_eq!(split(message(MessageType::MsgAppend, &[4, 4])).count(), 1);
        assert_eq!(split(message(MessageType::MsgPropose, &[9, 9])).count(), 1);
    }
}
