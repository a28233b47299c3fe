//! Metadata common to all requests and to all write results.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use metcd_core::state::auth::Credentials;
use metcd_core::state::outcome::Success;
use tokio::time::Instant;

use super::error::{FailedRequest, RequestError};
use crate::raft_loop::Stages;

/// The identity that a request claims. [`super::access`] verifies it and checks its permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Caller {
    /// No credentials.
    #[default]
    Anonymous,
    /// A password, a token or a client certificate.
    Known(Arc<Credentials>),
    /// The token in this member's data directory. Has all permissions.
    Local,
}

impl Caller {
    /// Returns a caller that presents this token.
    pub(crate) fn with_token(token: &str) -> Caller {
        Caller::Known(Arc::new(Credentials::new(None, token)))
    }

    /// Returns the ID of the presented token, without verifying it.
    pub(crate) fn token(&self) -> Option<u64> {
        self.credentials().and_then(Credentials::token_id)
    }

    /// Replaces an anonymous caller by the user of the client certificate, if the connection has one.
    #[must_use]
    pub(crate) fn or_certificate(self, certificate_user: Option<&Arc<Credentials>>) -> Caller {
        match (self, certificate_user) {
            (Caller::Anonymous, Some(credentials)) => Caller::Known(credentials.clone()),
            (caller, _) => caller,
        }
    }

    /// Returns the common name of the client certificate, if the certificate identifies this caller.
    pub(crate) fn certificate_user(&self) -> Option<&str> {
        self.credentials()?.certificate_user()
    }

    /// Returns the user name that came with an unverified password.
    pub(crate) fn password_user(&self) -> Option<&str> {
        self.password().map(|(user, _)| user)
    }

    /// Returns the user name and password if the password is not verified yet.
    pub(super) fn password(&self) -> Option<(&str, &str)> {
        self.credentials()?.password()
    }

    pub(super) fn credentials(&self) -> Option<&Credentials> {
        match self {
            Caller::Known(credentials) => Some(credentials),
            Caller::Anonymous | Caller::Local => None,
        }
    }
}

/// Response extension with the caller that the request authenticated.
#[derive(Debug, Clone)]
pub(crate) struct Authenticated(pub Caller);

/// Request extension of a login. The handler stores the user name from the body, so that the audit log has it after a failure.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClaimedUser(Arc<OnceLock<String>>);

impl ClaimedUser {
    /// Stores the name. Only the first call has an effect.
    pub(crate) fn set(&self, user: &str) {
        self.0.get_or_init(|| user.to_owned());
    }

    /// Returns the name, or `None` if the request failed before its body was parsed.
    pub(crate) fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

/// Caller, deadline and options of a request.
#[derive(Debug, Clone)]
pub(crate) struct Context<'a> {
    /// The claimed identity.
    pub caller: Caller,
    /// The client address, if known. Used to limit password checks.
    pub address: Option<IpAddr>,
    /// Deadline for the response, or for the headers of a streamed response.
    pub deadline: Instant,
    /// Required consistency of reads. Writes ignore it.
    pub consistency: Consistency,
    /// Collects the duration of each stage of the request.
    pub stages: &'a Stages,
}

impl Context<'_> {
    /// Returns the deadline of a wait for other requests. The default timeout only detects an unavailable cluster, so it does not apply.
    pub(super) fn queue_deadline(&self) -> Option<Instant> {
        self.stages.times().has_client_deadline.then_some(self.deadline)
    }

    /// Runs a wait for other requests that has further steps after it. The wait does not count toward the default timeout.
    pub(super) async fn in_queue<T>(&self, wait: impl Future<Output = T>) -> T {
        let begun = Instant::now();
        let result = wait.await;
        if self.queue_deadline().is_none() {
            let deadline = self.extended_deadline() + begun.elapsed();
            self.stages.note(|times| times.extended_deadline = Some(deadline.into_std()));
        }
        result
    }

    /// Returns the deadline of a step that can follow [`in_queue`](Self::in_queue).
    pub(crate) fn extended_deadline(&self) -> Instant {
        let extended = self.stages.times().extended_deadline;
        extended.map_or(self.deadline, |extended| self.deadline.max(extended.into()))
    }
}

/// Required consistency of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Consistency {
    /// Read the local state without a quorum. The default is a linearizable read.
    pub serializable: bool,
    /// Wait until the member has applied this revision.
    pub min_revision: u64,
}

impl Consistency {
    /// Requires at least the revision of an earlier response, which may have come from another member.
    pub(crate) fn follow(&mut self, revision: u64) {
        // A linearizable read already covers every revision that was returned.
        if self.serializable {
            self.min_revision = self.min_revision.max(revision);
        }
    }
}

/// Identifies a write, so that it is applied once. A retry returns the first result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IdempotencyKey {
    /// Chosen by the client: 1 to 64 printable ASCII characters.
    pub key: String,
    /// Digest of the request. Reusing the key with another digest is an error.
    pub fingerprint: Bytes,
}

/// The result of a successful write.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct WriteResult<T> {
    /// The revision of the write, or the current revision if nothing changed.
    pub revision: u64,
    /// The result is that of an earlier request with the same idempotency key.
    pub replayed: bool,
    /// The result of the command.
    pub result: T,
}

/// The result of a write that can fail.
pub(crate) type Written<T> = Result<WriteResult<T>, FailedRequest>;

impl WriteResult<Success> {
    /// Extracts the result type of the command. A mismatch is a bug, and the client gets an unknown outcome.
    pub(super) fn of_kind<T>(self, pick: impl FnOnce(Success) -> Result<T, Success>) -> Written<T> {
        match pick(self.result) {
            Ok(result) => Ok(WriteResult {
                revision: self.revision,
                replayed: self.replayed,
                result,
            }),
            Err(success) => {
                tracing::error!(?success, "command returned a result of the wrong type");
                Err(RequestError::Internal.into())
            }
        }
    }
}
