//! Results and errors of authentication, authorization and user management.

use bytes::Bytes;

use super::auth_command::PermissionType;
use super::command::KeySpan;
use super::needs::{BuiltIn, End, Need, Span};

/// The result of a change to users, roles or tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuthDone {
    /// The auth revision after the change.
    pub revision: u64,
    /// A user or role was created.
    pub created: bool,
    /// The ID of the created or renewed token, or 0.
    pub token: u64,
}

/// Errors of authentication, authorization and user management. A permission error names only the requested resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthError {
    /// Authentication is enabled and the request has no credentials (401).
    NoCredentials,
    /// The token or password is invalid (401).
    WrongCredentials,
    /// The common name of the client certificate is not a user with the attribute `certificate` (401). Never the result of a command.
    NoCertificateUser,
    /// The caller lacks a permission (403).
    Denied(Needed),
    /// The user does not exist (404).
    NoSuchUser(String),
    /// The role does not exist (404).
    NoSuchRole(String),
    /// The token does not exist (404).
    NoSuchToken(u64),
    /// A condition on a user or role failed (412).
    Changed {
        /// The auth revision of its last change, or `None` if it does not exist.
        current: Option<u64>,
    },
    /// No administrator with permanent credentials would remain (409).
    LastAdmin,
    /// The change is invalid (400). Contains the message.
    Invalid(&'static str),
}

/// A [`Need`] that is not met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Needed {
    /// A permission on a key range.
    Keys(PermissionType, KeySpan),
    /// A built-in role.
    Role(BuiltIn),
    /// Ownership of the account or token.
    Owner,
}

impl From<Need<'_>> for Needed {
    fn from(need: Need<'_>) -> Needed {
        match need {
            Need::Keys(access, span) => Needed::Keys(access, owned(&span)),
            Need::Role(role) => Needed::Role(role),
            Need::Authenticated | Need::Account(_) | Need::Token(_) | Need::Lease(..) => Needed::Owner,
        }
    }
}

fn owned(span: &Span<'_>) -> KeySpan {
    let start = Bytes::copy_from_slice(span.start);
    match span.end {
        End::Single => KeySpan::single(span.start),
        End::Before(end) => KeySpan {
            start,
            end: Some(Bytes::copy_from_slice(end)),
        },
        End::Open => KeySpan { start, end: None },
    }
}
