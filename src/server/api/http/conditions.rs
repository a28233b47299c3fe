//! Parses `If-Match` and `If-None-Match`. A list of entity tags can span several header lines.

use std::fmt;

use http::header::{HeaderMap, HeaderName, IF_MATCH, IF_NONE_MATCH};

use super::error::{ApiError, Problem};
use super::params::decimal;
use crate::api::{CommandError, Conditions, KeyValue, RequestError};

/// The tags of one condition header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tags {
    /// `*`
    Any,
    /// Tags that this server never generates are omitted, because they cannot match.
    List(Vec<Tag>),
}

/// The entity tag of a revision: `"7"` or `"7-json"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tag {
    /// The mod_revision.
    pub(super) revision: u64,
    /// The tag belongs to the JSON representation.
    pub(super) json: bool,
    /// `W/"7"`: never matches `If-Match`.
    pub(super) weak: bool,
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (weak, form) = (if self.weak { "W/" } else { "" }, if self.json { "-json" } else { "" });
        write!(f, "{weak}\"{}{form}\"", self.revision)
    }
}

impl Tags {
    /// Evaluates `If-Match` for an existing key.
    pub(super) fn matches_strongly(&self, mod_revision: u64) -> bool {
        self.any(|tag| tag.revision == mod_revision && !tag.weak)
    }

    /// Evaluates `If-None-Match` for a read. Returns whether the client has this representation.
    pub(super) fn matches_form(&self, mod_revision: u64, json: bool) -> bool {
        self.any(|tag| tag.revision == mod_revision && tag.json == json)
    }

    /// Returns whether a tag of either representation matches the revision. Used by long polls.
    pub(super) fn names(&self, mod_revision: u64) -> bool {
        self.any(|tag| tag.revision == mod_revision)
    }

    fn any(&self, is_match: impl Fn(&Tag) -> bool) -> bool {
        match self {
            Tags::Any => true,
            Tags::List(tags) => tags.iter().any(is_match),
        }
    }
}

/// The condition headers of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ConditionHeaders {
    /// `If-Match`
    pub(super) if_match: Option<Tags>,
    /// `If-None-Match`
    pub(super) if_none_match: Option<Tags>,
}

impl ConditionHeaders {
    /// Parses both headers. Each must be `*` or a list of quoted tags.
    pub(super) fn parse(headers: &HeaderMap) -> Result<ConditionHeaders, ApiError> {
        Ok(ConditionHeaders {
            if_match: parse_header(headers, &IF_MATCH)?,
            if_none_match: parse_header(headers, &IF_NONE_MATCH)?,
        })
    }

    /// Evaluates `If-Match` for a GET. A missing key gives 404 regardless of the condition (RFC 9110, section 13.2.1).
    pub(super) fn if_match_holds(&self, kv: Option<&KeyValue>) -> bool {
        match (&self.if_match, kv) {
            (Some(tags), Some(kv)) => tags.matches_strongly(kv.mod_revision),
            (Some(_), None) | (None, _) => true,
        }
    }

    /// Adds the weak tag to an error that it caused.
    pub(super) fn explain(&self, mut error: ApiError) -> ApiError {
        if let Problem::Refused(RequestError::State(CommandError::PreconditionFailed { current: Some(current) })) = error.problem
            && let Some(tags @ Tags::List(list)) = &self.if_match
            && !tags.matches_strongly(current)
            && let Some(&tag) = list.iter().find(|tag| tag.weak)
        {
            error.problem = Problem::WeakTag { current, tag };
        }
        error
    }

    /// Converts the headers to the sorted conditions of a command. Returns `None` if there are no conditions.
    pub(super) fn to_command(&self) -> Option<Conditions> {
        let mut conditions = Conditions::default();
        match &self.if_match {
            None => {}
            Some(Tags::Any) => conditions.if_match_any = true,
            Some(Tags::List(tags)) => {
                conditions.if_match = sorted(tags.iter().filter(|tag| !tag.weak));
                conditions.if_match_never = conditions.if_match.is_empty();
            }
        }
        match &self.if_none_match {
            None => {}
            Some(Tags::Any) => conditions.if_none_match_any = true,
            Some(Tags::List(tags)) => conditions.if_none_match = sorted(tags.iter()),
        }
        (conditions != Conditions::default()).then_some(conditions)
    }
}

fn sorted<'a>(tags: impl Iterator<Item = &'a Tag>) -> Vec<u64> {
    let mut revisions: Vec<u64> = tags.map(|tag| tag.revision).collect();
    revisions.sort_unstable();
    revisions.dedup();
    revisions
}

fn parse_header(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, ApiError> {
    let mut lines = headers.get_all(name).iter().peekable();
    if lines.peek().is_none() {
        return Ok(None);
    }
    let mut any = false;
    let mut members = 0;
    let mut tags = Vec::new();
    for line in lines {
        let mut rest = line.as_bytes().trim_ascii();
        while !rest.is_empty() {
            if let Some(after) = rest.strip_prefix(b",") {
                rest = after.trim_ascii_start();
                continue;
            }
            members += 1;
            let after;
            if let Some(tail) = rest.strip_prefix(b"*") {
                any = true;
                after = tail;
            } else {
                let (tag, tail) = parse_tag(rest).ok_or_else(|| malformed(name))?;
                tags.extend(tag);
                after = tail;
            }
            rest = after.trim_ascii_start();
            if !rest.is_empty() && !rest.starts_with(b",") {
                return Err(malformed(name));
            }
        }
    }
    match (any, members) {
        (_, 0) => Err(malformed(name)),
        (true, 1) => Ok(Some(Tags::Any)),
        (true, _) => Err(malformed(name)),
        (false, _) => Ok(Some(Tags::List(tags))),
    }
}

/// Parses a leading `[W/]"..."` and returns the remaining text. The tag is `None` if it does not have this server's format.
fn parse_tag(text: &[u8]) -> Option<(Option<Tag>, &[u8])> {
    let (weak, quoted) = match text.strip_prefix(b"W/") {
        Some(quoted) => (true, quoted),
        None => (false, text),
    };
    let inner = quoted.strip_prefix(b"\"")?;
    let end = inner.iter().position(|&byte| byte == b'"')?;
    let (opaque, rest) = (&inner[..end], &inner[end + 1..]);
    if opaque.iter().any(|&byte| byte <= b' ' || byte == 0x7f) {
        return None;
    }
    Some((own_tag(opaque, weak), rest))
}

/// Parses `7` or `7-json`, without leading zeros.
fn own_tag(opaque: &[u8], weak: bool) -> Option<Tag> {
    let (digits, json) = opaque.strip_suffix(b"-json").map_or((opaque, false), |digits| (digits, true));
    let revision = decimal(digits).filter(|_| !digits.starts_with(b"0"))?;
    Some(Tag { revision, json, weak })
}

fn malformed(name: &HeaderName) -> ApiError {
    let name = if name == IF_MATCH { "If-Match" } else { "If-None-Match" };
    Problem::InvalidRequest(format!("`{name}` must be `*` or a list of quoted tags such as `\"7\"`")).into()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn parse(lines: &[&'static str]) -> Result<Option<Tags>, ApiError> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(IF_MATCH, HeaderValue::from_static(line));
        }
        parse_header(&headers, &IF_MATCH)
    }

    fn written(tags: Option<Tags>) -> String {
        match tags {
            Some(Tags::List(tags)) => tags.iter().map(Tag::to_string).collect::<Vec<_>>().join(" "),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn lists_lines_both_forms_and_weak_tags() {
        assert_eq!(parse(&[]).unwrap(), None);
        assert_eq!(parse(&["*"]).unwrap(), Some(Tags::Any));
        assert_eq!(written(parse(&["\"7\", \"8-json\",W/\"9\""]).unwrap()), "\"7\" \"8-json\" W/\"9\"");
        assert_eq!(written(parse(&["\"7\"", " \"8\" ,"]).unwrap()), "\"7\" \"8\"");
    }

    #[test]
    fn foreign_tags_match_nothing() {
        assert_eq!(parse(&["\"abc\", \"07\", \"7,8\", \"\""]).unwrap(), Some(Tags::List(Vec::new())));
    }

    #[test]
    fn malformed_headers_are_rejected() {
        for bad in ["7", "", ",", "\"7", "*, \"7\"", "\"7\" \"8\"", "w/\"7\"", "\"7 8\"", "* *", "'7'"] {
            let mut headers = HeaderMap::new();
            headers.append(IF_MATCH, HeaderValue::from_static(bad));
            assert!(parse_header(&headers, &IF_MATCH).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_weak_tag_never_matches_if_match_but_does_match_if_none_match() {
        let weak = parse(&["W/\"7\""]).unwrap().unwrap();
        assert!(!weak.matches_strongly(7));
        assert!(weak.matches_form(7, false) && !weak.matches_form(7, true) && weak.names(7));
        let conditions = ConditionHeaders {
            if_match: Some(weak.clone()),
            if_none_match: Some(weak),
        }
        .to_command()
        .unwrap();
        assert!(conditions.if_match_never && conditions.if_match.is_empty());
        assert_eq!(conditions.if_none_match, [7]);
    }

    #[test]
    fn no_header_is_no_condition() {
        assert_eq!(ConditionHeaders::default().to_command(), None);
    }
}
