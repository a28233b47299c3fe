//! Backups: `GET /v1/snapshot` streams a consistent snapshot with embedded checksums. `GET /status` reports the continuous backup.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use futures_util::stream;
use http::{HeaderValue, header};
use serde_json::{Value, json};

use super::error::{ApiError, Reply};
use super::extract::{NoQuery, Reader};
use super::respond;
use super::state::App;
use crate::api::BackupStatus;
use crate::listener::WriteTimeout;

/// `GET /v1/snapshot`
pub(crate) async fn snapshot(State(app): State<Arc<App>>, caller: Reader, _: NoQuery) -> Reply {
    let backup = app.api.backup(&caller.context()).await?;
    let (revision, estimate) = (backup.revision(), backup.estimated_bytes());
    // An error aborts the body. Restore rejects a snapshot without its trailer.
    let body = Body::from_stream(stream::unfold(backup, |mut backup| async move {
        let chunk = backup.next().await.map_err(|failed| {
            let code = ApiError::from(failed).problem.code();
            io::Error::other(code)
        });
        Some((chunk.transpose()?, backup))
    }));
    let mut response = respond::at_revision(respond::stream(respond::RAW, body), revision);
    // The exact length is not known in advance.
    let headers = response.headers_mut();
    headers.insert(&respond::METCD_SNAPSHOT_BYTES_ESTIMATE, HeaderValue::from(estimate));
    response.extensions_mut().insert(WriteTimeout(Some(app.config.limits.max_stream)));
    if let Ok(name) = HeaderValue::try_from(format!("attachment; filename=\"metcd-{revision}.snapshot\"")) {
        response.headers_mut().insert(header::CONTENT_DISPOSITION, name);
    }
    Ok(response)
}

/// Returns the field `backup` of `GET /status`.
pub(super) fn status(status: &BackupStatus) -> Value {
    let verification = match (&status.verification_error, status.verified) {
        (Some(_), _) => "failed",
        (None, Some(_)) => "passed",
        (None, None) => "pending",
    };
    json!({
        "role": if status.is_uploader { "uploader" } else { "standby" },
        "error": status.error(),
        "retention_error": status.retention_error,
        "revision": status.revision,
        "seconds_at_risk": status.time_at_risk.map(|time| time.as_millis() as f64 / 1000.0),
        "gaps": status.gaps,
        "verification": verification,
        "verification_error": status.verification_error,
        "verified_revision": status.verified.map(|(revision, _)| revision),
        "verified_age_seconds": status.verified_age().map(|age| age.as_secs()),
    })
}
