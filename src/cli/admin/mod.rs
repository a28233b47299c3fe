//! The commands of an operator: members, status, users, usage and quotas.

pub(super) mod auth;
pub(super) mod du;
pub(super) mod member;
pub(super) mod ops;
pub(super) mod password;
mod quorum;
pub(super) mod quota;
pub(super) mod top;
