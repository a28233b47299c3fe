//! Failures of requests to a peer.

use std::error::Error as StdError;

use metcd_setup::tls::TrustError;
use reqwest::Url;

/// Failure to fetch a peer's member table.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    /// The URL is invalid.
    #[error("{0} is not a peer URL")]
    BadUrl(String),
    /// No valid response arrived in time.
    #[error("{0}")]
    Unreachable(String),
    /// A server responded, but the TLS handshake failed.
    #[error(transparent)]
    Untrusted(TrustError),
    /// A server responded without the TLS that this member requires.
    #[error("{}", super::http::Error::Plaintext)]
    Plaintext,
    /// The peer returned an error.
    #[error("{status} {code}: {detail}")]
    Refused {
        status: u16,
        /// Problem code, for example `cluster_mismatch`.
        code: String,
        /// Error message.
        detail: String,
    },
}

/// Appends `path` to a peer URL.
pub(super) fn url_of(base: &str, path: &str) -> Result<Url, FetchError> {
    Url::parse(&format!("{}/{path}", base.trim_end_matches('/'))).map_err(|_| FetchError::BadUrl(base.to_owned()))
}

/// Formats an error with its causes. The message of reqwest is only "error sending request".
pub(crate) fn with_sources(error: &dyn StdError) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        text.push_str(": ");
        text.push_str(&source.to_string());
        next = source.source();
    }
    text
}
