//! The permissions that each request requires. Commands are covered by [`facts::needs`], which apply also uses. No other code defines
//! requirements.

use metcd_core::replica::{LeaderRequest, NewMember};
use metcd_core::state::auth::command::PermissionType;
use metcd_core::state::auth::needs::{BuiltIn, Need, Span};
use metcd_core::state::facts;

use super::request::Request;

/// Calls `need` for each requirement of a request. Stops at the first error.
pub(super) fn of_request<'a, E>(request: Request<'a>, need: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    match request {
        Request::Command(body) => facts::needs(body, need),
        Request::Leader(request) => need(of_leader(request)),
        Request::Key(key) => need(Need::Keys(PermissionType::Read, Span::key(key))),
        Request::Txn(txn) => facts::needs_of_txn(txn, need),
        Request::Range(span) => need(Need::Keys(PermissionType::Read, span.into())),
        Request::Lease(id) => need(Need::Lease(PermissionType::Read, id)),
        Request::Members | Request::Status | Request::Identity => need(Need::Authenticated),
        Request::Figures => need(Need::Role(BuiltIn::Monitor)),
        // The difference between the hashes of two revisions confirms a guessed key and value.
        Request::Hash | Request::Backup => need(Need::Role(BuiltIn::Backup)),
        Request::Leases | Request::Accounts | Request::Log | Request::Maintenance => need(Need::Role(BuiltIn::Root)),
        Request::Account(name) => need(Need::Account(name)),
    }
}

fn of_leader(request: &LeaderRequest) -> Need<'_> {
    match request {
        LeaderRequest::KeepAlive { lease, .. } => Need::Lease(PermissionType::Write, *lease),
        LeaderRequest::TimeToLive { lease } => Need::Lease(PermissionType::Read, *lease),
        // A joining member that registers itself sends its incarnation.
        LeaderRequest::AddMember(NewMember { incarnation: Some(_), .. }) | LeaderRequest::ReplaceLost(_) => Need::Role(BuiltIn::Join),
        LeaderRequest::AddMember(NewMember { incarnation: None, .. })
        | LeaderRequest::Promote { .. }
        | LeaderRequest::Remove { .. }
        | LeaderRequest::Replace { .. }
        | LeaderRequest::Transfer { .. } => Need::Role(BuiltIn::Root),
        LeaderRequest::Progress => Need::Authenticated,
    }
}
