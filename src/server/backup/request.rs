//! Runs the requests of the backup on a runtime of their own, so that they never occupy a worker of the server, and classifies their errors.

use std::sync::OnceLock;
use std::time::Duration;

use metcd_setup::tls::{TrustError, verdict_of};
use tokio::runtime::Runtime;

use super::BackupError;

/// Time limit of a small request with its retries, and of the wait for the next chunk of a response.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of an error message of the store, which can contain a whole response body.
const MAX_ERROR_CHARS: usize = 500;

/// Runs a future on the runtime of the backup.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, BackupError> {
    static RUNTIME: OnceLock<std::io::Result<Runtime>> = OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .max_blocking_threads(8)
            .thread_name("backup-io")
            .enable_all()
            .build()
    });
    let runtime = runtime
        .as_ref()
        .map_err(|error| BackupError::Local(format!("cannot start a thread: {error}")))?;
    Ok(runtime.block_on(future))
}

/// The kind of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The credentials or the file permissions do not allow it.
    Denied,
    /// Another error that a retry repeats.
    Rejected,
    /// The store asks for a later retry.
    Overload,
    ServerError,
    Timeout,
    /// An error of the network or the file system.
    NoResponse,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    pub(super) message: String,
}

impl Failure {
    fn of(cause: Cause, error: &dyn std::error::Error) -> Failure {
        let text = describe(error);
        let words = text.split(|c: char| c.is_whitespace() || c.is_control());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        let message = words.join(" ").chars().take(MAX_ERROR_CHARS).collect();
        Failure { cause, message }
    }
}

/// Returns the text of an error with its root cause.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    match std::iter::successors(error.source(), |error| error.source()).last() {
        Some(cause) if !text.contains(&cause.to_string()) => format!("{text}: {cause}"),
        Some(_) | None => text,
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        // The library would print the internal form of the cause.
        if let Some(rejection @ TrustError::Refused(_)) = verdict_of(Some(&error)) {
            return Failure::of(Cause::NoResponse, &rejection);
        }
        // The library exposes most statuses only in its message.
        let text = describe(&error);
        let status = text
            .split_once("status code: ")
            .and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        let mut sources = std::iter::successors(std::error::Error::source(&error), |error| error.source());
        let cause = match status {
            Some(401 | 403) => Cause::Denied,
            Some(408 | 429 | 502..=504) => Cause::Overload,
            Some(500..) => Cause::ServerError,
            Some(_) => Cause::Rejected,
            None => sources.find_map(|source| source.downcast_ref()).map_or(Cause::NoResponse, cause_of),
        };
        Failure::of(cause, &error)
    }
}

/// Returns whether a retention period of the bucket has prevented a deletion. The library has the cause only in its message.
pub(super) fn is_object_lock(error: &object_store::Error) -> bool {
    // The error codes of Google and Cloudflare R2, and Azure's reason phrase, because the library drops Azure's code.
    // S3 adds a delete marker instead of failing.
    const CAUSES: [&str; 3] = ["retentionpolicynotmet", "objectlockedbybucketpolicy", "immutable due to a policy"];
    let text = describe(error).to_lowercase();
    CAUSES.iter().any(|cause| text.contains(cause))
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::of(cause_of(&error), &error)
    }
}

fn cause_of(error: &std::io::Error) -> Cause {
    use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    match matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) {
        true => Cause::Denied,
        false => Cause::NoResponse,
    }
}

impl From<Failure> for BackupError {
    fn from(failure: Failure) -> BackupError {
        BackupError::Unavailable(failure.message)
    }
}

/// Limits the time of one step.
pub(super) async fn within<T>(limit: Duration, step: impl Future<Output = T>) -> Result<T, Failure> {
    tokio::time::timeout(limit, step).await.map_err(|_| Failure {
        cause: Cause::Timeout,
        message: format!("no response within {} s", limit.as_secs()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_lock_differs_from_other_rejections() {
        for (text, is_locked) in [
            ("403 Forbidden: <Error><Code>RetentionPolicyNotMet</Code></Error>", true),
            (
                "This operation is not permitted as the blob is immutable due to a policy. (code: 409)",
                true,
            ),
            ("403 Forbidden: <Error><Code>AccessDenied</Code></Error>", false),
            ("There is currently a lease on the blob. (code: 412)", false),
        ] {
            let source = text.into();
            assert_eq!(
                is_object_lock(&object_store::Error::Generic { store: "bucket", source }),
                is_locked,
                "{text}"
            );
        }
    }
}
