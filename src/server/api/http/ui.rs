//! Serves the Web UI from the files of `ui/`, which are embedded in the program. The Web UI uses only the public HTTP API.
//!
//! Debug builds read the files from the source tree if it exists, so that edits need no rebuild.

use std::borrow::Cow;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use metcd_setup::config::Ui;

use super::error::{Problem, Reply};
use super::extract::{NoQuery, Placeholder, Requester};
use super::respond;
use super::state::App;

/// Allows resources and connections from this server only, and forbids converting strings to markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
static REFERRER_POLICY: HeaderName = HeaderName::from_static("referrer-policy");

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

struct File {
    name: &'static str,
    content_type: &'static str,
    embedded: &'static [u8],
}

macro_rules! files {
    ($($name:literal: $content_type:ident),* $(,)?) => {
        &[$(File { name: $name, content_type: $content_type, embedded: include_bytes!(concat!("../../../../ui/", $name)) }),*]
    };
}

const INDEX: &str = "index.html";
/// The module for pages of applications. It is not part of the Web UI.
const CLIENT: &str = "metcd.js";
const FILES: &[File] = files![
    "index.html": HTML,
    "icon.svg": IMAGE,
    "style.css": CSS,
    "account.js": SCRIPT,
    "api.js": SCRIPT,
    "app.js": SCRIPT,
    "backup.js": SCRIPT,
    "batches.js": SCRIPT,
    "bytes.js": SCRIPT,
    "cluster.js": SCRIPT,
    "contents.js": SCRIPT,
    "current.js": SCRIPT,
    "deletion.js": SCRIPT,
    "diff.js": SCRIPT,
    "dom.js": SCRIPT,
    "edit.js": SCRIPT,
    "editor-state.js": SCRIPT,
    "find.js": SCRIPT,
    "folder.js": SCRIPT,
    "history.js": SCRIPT,
    "json.js": SCRIPT,
    "kv.js": SCRIPT,
    "leases.js": SCRIPT,
    "live.js": SCRIPT,
    "locks.js": SCRIPT,
    "members.js": SCRIPT,
    "merge.js": SCRIPT,
    "metcd.js": SCRIPT,
    "minutes.js": SCRIPT,
    "quorum.js": SCRIPT,
    "revision.js": SCRIPT,
    "roles.js": SCRIPT,
    "session.js": SCRIPT,
    "signin.js": SCRIPT,
    "space.js": SCRIPT,
    "syntax.js": SCRIPT,
    "tokens.js": SCRIPT,
    "tree.js": SCRIPT,
    "usage.js": SCRIPT,
    "users.js": SCRIPT,
    "value.js": SCRIPT,
    "writable.js": SCRIPT,
];

impl File {
    fn bytes(&self) -> Cow<'static, [u8]> {
        #[cfg(debug_assertions)]
        if let Ok(edited) = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../../ui/").to_owned() + self.name) {
            return edited.into();
        }
        self.embedded.into()
    }
}

/// `GET /ui` and `GET /ui/{file}`
pub(crate) async fn page(
    State(app): State<Arc<App>>,
    Placeholder(name): Placeholder,
    _: Requester,
    _: NoQuery,
    uri: Uri,
    headers: HeaderMap,
) -> Reply {
    let ui = app.config.http.ui;
    let name = std::str::from_utf8(&name).unwrap_or_default();
    if ui == Ui::Off && name != CLIENT {
        return Err(Problem::UnknownRoute(None).into());
    }
    // The relative URLs of the Web UI resolve correctly only against `/ui`.
    if uri.path().ends_with('/') {
        let mut response = respond::empty(StatusCode::PERMANENT_REDIRECT);
        response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("../ui"));
        return Ok(response);
    }
    let name = if name.is_empty() { INDEX } else { name };
    let Some(file) = FILES.iter().find(|file| file.name == name) else {
        return Err(Problem::UnknownRoute(None).into());
    };
    let mut bytes = file.bytes();
    if ui == Ui::ReadOnly && name == INDEX {
        let page = String::from_utf8_lossy(&bytes).replacen("data-mode=\"on\"", "data-mode=\"read-only\"", 1);
        bytes = page.into_bytes().into();
    }
    Ok(respond_with_file(&headers, file.content_type, bytes))
}

/// Browsers must revalidate cached files, because an upgrade can change them.
fn respond_with_file(request: &HeaderMap, content_type: &'static str, bytes: Cow<'static, [u8]>) -> Response {
    let tag = format!("\"{:016x}\"", xxhash_rust::xxh3::xxh3_64(&bytes));
    let is_known = request
        .get(header::IF_NONE_MATCH)
        .is_some_and(|known| known.as_bytes() == tag.as_bytes());
    let mut response = match is_known {
        true => respond::empty(StatusCode::NOT_MODIFIED),
        false => respond::with_body(StatusCode::OK, HeaderValue::from_static(content_type), bytes.into_owned()),
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(&REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(tag) = HeaderValue::try_from(tag) {
        headers.insert(header::ETAG, tag);
    }
    response
}
