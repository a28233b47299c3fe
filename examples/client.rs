//! Puts and gets a key, increments a counter, acquires a lock, then lists and watches a prefix. See `docs/clients.md`.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use metcd_client::watch::{EventKind, Message, WatchOptions};
use metcd_client::{Client, ClientError, Condition, ListOptions, PutOptions, Range};

type Error = Box<dyn std::error::Error>;

/// Compare-and-swap: repeats the update until no other writer interferes.
async fn increment(client: &Client, key: &[u8]) -> Result<u64, Error> {
    let mut options = PutOptions::default();
    loop {
        let (mut value, mut condition) = (1, Condition::Absent);
        if let Some(kv) = client.get(key).await? {
            value += String::from_utf8(kv.value)?.parse::<u64>()?;
            condition = Condition::Revision(kv.mod_revision);
        }
        options.condition = condition;
        match client.put_with(key, value.to_string(), &options).await {
            Err(error) if error.code() == Some("precondition_failed") => {}
            result => return Ok(result.map(|_| value)?),
        }
    }
}

/// Prints all keys of a range, then its changes. The watch resumes automatically.
async fn list_and_watch(client: &Client, range: Range) -> Result<(), ClientError> {
    let mut scan = client.scan(&range, &ListOptions::default()).await?;
    while let Some(kv) = scan.next().await? {
        println!("list {}", kv.key.escape_ascii());
    }
    let mut options = WatchOptions::range(range);
    options.from_revision = scan.revision().map(|revision| revision + 1);
    let mut watch = client.watch(options).await?;
    loop {
        if let Message::Change { events, .. } = watch.next().await? {
            for event in events {
                let kind = if event.kind == EventKind::Put { "put" } else { "delete" };
                println!("{kind} {}", event.kv.key.escape_ascii());
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::new(std::env::args().skip(1))?.with_timeout(Duration::from_secs(30));
    client.key("my app/greeting").put("hello").await?;
    let kv = client.key("my app/greeting").get().await?.ok_or("key not found")?;
    println!("get {}", kv.value.escape_ascii());
    println!("counter {}", increment(&client, b"counter").await?);

    let lock = client.key("job-lock").lock(Duration::from_secs(60)).await?;
    println!("lock {}", lock.fencing_token());
    lock.release().await?;

    loop {
        match list_and_watch(&client, Range::prefix("my app/")).await {
            Err(error) if error.code() == Some("compacted") => {}
            result => result?,
        }
    }
}
