//! bcrypt hashes, which are the only password hashes of etcd. As in etcd, a hash covers the first 72 bytes of a password.

use metcd_core::state::auth::command::{AddBcrypt, AuthChange};
use metcd_core::state::{StateReader, level};
use tokio::time::{Instant, timeout_at};

use super::Algorithm;
use crate::api::operations::request::Request;
use crate::api::operations::{Api, Caller, Context, Credentials, FailedRequest};

/// The default of etcd's `--bcrypt-cost`.
const COST: u32 = 10;

pub(super) fn hashed(password: &str, salt: [u8; 16]) -> Option<String> {
    let hash = ::bcrypt::hash_with_salt(password, COST, salt).ok()?;
    Some(hash.format_for_version(::bcrypt::Version::TwoA))
}

pub(super) fn is_right(given: &str, hash: &str) -> bool {
    ::bcrypt::verify(given, hash).unwrap_or(false)
}

impl Api {
    /// Returns the bcrypt hash of a new password, or an empty string if such hashes are not stored.
    pub(in crate::api::operations) async fn bcrypt_hash(&self, context: &Context<'_>, password: &str) -> Result<String, FailedRequest> {
        if !self.stores_bcrypt()? {
            return Ok(String::new());
        }
        self.0.access.hash_password(context, password, Algorithm::Bcrypt).await
    }

    /// Stores the missing bcrypt hash of the caller's verified password. A failure does not affect the login, and the next login retries.
    pub(in crate::api::operations) async fn add_bcrypt_hash(&self, context: &Context<'_>, user: &str, password: &str) {
        let added = timeout_at(context.extended_deadline(), self.try_add_bcrypt_hash(context, user, password));
        // The login that follows keeps its time.
        if let Ok(Err(failed)) = context.in_queue(added).await {
            tracing::debug!(
                user, cause = ?failed.rejection,
                "cannot store a bcrypt hash; the next login retries"
            );
        }
    }

    async fn try_add_bcrypt_hash(&self, context: &Context<'_>, user: &str, password: &str) -> Result<(), FailedRequest> {
        let Some(id) = context.caller.credentials().and_then(Credentials::password_id) else {
            return Ok(());
        };
        let reader = self.local_reader()?;
        let is_missing = || reader.password_of(user).is_some_and(|known| known.id == id && !known.has_bcrypt);
        if !self.stores_bcrypt()? || !is_missing() {
            return Ok(());
        }
        // The connections of a client often log in at the same time. The lock lets them share one hash.
        let login = self.0.logins.of(id, Instant::now()).unwrap_or_default();
        let _locked = login.lock().await;
        if is_missing() {
            let add = AddBcrypt {
                user: user.to_owned(),
                password: id,
                bcrypt: self.bcrypt_hash(context, password).await?,
            };
            self.change(context, AuthChange::AddBcrypt(add)).await?;
        }
        Ok(())
    }

    /// Returns whether `auth.store_bcrypt` is set and all members understand the hashes.
    fn stores_bcrypt(&self) -> Result<bool, FailedRequest> {
        Ok(self.0.config.auth.store_bcrypt && self.local_reader()?.feature_level() >= level::BCRYPT_HASHES)
    }

    fn local_reader(&self) -> Result<&StateReader, FailedRequest> {
        Ok(self.0.access.authorized_node(&Caller::Local, Request::Identity)?.reader())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_has_the_format_of_etcd_and_matches_only_its_password() {
        let hash = hashed("correct horse", [7; 16]).unwrap();
        assert!(hash.starts_with("$2a$10$") && metcd_core::state::auth::is_bcrypt(&hash), "{hash}");
        assert!(is_right("correct horse", &hash) && !is_right("correct horsf", &hash) && !is_right("", &hash));
        assert!(!is_right("correct horse", &hash.replace("$10$", "$99$")));
    }
}
