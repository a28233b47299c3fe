//! Removes secrets from logged request targets. No URL authenticates, but clients try it, especially with a browser's `EventSource`.

use std::fmt;

use http::Uri;

use crate::api::http::advice::SECRET_PARAMETERS;

const MASK: &str = "REDACTED";
const TOKEN_PREFIX: &str = "mct_";
/// Shorter words with the prefix of a token are keys.
const MIN_TOKEN_BYTES: usize = 32;

/// Displays a request target without tokens, and without the values of parameters such as `password`.
pub(super) struct Masked<'a>(pub(super) &'a Uri);

impl fmt::Display for Masked<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = self.0.to_string();
        let (path, query) = target.split_once('?').map_or((&*target, None), |(path, query)| (path, Some(query)));
        without_tokens(f, path)?;
        for (at, pair) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
            f.write_str(if at == 0 { "?" } else { "&" })?;
            match pair.split_once('=') {
                Some((name, _)) if SECRET_PARAMETERS.iter().any(|secret| name.eq_ignore_ascii_case(secret)) => write!(f, "{name}={MASK}")?,
                _ => without_tokens(f, pair)?,
            }
        }
        Ok(())
    }
}

fn without_tokens(f: &mut fmt::Formatter<'_>, mut text: &str) -> fmt::Result {
    while let Some(start) = text.find(TOKEN_PREFIX) {
        let (before, rest) = text.split_at(start);
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (word, after) = rest.split_at(end);
        write!(f, "{before}{}", if word.len() < MIN_TOKEN_BYTES { word } else { MASK })?;
        text = after;
    }
    f.write_str(text)
}
