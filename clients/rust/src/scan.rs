//! Streaming read of a key range at one revision.

use serde::Deserialize;

use super::stream::{ByteStream, Lines};
use super::{Client, ClientError, KeyValue, ListOptions, Range, json};

/// A stream of the keys in a range, all read at one revision.
#[derive(Debug)]
pub struct Scan {
    lines: Lines,
    count: u64,
    ended: bool,
}

#[derive(Deserialize)]
struct End {
    end: bool,
    count: u64,
}

impl Client {
    /// Streams a key range. `options.after` is not used.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn scan(&self, range: &Range, options: &ListOptions) -> Result<Scan, ClientError> {
        let call = self.list_call(range, options).accept("application/x-ndjson");
        let lines = Lines::new(ByteStream::new(self.stream(&call).await?.response));
        Ok(Scan {
            lines,
            count: 0,
            ended: false,
        })
    }
}

impl Scan {
    /// Returns the revision of the scan.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        self.lines.stream().revision()
    }

    /// Returns the next key, or `None` after the server has confirmed that the list is complete.
    ///
    /// # Errors
    /// Returns [`ClientError::Protocol`] if the stream is truncated.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, ClientError> {
        if self.ended {
            return Ok(None);
        }
        let cut = || ClientError::Protocol("the list is incomplete because the stream closed early".to_owned());
        let line = self.lines.next().await?.ok_or_else(cut)?;
        if line.starts_with(b"{\"end\"") {
            let End { end, count } = json::parse(&line)?;
            if !end || count != self.count {
                return Err(cut());
            }
            self.ended = true;
            return Ok(None);
        }
        self.count += 1;
        json::parse(&line).map(Some)
    }
}
