//! etcd's message types, generated from `proto/*.proto` by `proto/generate.rs`.

#![allow(dead_code, clippy::all, clippy::pedantic, clippy::wildcard_enum_match_arm, unreachable_pub)]

/// Key-value pairs and events.
pub mod mvccpb {
    include!("mvccpb.rs");
}

/// Users and permissions.
pub mod authpb {
    include!("authpb.rs");
}

/// Requests and responses of the etcd v3 services.
pub mod etcdserverpb {
    include!("etcdserverpb.rs");
}

/// Locks.
pub mod v3lockpb {
    include!("v3lockpb.rs");
}

/// Elections.
pub mod v3electionpb {
    include!("v3electionpb.rs");
}

/// gRPC health checking.
pub mod health {
    include!("grpc.health.v1.rs");
}
