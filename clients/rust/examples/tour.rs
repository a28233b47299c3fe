//! Keys, a local copy, a transaction and a lock.

use std::time::Duration;

use metcd_client::{Client, Compare, CompareOp, Op, Range, Txn};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // With the URL of each member, a failover delays requests instead of failing them.
    let urls = std::env::var("METCD_ENDPOINTS").unwrap_or("http://127.0.0.1:3379,http://127.0.0.1:4379".into());
    let client = Client::new(urls.split(','))?.with_timeout(Duration::from_secs(60));

    let put = client.key("app/color").put("red").await?;
    assert_eq!(client.key("app/color").get().await?.map(|kv| kv.value), Some("red".into()));

    // A watch keeps this copy current, also across failovers.
    let mut config = client.local_copy(Range::prefix("app/")).await?;

    // Both keys change together, unless another client has changed the color.
    let txn = Txn::new()
        .when(Compare::mod_revision("app/color", CompareOp::Equal, put.revision))
        .then(Op::put("app/color", "green"))
        .then(Op::put("app/size", "12"));
    assert!(client.transact(&txn).await?.succeeded);

    config.changed().await?;
    assert_eq!(config.value("app/size"), Some("12".into()));

    // A fenced write fails if the lock was lost. After a crash, the lock is free within 30 s.
    let lock = client.key("jobs/nightly").lock(Duration::from_secs(30)).await?;
    lock.fenced().key("jobs/report").put("done").await?;
    lock.release().await?;
    Ok(())
}
