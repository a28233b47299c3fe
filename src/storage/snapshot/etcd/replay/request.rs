//! The content of a normal entry. Field numbers match etcd's `InternalRaftRequest`. Requests without a stored effect are omitted.

use prost::{Message, Oneof};

use crate::etcd_proto::etcdserverpb as pb;

#[derive(Message)]
pub(crate) struct Request {
    #[prost(message, optional, tag = "100")]
    pub caller: Option<Caller>,
    #[prost(oneof = "Write", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub write: Option<Write>,
    #[prost(oneof = "UserChange", tags = "1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204")]
    pub user_change: Option<UserChange>,
}

#[derive(Message)]
pub(crate) struct Caller {
    /// Unique for each request.
    #[prost(uint64, tag = "1")]
    pub request_id: u64,
    #[prost(string, tag = "2")]
    pub user: String,
    /// The revision of the users at which the caller was authenticated.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

#[derive(Oneof)]
pub(crate) enum Write {
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    Grant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    Revoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
}

impl Write {
    /// Returns a put, a delete or a transaction as a transaction.
    pub(crate) fn as_txn(&self) -> Option<pb::TxnRequest> {
        let operation = match self {
            Write::Put(put) => pb::request_op::Request::RequestPut(put.clone()),
            Write::Delete(delete) => pb::request_op::Request::RequestDeleteRange(delete.clone()),
            Write::Txn(txn) => return Some(txn.clone()),
            Write::Compact(_) | Write::Grant(_) | Write::Revoke(_) | Write::Alarm(_) => return None,
        };
        Some(pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(operation) }],
            ..pb::TxnRequest::default()
        })
    }
}

#[derive(Oneof)]
pub(crate) enum UserChange {
    #[prost(message, tag = "1000")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    AddUser(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    DeleteUser(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    ChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    AddRole(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    DeleteRole(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}
