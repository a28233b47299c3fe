//! Sizes of Raft messages. They depend on no setting: a member that rejects an entry for its size can never receive a later entry.

use raft::eraftpb::{Message, MessageType};

/// Maximum body size. Covers the largest request of any configuration, and the largest message that an older release sends.
pub(crate) const MAX_BODY_BYTES: usize = 193 << 20;
/// Size above which an append with several entries is split. raft-rs merges the appends of one round without any limit, and a
/// follower needs several times the size of a message to receive it.
pub const MAX_APPEND_BYTES: usize = 1 << 20;

/// Splits an oversized append into consecutive appends. Returns any other message unchanged.
pub fn split(mut message: Message) -> impl Iterator<Item = Message> {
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
