//! Page tokens and links. A token contains the revision of the first page, so that all pages are consistent.

use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderValue, header};

use super::error::ApiError;
use super::json::invalid;
use super::respond;
use crate::api::{KeySpan, RangeQuery, check_key};

/// Format version, in the first byte.
const LAYOUT: u8 = 1;
/// Layout, revision, count.
const HEAD_BYTES: usize = 1 + 8 + 8;
const DIGEST_BYTES: usize = 8;

/// The position at which a list continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PageToken {
    /// The revision of all pages.
    pub(super) revision: u64,
    /// The number of keys in the range, or 0 if they were not counted.
    pub(super) count: u64,
    /// The last key of the previous page.
    pub(super) last_key: Vec<u8>,
}

impl PageToken {
    /// Encodes the token. A digest binds it to the range and the order.
    pub(super) fn encode(&self, span: &KeySpan, descending: bool) -> String {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.last_key.len() + DIGEST_BYTES);
        bytes.push(LAYOUT);
        bytes.extend_from_slice(&self.revision.to_be_bytes());
        bytes.extend_from_slice(&self.count.to_be_bytes());
        bytes.extend_from_slice(&self.last_key);
        let digest = digest(&bytes, span, descending);
        bytes.extend_from_slice(&digest);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a token. Fails if it is corrupted or belongs to another range or order.
    pub(super) fn decode(text: &[u8], span: &KeySpan, descending: bool) -> Result<PageToken, ApiError> {
        Self::try_decode(text, span, descending)
            .ok_or_else(|| invalid("`after` must be the `next` token of the previous page, with the same range and order"))
    }

    fn try_decode(text: &[u8], span: &KeySpan, descending: bool) -> Option<PageToken> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (body, found) = bytes.split_at_checked(bytes.len().checked_sub(DIGEST_BYTES)?)?;
        if found != digest(body, span, descending) {
            return None;
        }
        let (layout, rest) = body.split_first()?;
        let (revision, rest) = rest.split_first_chunk::<8>()?;
        let (count, last_key) = rest.split_first_chunk::<8>()?;
        (*layout == LAYOUT).then(|| PageToken {
            revision: u64::from_be_bytes(*revision),
            count: u64::from_be_bytes(*count),
            last_key: last_key.to_vec(),
        })
    }
}

/// Builds the `Link` to the next page. The link contains the path, so that scripts can append it to `http://host:port`. If a proxy adds a
/// path prefix, the link contains only the query.
pub(super) struct Links {
    pub(super) path: &'static str,
    pub(super) query: String,
}

impl Links {
    /// Adds the headers of a page. `next` is the token of the next page.
    pub(super) fn respond(&self, page: impl IntoResponse, revision: u64, next: Option<&str>) -> Response {
        let mut response = respond::at_revision(page, revision);
        response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
        if let Some(link) = next.and_then(|token| self.next(token)) {
            response.headers_mut().insert(header::LINK, link);
        }
        response
    }

    fn next(&self, token: &str) -> Option<HeaderValue> {
        let separator = if self.query.is_empty() { "" } else { "&" };
        HeaderValue::try_from(format!("<{}?{}{separator}after={token}>; rel=\"next\"", self.path, self.query)).ok()
    }
}

/// Returns the token of the page that starts after `last_key`.
pub(super) fn token_after(query: &RangeQuery, last_key: &[u8], revision: u64, count: u64) -> String {
    let last_key = last_key.to_vec();
    PageToken { revision, count, last_key }.encode(&query.span, query.descending)
}

/// Returns the prefix of the list that a token continues, if its range is a prefix.
pub fn listed_prefix(token: &str) -> Option<Vec<u8>> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let last_key = bytes.get(HEAD_BYTES..bytes.len().checked_sub(DIGEST_BYTES)?)?;
    let continues = |prefix: &&[u8]| {
        let decode = |descending| PageToken::try_decode(token.as_bytes(), &KeySpan::prefix(prefix), descending);
        decode(false).or_else(|| decode(true)).is_some()
    };
    check_key(last_key).ok()?;
    (0..=last_key.len()).map(|end| &last_key[..end]).find(continues).map(<[u8]>::to_vec)
}

fn digest(body: &[u8], span: &KeySpan, descending: bool) -> [u8; DIGEST_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[u8::from(descending), u8::from(span.end.is_some())]);
    for chunk in [&span.start[..], span.end.as_deref().unwrap_or_default(), body] {
        hasher.update(&(chunk.len() as u64).to_le_bytes());
        hasher.update(chunk);
    }
    let mut digest = [0; DIGEST_BYTES];
    hasher.finalize_xof().fill(&mut digest);
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_continues_its_own_query_and_no_other() {
        let token = PageToken {
            revision: 7,
            count: 3,
            last_key: b"a/\xff".to_vec(),
        };
        let span = KeySpan::prefix(b"a/");
        let text = token.encode(&span, false);
        assert!(
            text.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_'),
            "{text}"
        );
        assert_eq!(PageToken::decode(text.as_bytes(), &span, false).unwrap(), token);
        assert!(PageToken::decode(text.as_bytes(), &span, true).is_err());
        assert!(PageToken::decode(text.as_bytes(), &KeySpan::prefix(b"b/"), false).is_err());
        assert!(
            PageToken::decode(
                text.as_bytes(),
                &KeySpan {
                    start: "a/".into(),
                    end: None
                },
                false
            )
            .is_err()
        );
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let span = KeySpan::prefix(b"");
        let text = PageToken {
            revision: 7,
            count: 3,
            last_key: b"k".to_vec(),
        }
        .encode(&span, false);
        for cut in 0..text.len() {
            assert!(PageToken::decode(&text.as_bytes()[..cut], &span, false).is_err(), "{cut}");
        }
        assert!(PageToken::decode(b"!!", &span, false).is_err());
    }
}
