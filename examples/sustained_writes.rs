//! Compares the write rate of the Rust client with and without idempotency keys. Each round writes with keys for 60 s, and without for 10 s.
//!
//! `cargo run --release --example sustained_writes -- ENDPOINTS [ROUNDS]`

#![allow(clippy::print_stdout, reason = "prints the rates")]

use std::error::Error;
use std::time::{Duration, Instant};

use metcd_client::{Client, ClientError};
use tokio::task::JoinSet;

const WRITERS: u64 = 64;

/// Returns the puts per second. Any failed put is an error.
async fn rate(client: &Client, seconds: u64) -> Result<u64, ClientError> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            let mut puts = 0;
            while Instant::now() < end {
                client
                    .put(format!("sustained/{writer}/{}", puts % 100).as_bytes(), vec![b'v'; 100])
                    .await?;
                puts += 1;
            }
            Ok(puts)
        });
    }
    let puts: Result<u64, ClientError> = writers.join_all().await.into_iter().sum();
    Ok(puts? / seconds)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let client = Client::new([args.next().ok_or("usage: sustained_writes ENDPOINTS [ROUNDS]")?])?;
    let rounds: u64 = args.next().map_or(Ok(15), |rounds| rounds.parse())?;
    let mut sum_with = 0;
    let mut sum_without = 0;
    for round in 1..=rounds {
        let with = rate(&client, 60).await?;
        let without = rate(&client.clone().without_idempotency_keys(), 10).await?;
        println!("round {round}: {with} puts per second with keys, {without} without");
        sum_with += with;
        sum_without += without;
    }
    println!("ratio: {:.2}", sum_with as f64 / sum_without as f64);
    Ok(())
}
