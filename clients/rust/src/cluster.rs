//! Membership, leadership and maintenance requests.

use http::Method;
use serde::de::DeserializeOwned;

use super::encode::Target;
use super::request::ClientRequest;
use super::{ByteStream, Client, ClientError, Health, Membership, Status, json};
use crate::v1::{AddMember, Compact, Compacted, Leader, Member, NewMember, ReplaceMember, StoreHash, Transfer, UpdateMember};

impl Client {
    /// Lists the members as seen by the leader or, with serializable reads, by the responding member.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn membership(&self) -> Result<Membership, ClientError> {
        self.fetch(&self.reading(Target::new("/members"))).await
    }

    /// Adds a member. The flag is `false` if the member already exists with this address.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with 409 `member_exists`, `member_id_used` or `change_in_progress`.
    pub async fn add_member(&self, member: &NewMember) -> Result<(Member, bool), ClientError> {
        self.add_member_as(member).await
    }

    /// Like [`add_member`](Self::add_member), with another type for the response.
    #[doc(hidden)]
    pub async fn add_member_as<T: DeserializeOwned>(&self, member: &NewMember) -> Result<(T, bool), ClientError> {
        let call = ClientRequest::once(Method::POST, Target::new("/members"), json::to_bytes(member)?);
        let response = self.send(&call).await?;
        Ok((response.json()?, response.status == http::StatusCode::CREATED))
    }

    /// Registers a joining member.
    #[doc(hidden)]
    pub async fn register(&self, member: &AddMember) -> Result<Member, ClientError> {
        let call = ClientRequest::once(Method::POST, Target::new("/members"), json::to_bytes(member)?);
        self.fetch(&call).await
    }

    /// Removes a member permanently. `force` removes it even if the remaining members have no healthy quorum.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with 409 `unsafe_change`.
    pub async fn remove_member(&self, id: u64, force: bool) -> Result<(), ClientError> {
        let mut target = Target::new(&format!("/members/{id}"));
        target.set_flag("force", force);
        self.remove(target).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 `not_a_learner`, or `unsafe_change` if it is not caught up.
    pub async fn promote_member(&self, id: u64) -> Result<Member, ClientError> {
        let target = Target::new(&format!("/members/{id}/promote"));
        self.fetch(&ClientRequest::once(Method::POST, target, "")).await
    }

    /// Updates the `peer_url`, `client_url` or `name` of a member.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn update_member(&self, id: u64, update: &UpdateMember) -> Result<Member, ClientError> {
        let target = Target::new(&format!("/members/{id}"));
        let call = ClientRequest::once(Method::PATCH, target, json::to_bytes(update)?)
            .harmless()
            .slow();
        self.fetch(&call).await
    }

    /// Replaces a member. The flag is `false` if the replacement is still in progress.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn replace_member(&self, remove: u64, add: &NewMember) -> Result<(Member, bool), ClientError> {
        let body = json::to_bytes(&ReplaceMember { remove, add })?;
        let call = ClientRequest::once(Method::POST, Target::new("/members/replace"), body);
        let response = self.send(&call).await?;
        Ok((response.json()?, response.status != http::StatusCode::ACCEPTED))
    }

    /// Returns the current leader.
    ///
    /// # Errors
    /// See [`ClientError`]. Can fail with `no_leader`.
    pub async fn leader(&self) -> Result<Leader, ClientError> {
        self.fetch(&self.reading(Target::new("/leader"))).await
    }

    /// Transfers leadership to a member and waits until it is the leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn transfer_leader(&self, id: u64) -> Result<Leader, ClientError> {
        let body = json::to_bytes(&Transfer { id })?;
        self.fetch(&ClientRequest::once(Method::POST, Target::new("/leader"), body).harmless().slow())
            .await
    }

    /// Returns the status of the responding member, also without a leader. [`only`](Client::only) selects the member.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn member_status(&self) -> Result<Status, ClientError> {
        self.member_status_as().await
    }

    /// Checks that the responding member is ready, and returns its warnings. Waits for a leader.
    ///
    /// # Errors
    /// See [`ClientError`]. An unhealthy member is an error with the status 503.
    pub async fn member_health(&self) -> Result<Health, ClientError> {
        self.member_health_as().await
    }

    /// Like [`member_status`](Client::member_status), with another type for the response.
    #[doc(hidden)]
    pub async fn member_status_as<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        self.fetch(&ClientRequest::read(Target::new("/status")).untimed()).await
    }

    /// Like [`member_health`](Client::member_health), with another type for the response.
    #[doc(hidden)]
    pub async fn member_health_as<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        self.fetch(&ClientRequest::read(Target::new("/health"))).await
    }

    /// Checks that the member's process is running.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn live(&self) -> Result<(), ClientError> {
        self.send(&ClientRequest::read(Target::new("/livez")).untimed()).await.map(drop)
    }

    /// Checks that the responding member is ready, without waiting for a leader.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn ready(&self) -> Result<(), ClientError> {
        self.send(&ClientRequest::read(Target::new("/readyz")).untimed()).await.map(drop)
    }

    /// Compacts the history before a revision.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn compact(&self, revision: u64) -> Result<Compacted, ClientError> {
        self.compact_as(revision).await
    }

    /// Like [`compact`](Client::compact), with another type for the response.
    #[doc(hidden)]
    pub async fn compact_as<T: DeserializeOwned>(&self, revision: u64) -> Result<T, ClientError> {
        let body = json::to_bytes(&Compact { revision, leap: false })?;
        self.fetch(&ClientRequest::keyed(Method::POST, Target::new("/v1/compact"), body))
            .await
    }

    /// Jumps to a later revision and compacts all history. After a migration, clients that use a revision of the previous store get
    /// `compacted`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn jump_to_revision(&self, revision: u64) -> Result<Compacted, ClientError> {
        let body = json::to_bytes(&Compact { revision, leap: true })?;
        self.fetch(&ClientRequest::keyed(Method::POST, Target::new("/v1/compact"), body))
            .await
    }

    /// Returns the hash of the store at a revision (by default the current revision).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn hash(&self, revision: Option<u64>) -> Result<StoreHash, ClientError> {
        self.hash_as(revision).await
    }

    /// Like [`hash`](Client::hash), with another type for the response.
    #[doc(hidden)]
    pub async fn hash_as<T: DeserializeOwned>(&self, revision: Option<u64>) -> Result<T, ClientError> {
        let mut target = Target::new("/v1/hash");
        target.set_number("revision", revision);
        self.fetch(&self.reading(target).slow()).await
    }

    /// Streams a consistent snapshot. The stream includes a checksum.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn snapshot(&self) -> Result<ByteStream, ClientError> {
        Ok(ByteStream::new(
            self.stream(&self.reading(Target::new("/v1/snapshot")).slow()).await?.response,
        ))
    }
}
