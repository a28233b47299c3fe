//! etcd's message types, generated from `proto/*.proto` by `proto/generate.rs`.

#![allow(
    dead_code,
    clippy::all,
    clippy::pedantic,
    clippy::wildcard_enum_match_arm,
    missing_docs,
    unreachable_pub
)]

/// Key-value pairs and events.
pub mod mvccpb {
    include!("proto/mvccpb.rs");
}

/// Users and permissions.
pub mod authpb {
    include!("proto/authpb.rs");
}

/// Requests and responses of the etcd v3 services.
pub mod etcdserverpb {
    include!("proto/etcdserverpb.rs");
}

/// Locks.
pub mod v3lockpb {
    include!("proto/v3lockpb.rs");
}

/// Elections.
pub mod v3electionpb {
    include!("proto/v3electionpb.rs");
}

/// gRPC health checking.
pub mod health {
    include!("proto/grpc.health.v1.rs");
}
