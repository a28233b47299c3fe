//! bcrypt hashes, which are the only password hashes of etcd. As in etcd, a hash covers the first 72 bytes of a password.

use super::Algorithm;
use crate::api::access::Request;
use crate::api::{Api, Caller, Context, Credentials, FailedRequest};
use crate::state::auth::command::{AddBcrypt, AuthChange};
use crate::state::level::THIRD;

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
    /// Returns the bcrypt hash of a new password. It is empty without `auth.store_bcrypt`, and while an older release is a member.
    pub(in crate::api) async fn bcrypt_hash(&self, context: &Context<'_>, password: &str) -> Result<String, FailedRequest> {
        let access = &self.0.access;
        if !self.0.config.auth.store_bcrypt || access.look(&Caller::Local, Request::Identity)?.reader().feature_level() < THIRD {
            return Ok(String::new());
        }
        access.hash_password(context, password, Algorithm::Bcrypt).await
    }

    /// Stores the missing bcrypt hash of the caller's verified password. A failure does not affect the login, and the next login retries.
    pub(in crate::api) async fn add_bcrypt_hash(&self, context: &Context<'_>, user: &str, password: &str) {
        if let Err(failed) = self.try_add_bcrypt_hash(context, user, password).await {
            tracing::debug!(user, cause = ?failed.rejection, "cannot store a bcrypt hash; the next login retries");
        }
    }

    async fn try_add_bcrypt_hash(&self, context: &Context<'_>, user: &str, password: &str) -> Result<(), FailedRequest> {
        let verified = context.caller.credentials().and_then(Credentials::password_id);
        let known = self.0.access.look(&Caller::Local, Request::Identity)?.reader().password_of(user);
        let Some(known) = known.filter(|known| !known.has_bcrypt && Some(known.id) == verified) else {
            return Ok(());
        };
        let add = AddBcrypt {
            user: user.to_owned(),
            password: known.id,
            bcrypt: self.bcrypt_hash(context, password).await?,
        };
        if !add.bcrypt.is_empty() {
            self.change(context, AuthChange::AddBcrypt(add)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_has_the_format_of_etcd_and_matches_only_its_password() {
        let hash = hashed("correct horse", [7; 16]).unwrap();
        assert!(hash.starts_with("$2a$10$") && crate::state::auth::is_bcrypt(&hash), "{hash}");
        assert!(is_right("correct horse", &hash) && !is_right("correct horsf", &hash) && !is_right("", &hash));
        assert!(!is_right("correct horse", &hash.replace("$10$", "$99$")));
    }
}
