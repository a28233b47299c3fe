//! Bounds the input that an error quotes.

/// The most characters from each end of a message.
const QUOTED_CHARS: usize = 300;

/// Omits the middle of a parser's message, which can contain any part of the body.
pub(crate) fn shortened(message: String) -> String {
    let mut offsets = message.char_indices().map(|(offset, _)| offset);
    match (offsets.nth(QUOTED_CHARS), offsets.nth_back(QUOTED_CHARS)) {
        (Some(head), Some(tail)) => format!("{}…{}", &message[..head], &message[tail..]),
        _ => message,
    }
}
