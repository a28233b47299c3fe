//! The peer listener of a member that belongs to no cluster yet. It reports the state of the first start, and rejects all other requests.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::request::Parts;
use axum::http::{Request, StatusCode};

use super::SenderIdentity;
use super::inbound::{PeerResponse, Problem, certificate_with_names, is_valid_for_sender, json_response};
use super::wire::{Addressing, FIRST_START_PATH};

/// Error code of a member that belongs to no cluster yet. All releases treat its status, 503, like an unreachable peer.
pub(crate) const NO_CLUSTER: &str = "no_cluster";

/// Interface from the listener to the first start.
pub(crate) trait FirstStartService: Send + Sync + 'static {
    /// Notes a request for member `to`. A probe has the receiver 0.
    fn request(&self, sender: &SenderIdentity<'_>, to: u64);
    /// Returns the response to `GET /raft/first-start`.
    fn report(&self) -> serde_json::Value;
}

/// A service for [`crate::listener`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FirstStartServer(pub Arc<dyn FirstStartService>);

impl FirstStartServer {
    fn answer(&self, head: &Parts) -> Result<PeerResponse, Problem> {
        let addressing = Addressing::parse(&head.headers).ok_or_else(Problem::unknown_route)?;
        let sender = addressing.sender();
        let certificate = certificate_with_names(&head.extensions);
        if certificate.is_some_and(|certificate| !is_valid_for_sender(certificate, &sender)) {
            let detail = "the certificate of the sender is not valid for its peer URL";
            return Err(Problem::new(StatusCode::PRECONDITION_FAILED, "certificate_mismatch", detail));
        }
        self.0.request(&sender, addressing.to);
        if head.uri.path().strip_prefix('/') == Some(FIRST_START_PATH) {
            return Ok(json_response(StatusCode::OK, &self.0.report()));
        }
        let detail = "this member has not created or joined a cluster yet";
        Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, NO_CLUSTER, detail))
    }
}

impl<B> tower::Service<Request<B>> for FirstStartServer {
    type Response = PeerResponse;
    type Error = Infallible;
    type Future = Ready<Result<PeerResponse, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        ready(Ok(self
            .answer(&request.into_parts().0)
            .unwrap_or_else(|problem| problem.response())))
    }
}
