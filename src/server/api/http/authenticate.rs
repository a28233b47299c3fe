//! Authentication. It runs before the handler, so that a request without valid credentials is not parsed further.

use http::request::Parts;

use super::credentials::is_one_word;
use super::error::{ApiError, Problem};
use super::route::Route;
use super::state::RequestState;
use crate::api::{AuthError, CommandError, FailedRequest, RequestError};

impl RequestState {
    /// Verifies the credentials, and replaces the claimed caller with the verified one.
    pub(crate) async fn authenticate_caller(&mut self, parts: &Parts) -> Result<(), ApiError> {
        let api = &self.app.api;
        if api.knows_token(&self.caller) {
            return Ok(());
        }
        let mut context = self.context();
        // Operators need the diagnostics after a quorum loss, when the member cannot catch up.
        let is_local = self.is_diagnostic() && !api.is_led();
        context.consistency.serializable = is_local || self.is_serializable();
        let authenticated = Box::pin(api.authenticate_caller(&context)).await;
        let is_wrong = |failed: &FailedRequest| failed.rejection == RequestError::State(CommandError::Auth(AuthError::WrongCredentials));
        if authenticated.as_ref().is_err_and(is_wrong) && is_one_word(&parts.headers) {
            return Err(Problem::NoScheme.into());
        }
        self.deadline = context.extended_deadline();
        self.caller = authenticated?;
        Ok(())
    }

    /// Waits for pending authentication changes if the response depends on them.
    pub(crate) async fn wait_for_auth_state(&self, parts: &Parts) -> Result<(), ApiError> {
        let route = self.target.route;
        let is_public = route.is_open(&parts.method) && !matches!(route, Route::Auth | Route::Login);
        // A watch waits in `NewWatch::ready`, because a browser does not reconnect an event stream after a 503.
        if is_public || route == Route::Watch {
            return Ok(());
        }
        self.params.lock().timeout(self.app.config.limits.max_timeout)?;
        let mut context = self.context();
        context.consistency.serializable = self.is_serializable() || self.is_diagnostic();
        Ok(self.app.api.wait_for_auth_state(&context).await?)
    }

    fn is_serializable(&self) -> bool {
        self.params.lock().is("consistency", b"serializable")
    }

    /// Returns whether the route concerns only this member and needs no quorum.
    fn is_diagnostic(&self) -> bool {
        matches!(self.target.route, Route::Status | Route::Metrics | Route::DebugLog | Route::Top)
    }
}
