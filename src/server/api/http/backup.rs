//! Backups: `GET /v1/snapshot` streams a consistent snapshot with embedded checksums.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use futures_util::stream;
use http::{HeaderValue, header};

use super::error::{ApiError, Reply};
use super::extract::{NoQuery, Reader};
use super::respond;
use super::state::App;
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
