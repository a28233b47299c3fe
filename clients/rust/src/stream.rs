//! Streaming responses.

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use super::ClientError;
use super::error::Outcome;
use super::request::number;
use crate::text::root_cause;

/// A streaming response body.
#[derive(Debug)]
pub struct ByteStream {
    headers: HeaderMap,
    body: Incoming,
}

impl ByteStream {
    pub(super) fn new(response: http::Response<Incoming>) -> ByteStream {
        let (http::response::Parts { headers, .. }, body) = response.into_parts();
        ByteStream { headers, body }
    }

    /// Returns the revision of the response, if any.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        number(&self.headers, "metcd-revision")
    }

    /// Returns the exact length, if known.
    #[must_use]
    pub fn expected_bytes(&self) -> Option<u64> {
        number(&self.headers, header::CONTENT_LENGTH.as_str()).or_else(|| self.body.size_hint().exact())
    }

    /// Returns the server's estimate of the length, if any. The actual length can be larger or smaller.
    #[must_use]
    pub fn estimated_bytes(&self) -> Option<u64> {
        number(&self.headers, "metcd-snapshot-bytes-estimate")
    }

    /// Returns the next chunk, or `None` at the end of the body.
    ///
    /// # Errors
    /// Returns [`ClientError::Lost`] if the stream was aborted.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| ClientError::Lost {
                endpoint: "the server".to_owned(),
                cause: root_cause(&error),
                outcome: Outcome::NotApplied,
            })?;
            if let Ok(data) = frame.into_data()
                && !data.is_empty()
            {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

/// Splits a stream into lines.
#[derive(Debug)]
pub(super) struct Lines {
    stream: ByteStream,
    buffer: BytesMut,
    /// The buffer contains no newline before this offset.
    searched: usize,
}

impl Lines {
    pub(super) fn new(stream: ByteStream) -> Lines {
        Lines {
            stream,
            buffer: BytesMut::new(),
            searched: 0,
        }
    }

    pub(super) fn stream(&self) -> &ByteStream {
        &self.stream
    }

    /// Returns the number of received bytes that were not returned yet.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next line without its newline, or `None` at the end of the stream. Discards an incomplete last line. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let unsearched = self.buffer.get(self.searched..).unwrap_or_default();
            if let Some(at) = memchr::memchr(b'\n', unsearched) {
                let line = self.buffer.split_to(self.searched + at).freeze();
                self.buffer.advance(1);
                self.searched = 0;
                return Ok(Some(line));
            }
            self.searched = self.buffer.len();
            match self.stream.next().await? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }
}
