//! A no-op axum server that gives the upper bound of HTTP throughput. It discards PUT bodies, returns 256 constant bytes for each GET, and
//! returns minimal responses to etcd's benchmark. `scripts/bench` compares metcd with it to separate out the cost of HTTP.
//!
//! usage: ceiling ADDRESS:PORT

use std::net::SocketAddr;

use axum::{
    Router,
    body::{Body, Bytes},
    extract::Request,
    http::{HeaderMap, HeaderValue, Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    serve::ListenerExt as _,
};
use http_body_util::{BodyExt as _, Full};
use tokio::net::TcpListener;

static VALUE: [u8; 256] = [b'v'; 256];

/// An empty message.
static EMPTY: [u8; 5] = [0; 5];
/// A lease grant or renewal response with ID 1 and a TTL of 60 seconds.
static LEASE: [u8; 9] = [0, 0, 0, 0, 4, 0x10, 1, 0x18, 60];

async fn respond(request: Request) -> Response {
    if request
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    {
        return respond_grpc(request).await;
    }
    let method = request.method().clone();
    drop(request.into_body().collect().await);
    if method == Method::GET {
        Bytes::from_static(&VALUE).into_response()
    } else {
        StatusCode::NO_CONTENT.into_response()
    }
}

/// Waits only for the first message, because a request stream stays open.
async fn respond_grpc(mut request: Request) -> Response {
    let message: &[u8] = if request.uri().path().starts_with("/etcdserverpb.Lease/") {
        &LEASE
    } else {
        &EMPTY
    };
    drop(request.body_mut().frame().await);
    let trailers = HeaderMap::from_iter([("grpc-status".parse().expect("a name"), HeaderValue::from_static("0"))]);
    let body = Full::new(Bytes::from_static(message)).with_trailers(std::future::ready(Some(Ok(trailers))));
    ([(CONTENT_TYPE, "application/grpc")], Body::new(body)).into_response()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address: SocketAddr = std::env::args().nth(1).ok_or("usage: ceiling ADDRESS:PORT")?.parse()?;
    // Disable Nagle's algorithm, which would delay small responses.
    let listener = TcpListener::bind(address).await?.tap_io(|socket| drop(socket.set_nodelay(true)));
    axum::serve(listener, Router::new().fallback(respond)).await?;
    Ok(())
}
