//! gzip compression of lists, the OpenAPI document, metrics and Web UI files.
//!
//! Single values are not compressed, because their entity tag identifies the stored bytes. Streams and backups are not compressed, because
//! compression would delay their chunks.

use std::convert::Infallible;
use std::future::Future;

use axum::body::{Body, HttpBody};
use axum::response::Response;
use http::{Method, Request, header};
use tower::{Layer as _, ServiceExt as _, service_fn};
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{NotForContentType, Predicate, SizeAbove};

use crate::listener::charge_compression;

/// Shorter bodies fit into one packet without compression.
const MIN_BYTES: u64 = 1024;

/// Returns whether responses for this path can be compressed.
pub(super) fn is_page(path: &str) -> bool {
    matches!(path, "/v1/kv" | "/v1/changes" | "/openapi.json" | "/metrics") || path.starts_with("/ui")
}

/// Counts the compressor of a large page against the memory of responses. Without memory, the page is not compressed.
#[derive(Clone, Copy)]
struct WithinBudget {
    may_be_gzip: bool,
}

impl Predicate for WithinBudget {
    fn should_compress<B: HttpBody>(&self, response: &Response<B>) -> bool {
        !self.may_be_gzip || charge_compression(response.body().size_hint().exact())
    }
}

/// Calls `serve` and compresses the response if the client accepts gzip.
pub(super) async fn respond<F>(request: Request<Body>, serve: impl FnMut(Request<Body>) -> F) -> Response
where
    F: Future<Output = Result<Response, Infallible>>,
{
    let is_head = request.method() == Method::HEAD && request.headers().contains_key(header::ACCEPT_ENCODING);
    let may_be_gzip = request
        .headers()
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .any(|value| value != "identity");
    let predicate = SizeAbove::new(MIN_BYTES)
        .and(NotForContentType::const_new("application/x-ndjson"))
        .and(WithinBudget { may_be_gzip });
    let layer = CompressionLayer::new().quality(CompressionLevel::Fastest).compress_when(predicate);
    // If the client accepts no coding, the layer replaces the status with 406, although a deletion has been applied.
    let service = service_fn(serve).map_response(|mut response: Response| {
        let status = response.status();
        response.extensions_mut().insert(status);
        response
    });
    let Ok(mut response) = layer.layer(service).oneshot(request).await;
    if let Some(status) = response.extensions_mut().remove() {
        *response.status_mut() = status;
    }
    if is_head {
        // The uncompressed length could differ from the length that a GET returns.
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    response.map(Body::new)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use axum::body::to_bytes;
    use http::{HeaderValue, StatusCode};

    use super::*;

    async fn ask(
        method: &str,
        accept_encoding: &'static str,
        content_type: &'static str,
        page: &'static str,
    ) -> (http::HeaderMap, Vec<u8>) {
        let request = Request::builder()
            .method(method)
            .uri("/v1/kv")
            .header("accept-encoding", accept_encoding);
        let serve = |_| async move {
            let mut response = Response::new(Body::from(page));
            response
                .headers_mut()
                .insert("content-type", HeaderValue::from_static(content_type));
            response.headers_mut().insert("vary", HeaderValue::from_static("Accept"));
            Ok(response)
        };
        let response = respond(request.body(Body::empty()).unwrap(), serve).await;
        let (head, body) = response.into_parts();
        (head.headers, to_bytes(body, 1 << 20).await.unwrap().to_vec())
    }

    #[tokio::test]
    async fn a_long_page_is_compressed_if_the_client_accepts_gzip() {
        let page: &str = "0123456789".repeat(1000).leak();
        let (headers, body) = ask("GET", "br, gzip", "application/json", page).await;
        assert_eq!(headers["content-encoding"], "gzip");
        assert!(!headers.contains_key("content-length"));
        assert!(headers.get_all("vary").iter().eq(["Accept", "accept-encoding"]), "{headers:?}");
        let mut text = String::new();
        flate2::read::GzDecoder::new(&*body).read_to_string(&mut text).unwrap();
        assert!(text == page && body.len() < 1000, "{} bytes", body.len());
        for (accept_encoding, content_type, page) in [
            ("identity", "application/json", page),
            ("gzip;q=0", "application/json", page),
            ("gzip", "application/x-ndjson", page),
            ("gzip", "application/json", "short"),
        ] {
            let (headers, body) = ask("GET", accept_encoding, content_type, page).await;
            assert!(
                !headers.contains_key("content-encoding") && body == page.as_bytes(),
                "{accept_encoding} {content_type}"
            );
        }
    }

    #[tokio::test]
    async fn the_status_is_kept_if_the_client_accepts_no_coding() {
        for accept_encoding in ["identity;q=0", "br, *;q=0"] {
            for status in [StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE] {
                let request = Request::delete("/v1/kv?prefix=a").header("accept-encoding", accept_encoding);
                let serve = |_| async move { Ok(Response::builder().status(status).body(Body::empty()).unwrap()) };
                let response = respond(request.body(Body::empty()).unwrap(), serve).await;
                assert_eq!(response.status(), status, "{accept_encoding}");
            }
        }
    }
}
