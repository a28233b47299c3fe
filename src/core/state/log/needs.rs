//! Requirements of a request. [`super::facts`] declares the requirements of each command.

pub use super::auth_command::BuiltIn;
use super::auth_command::PermissionType;
use super::keys::KeySpan;

/// One requirement of a request. A request is allowed if all its requirements are met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any authenticated user.
    Authenticated,
    /// A permission on every key of a range.
    Keys(PermissionType, Span<'a>),
    /// A permission on every attached key, or being the creator of a lease without keys. Otherwise the lease is reported as missing.
    Lease(PermissionType, u64),
    /// A built-in role.
    Role(BuiltIn),
    /// This user, or an administrator.
    Account(&'a str),
    /// The owner of this token, or an administrator.
    Token(u64),
}

/// A key, or a range of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span<'a> {
    /// The first key.
    pub start: &'a [u8],
    /// The end of the range.
    pub end: End<'a>,
}

/// The end of a [`Span`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End<'a> {
    /// After the first key.
    Single,
    /// Before this key.
    Before(&'a [u8]),
    /// Unbounded.
    Open,
}

impl<'a> Span<'a> {
    /// One key.
    pub fn key(key: &'a [u8]) -> Span<'a> {
        Span {
            start: key,
            end: End::Single,
        }
    }
}

impl<'a> From<&'a KeySpan> for Span<'a> {
    fn from(span: &'a KeySpan) -> Span<'a> {
        let end = span.end.as_ref().map_or(End::Open, |end| End::Before(end));
        Span { start: &span.start, end }
    }
}
