//! A lease that a task renews, and that is revoked on drop.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Client, ClientError, Lease};

/// The lease counts as lost after this fraction of the TTL without a renewal, before it can expire on the server.
const CAUTION: f64 = 0.9;
/// Delay before a failed keepalive is retried.
const RETRY: Duration = Duration::from_millis(200);

/// A lease that a task renews. Dropping it revokes the lease in the background.
///
/// ```no_run
/// # async fn example(client: metcd_client::Client) -> Result<(), metcd_client::ClientError> {
/// let lease = client.keep_lease(std::time::Duration::from_secs(10)).await?;
/// let attached = metcd_client::PutOptions { lease: Some(lease.id()), ..Default::default() };
/// client.key("services/api/1").put_with("host-1:8080", &attached).await?;
/// println!("no longer registered: {}", lease.lost().await);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping the lease revokes it"]
pub struct KeptLease {
    client: Client,
    id: u64,
    /// The start of the last request that has granted or renewed the lease.
    renewed: watch::Receiver<Instant>,
    /// The reason for the loss.
    lost: watch::Receiver<Option<String>>,
    renewals: JoinHandle<()>,
    is_revoked: bool,
}

impl Client {
    /// Grants a lease that is renewed until it is revoked, dropped or lost.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn keep_lease(&self, ttl: Duration) -> Result<KeptLease, ClientError> {
        KeptLease::grant(self, ttl, Duration::ZERO).await
    }
}

impl KeptLease {
    /// The lease lasts `grace` longer than `ttl`, so that its holder has time to stop after the loss.
    pub(super) async fn grant(client: &Client, ttl: Duration, grace: Duration) -> Result<KeptLease, ClientError> {
        let mut sent = Instant::now();
        let lease = client.grant_lease(ttl.saturating_add(grace)).await?;
        // The lease counts from the first attempt, because the response can be a replay. A slow grant leaves too little of that time.
        if sent.elapsed() > ttl / 3 {
            sent = Instant::now();
            client.keep_lease_alive(&lease.id).await?;
        }
        let (report_renewal, renewed) = watch::channel(sent);
        let id = lease
            .id
            .parse()
            .map_err(|_| ClientError::Protocol("the lease ID is not a number".to_owned()))?;
        let (report, lost) = watch::channel(None);
        let renewals = renew(client.clone(), lease, ttl, report_renewal);
        Ok(KeptLease {
            client: client.clone(),
            id,
            renewed,
            lost,
            renewals: tokio::spawn(async move { drop(report.send_replace(Some(renewals.await))) }),
            is_revoked: false,
        })
    }

    /// Returns the ID, which attaches keys.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn renewed(&self) -> watch::Receiver<Instant> {
        self.renewed.clone()
    }

    /// Resolves with the reason when the lease has ended or cannot be renewed in time. Cancel safe.
    pub async fn lost(&self) -> String {
        let mut lost = self.lost.clone();
        let why = lost.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or_else(|| "the keepalive task stopped".to_owned())
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// Fails with `lease_not_found` if the lease had already ended. After another error, it expires with its TTL.
    pub async fn revoke(mut self) -> Result<(), ClientError> {
        self.renewals.abort();
        let revoked = self.client.revoke_lease(&self.id.to_string()).await;
        self.is_revoked = true;
        revoked
    }
}

impl Drop for KeptLease {
    fn drop(&mut self) {
        self.renewals.abort();
        if let (false, Ok(runtime)) = (self.is_revoked, Handle::try_current()) {
            let (client, id) = (self.client.clone(), self.id.to_string());
            // After a failure, the lease expires.
            runtime.spawn(async move { drop(client.revoke_lease(&id).await) });
        }
    }
}

/// Renews a lease until it is lost. Returns the reason.
async fn renew(client: Client, lease: Lease, ttl: Duration, renewed: watch::Sender<Instant>) -> String {
    let valid_for = ttl.mul_f64(CAUTION);
    let client = client.with_timeout((valid_for / 3).max(Duration::from_millis(100)));
    let mut valid_until = *renewed.borrow() + valid_for;
    loop {
        let sent = Instant::now();
        match timeout_at(valid_until, client.keep_lease_alive(&lease.id)).await {
            Ok(Ok(_)) => {
                // Count from before the request, so that the local deadline precedes the server's.
                valid_until = sent + valid_for;
                renewed.send_replace(sent);
                // A slow renewal must not shorten the time for the next one.
                sleep((ttl / 3).saturating_sub(sent.elapsed()).max(Duration::from_millis(50))).await;
            }
            Ok(Err(error)) if error.is_not_met() || Instant::now() + RETRY >= valid_until => return error.to_string(),
            Ok(Err(_)) => sleep(RETRY).await,
            Err(_elapsed) => return "the keepalive timed out".to_owned(),
        }
    }
}
