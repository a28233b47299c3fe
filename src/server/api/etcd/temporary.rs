//! The table of temporary errors: which conditions pass, and the status after which the clients of each method continue.
//!
//! Handlers return etcd's status for a condition. [`Method::report`] adapts it where a response or a stream leaves the API layer.
//! `tests/compat/transitions` compares the results with those of etcd.

use futures_util::{StreamExt as _, TryStreamExt as _};

use super::error;
use super::message::ResponseFrames;
use super::status::{Code, Status};
use crate::api::RequestError;
use crate::listener::is_body_timeout;

/// Returns whether the same request can succeed later or on another member, without an operator.
pub(super) fn is_temporary(rejection: &RequestError) -> bool {
    match rejection {
        RequestError::Unavailable(_)
        | RequestError::QueueFull
        | RequestError::TooManyLogins
        | RequestError::TooManyWatchers { .. }
        | RequestError::TooManyRecordings
        | RequestError::TooManyScans
        | RequestError::Internal => true,
        RequestError::State(_)
        | RequestError::Invalid(_)
        | RequestError::EmptyKey
        | RequestError::KeyTooLarge { .. }
        | RequestError::ValueTooLarge { .. }
        | RequestError::TooManyOperations { .. }
        | RequestError::TooManyRangeOperations { .. }
        | RequestError::TooManyRangeComparisons { .. }
        | RequestError::RevisionTooLarge { .. }
        | RequestError::IdempotencyFull(_)
        | RequestError::TxnTooDeep { .. }
        | RequestError::PutTwice { .. }
        | RequestError::PutAndDeleted { .. }
        | RequestError::TooManyLeases { .. }
        | RequestError::NotCapable(_)
        | RequestError::Shortage(_) => false,
    }
}

/// Returns the status of a call whose request has ended abnormally. A stopping member ends each idle request stream with a timeout.
pub(super) fn aborted_request(cause: &axum::Error) -> Status {
    if is_body_timeout(cause) {
        return Status::new(Code::Unavailable, "the member is stopping, or the request has stalled");
    }
    Status::new(Code::Canceled, "the request was aborted")
}

/// Methods whose clients treat errors alike.
#[derive(Debug, Clone, Copy)]
pub(super) enum Method {
    /// The application gets the error, and compares it with those of etcd.
    Request,
    /// Watches, renewals, locks and elections. Libraries resume them only after `UNAVAILABLE`. The Go client also retries a watch after
    /// `INTERNAL`, but without a delay.
    Session,
    /// The Go client logs in before it resumes a stream, and closes its watches unless a failed login has the code `UNAVAILABLE`. It
    /// discards the code of each message that it knows.
    Login { is_grpc: bool },
}

impl Method {
    /// `name` has the form `etcdserverpb.KV/Range`.
    pub(super) fn of(name: &str, is_grpc: bool) -> Method {
        match name {
            "etcdserverpb.Auth/Authenticate" => Method::Login { is_grpc },
            "etcdserverpb.Watch/Watch" | "etcdserverpb.Lease/LeaseKeepAlive" => Method::Session,
            _ if name.starts_with("v3lockpb.") || name.starts_with("v3electionpb.") => Method::Session,
            _ => Method::Request,
        }
    }

    /// Returns the status that the client gets.
    pub(super) fn report(self, status: Status) -> Status {
        match self {
            // Only a client that requires a leader or holds a lease gets this error, and it compares the message.
            _ if status == error::no_leader() => status,
            Method::Session if status.is_temporary => Status::new(Code::Unavailable, status.message),
            // Clients of the gateway find temporary errors by etcd's messages.
            Method::Login { is_grpc: false } if status.code == Code::Unavailable => status,
            // Watches must also outlast a limit that only an operator can lift.
            Method::Login { .. } if status.is_temporary || status.code == Code::ResourceExhausted && error::is_of_server(&status) => {
                Status::new(Code::Unavailable, format!("{}: retry the login", status.message))
            }
            Method::Request | Method::Session | Method::Login { .. } => status,
        }
    }

    /// Applies [`report`](Self::report) to the error of a call, or to the end of its stream.
    pub(super) fn report_in(self, response: Result<ResponseFrames, Status>) -> Result<ResponseFrames, Status> {
        match response {
            Ok(ResponseFrames::Many(frames)) => Ok(ResponseFrames::Many(frames.map_err(move |status| self.report(status)).boxed())),
            Ok(unary) => Ok(unary),
            Err(status) => Err(self.report(status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::lock;
    use super::*;
    use crate::api::Unavailable;

    /// The conditions that a test with processes cannot cause for each call.
    #[test]
    fn overload_and_quarantine_end_no_session() {
        let quarantined = RequestError::Unavailable(Unavailable::Quarantined(String::new()));
        for rejection in [
            RequestError::QueueFull,
            RequestError::TooManyLogins,
            RequestError::TooManyScans,
            quarantined,
        ] {
            let of_etcd = error::of(rejection.clone());
            let report = |name| Method::of(name, true).report(of_etcd.clone());
            let unavailable = Status::new(Code::Unavailable, &of_etcd.message);
            assert_eq!(report("etcdserverpb.KV/Put"), of_etcd);
            assert_eq!(report("etcdserverpb.Watch/Watch"), unavailable);
            assert_eq!(report("etcdserverpb.Lease/LeaseKeepAlive"), unavailable);
            assert_eq!(
                Method::of("v3lockpb.Lock/Lock", true).report(lock::failed(rejection.into())),
                unavailable
            );
            let login = report("etcdserverpb.Auth/Authenticate");
            assert!(login.code == Code::Unavailable && login != unavailable, "{login:?}");
        }
    }

    #[test]
    fn login_keeps_the_messages_that_its_client_expects() {
        assert_eq!(Method::Login { is_grpc: true }.report(error::no_leader()), error::no_leader());
        assert_eq!(Method::Login { is_grpc: false }.report(error::stopped()), error::stopped());
        let too_large = Status::new(Code::ResourceExhausted, "the message is too large");
        assert_eq!(Method::Login { is_grpc: true }.report(too_large.clone()), too_large);
    }
}
