//! Leases.

use std::time::Duration;

use bytes::Bytes;
use http::Method;

use super::encode::{Target, millis};
use super::request::ClientRequest;
use super::{Client, ClientError, json};
use crate::v1::{Grant, Lease, LeaseDetail, LeaseId, LeaseList};

impl Client {
    /// Grants a lease.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn grant_lease(&self, ttl: Duration) -> Result<Lease, ClientError> {
        self.grant(None, ttl).await
    }

    /// Grants a lease with the given ID.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `lease_exists` if the ID is in use.
    pub async fn grant_lease_as(&self, id: u64, ttl: Duration) -> Result<Lease, ClientError> {
        self.grant(Some(LeaseId::Text(id.to_string())), ttl).await
    }

    async fn grant(&self, id: Option<LeaseId>, ttl: Duration) -> Result<Lease, ClientError> {
        let ttl = crate::v1::Ttl::Seconds(ttl.as_secs_f64());
        let body = json::to_bytes(&Grant { ttl, id })?;
        self.fetch(&ClientRequest::keyed(Method::POST, Target::new("/v1/leases"), body))
            .await
    }

    /// Lists all leases.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leases(&self) -> Result<Vec<LeaseDetail>, ClientError> {
        let LeaseList { leases, .. } = self.fetch(&self.reading(Target::new("/v1/leases"))).await?;
        Ok(leases)
    }

    /// Returns a lease with its attached keys.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with `lease_not_found`.
    pub async fn lease(&self, id: &str) -> Result<LeaseDetail, ClientError> {
        self.lease_since(id, None).await
    }

    /// Like [`Self::lease`], from a member that has reached `min_revision`.
    #[doc(hidden)]
    pub async fn lease_since(&self, id: &str, min_revision: Option<u64>) -> Result<LeaseDetail, ClientError> {
        let mut target = lease_target(id, "");
        target.set_number("min_revision", min_revision);
        self.fetch(&self.reading(target)).await
    }

    /// Renews a lease.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `lease_not_found` if the lease has expired or was revoked.
    pub async fn keep_lease_alive(&self, id: &str) -> Result<Lease, ClientError> {
        let call = ClientRequest::once(Method::POST, lease_target(id, "/keepalive"), Bytes::new()).harmless();
        self.fetch(&call).await
    }

    /// Renews a lease and limits its remaining TTL to `left`.
    ///
    /// # Errors
    /// See [`ClientError`]. Fails with `lease_not_found` if the lease has expired or was revoked.
    pub async fn keep_lease_alive_for(&self, id: &str, left: Duration) -> Result<Lease, ClientError> {
        let mut target = lease_target(id, "/keepalive");
        target.set("remaining", millis(left));
        self.fetch(&ClientRequest::once(Method::POST, target, Bytes::new()).harmless())
            .await
    }

    /// Revokes a lease and deletes its keys in one revision.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with `lease_not_found`.
    pub async fn revoke_lease(&self, id: &str) -> Result<(), ClientError> {
        self.send(&ClientRequest::keyed(Method::DELETE, lease_target(id, ""), Bytes::new()))
            .await?;
        Ok(())
    }
}

fn lease_target(id: &str, rest: &str) -> Target {
    Target::new(&format!("/v1/leases/{}{rest}", super::percent_encode(id.as_bytes())))
}
