//! The Rust client in the scenarios of `scripts/client-test contract`: `contract follow`, or `contract lead ELECTION NAME TTL`.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use metcd_client::{Client, Range};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

type Error = Box<dyn std::error::Error>;

const TICK: Duration = Duration::from_millis(100);

async fn follow(client: Client) -> Result<(), Error> {
    let mut config = client.local_copy(Range::prefix("config/")).await?;
    let mut last = String::new();
    loop {
        let line = match config.value("config/web") {
            Some(value) if config.is_current() => format!("loaded {}", value.escape_ascii()),
            Some(_) | None => "interrupted".to_owned(),
        };
        if line != last {
            println!("{line}");
            last = line;
        }
        timeout(TICK, config.changed()).await.unwrap_or(Ok(()))?;
    }
}

async fn lead(client: Client, election: &str, name: String, ttl: Duration) -> Result<(), Error> {
    let mut stop = signal(SignalKind::terminate())?;
    let leadership = tokio::select! {
        leadership = client.campaign(election.as_bytes(), name.clone(), ttl) => leadership?,
        _ = stop.recv() => {
            // The dropped campaign leaves the queue in the background.
            while client.contenders(election.as_bytes()).await?.iter().any(|entry| entry.value == name.as_bytes()) {
                sleep(TICK).await;
            }
            return Ok(());
        }
    };
    println!("leading with token {}", leadership.fencing_token());
    tokio::select! {
        lost = leadership.lost() => Err(lost.into()),
        _ = stop.recv() => Ok(leadership.release().await?),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let file = std::env::var("METCD_TOKEN_FILE")?;
    let client = Client::new([std::env::var("METCD_ENDPOINTS")?])?
        .with_timeout(Duration::from_secs(10))
        .with_token_fn(move || std::future::ready(std::fs::read_to_string(&file)));
    match &std::env::args().collect::<Vec<_>>()[..] {
        [_, _, election, name, ttl] => lead(client, election, name.clone(), Duration::from_secs(ttl.parse()?)).await,
        _ => follow(client).await,
    }
}
