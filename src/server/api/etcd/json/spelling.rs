//! Spells the header names of the gateway as etcd does, because some of its clients compare them exactly.
//!
//! hyper's `title_case_headers` would also change the responses of the HTTP API on the same connection. A single response gets its
//! spelling from a private extension, which hyper creates only for a request that it has parsed with `preserve_header_case`.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::pending;
use std::sync::LazyLock;

use axum::response::Response;
use futures_util::FutureExt as _;
use http::{Extensions, Request};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{join, sink};
use tokio::task::unconstrained;

/// A request with each header that the responses of both etcd and metcd can have.
const TEMPLATE: &[u8] = b"POST / HTTP/1.1\r\n\
    Access-Control-Allow-Headers: x\r\n\
    Access-Control-Allow-Methods: x\r\n\
    Access-Control-Allow-Origin: x\r\n\
    Allow: x\r\n\
    Connection: x\r\n\
    Content-Length: 0\r\n\
    Content-Type: x\r\n\
    Date: x\r\n\
    Transfer-Encoding: chunked\r\n\
    Vary: x\r\n\
    Www-Authenticate: x\r\n\
    X-Content-Type-Options: x\r\n\r\n";

static SPELLING: LazyLock<Extensions> = LazyLock::new(|| {
    let extensions = Cell::new(Extensions::new());
    let service = service_fn(|request: Request<_>| {
        extensions.set(request.into_parts().0.extensions);
        pending::<Result<Response, Infallible>>()
    });
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).header_read_timeout(None);
    // The first poll calls the service, because the input is in memory.
    let _ = unconstrained(builder.serve_connection(TokioIo::new(join(TEMPLATE, sink())), service)).now_or_never();
    extensions.take()
});

/// Selects etcd's spelling for a response over HTTP/1.
pub(crate) fn spell_headers(response: &mut Response) {
    response.extensions_mut().extend(SPELLING.clone());
}
