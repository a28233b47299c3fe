//! The jobs of `scripts/bench --scenario interfaces-…` with the Rust client. `scripts/bench.d/interfaces.py` describes the arguments.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufWriter, Read as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use metcd_client::watch::{Message, WatchOptions};
use metcd_client::{Client, Compare, CompareOp, KeyValue, ListOptions, Op, Range, Txn};

/// The default of `limits.max_txn_ops`.
const BATCH: usize = 128;

fn entries(input: &[u8]) -> serde_json::Result<Vec<KeyValue>> {
    serde_json::Deserializer::from_slice(input).into_iter().collect()
}

fn puts<'a>(txn: Txn, kvs: impl IntoIterator<Item = &'a KeyValue>) -> Txn {
    kvs.into_iter().fold(txn, |txn, kv| txn.then(Op::put(&kv.key, &kv.value)))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, job, key, count] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: interfaces JOB KEY COUNT".into());
    };
    let mut count: usize = count.parse()?;
    let client = Client::new([std::env::var("METCD_ENDPOINTS")?])?.with_timeout(Duration::from_secs(60));
    let mut input = Vec::new();
    io::stdin().read_to_end(&mut input)?;
    let input = Bytes::from(input);
    let mut out = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut print = |words: &[&[u8]]| {
        words
            .iter()
            .try_for_each(|word| out.write_all(word).and_then(|()| out.write_all(b"\n")))
    };
    match job.as_str() {
        "get" => {
            for _ in 0..count {
                print(&[&client.key(key).get().await?.ok_or("the key does not exist")?.value])?;
            }
        }
        "put" => {
            for _ in 0..count {
                client.key(key).put(input.clone()).await?;
            }
        }
        "list" => {
            let mut scan = client.scan(&Range::prefix(key), &ListOptions::default()).await?;
            while let Some(kv) = scan.next().await? {
                print(&[&kv.key, &kv.value])?;
            }
        }
        "watch" => {
            let mut options = WatchOptions::range(Range::prefix(key));
            options.from_revision = Some(std::str::from_utf8(&input)?.parse()?);
            let mut watch = client.watch(options).await?;
            while count > 0 {
                if let Message::Change { events, .. } = watch.next().await? {
                    count = count.saturating_sub(events.len());
                    events.iter().try_for_each(|event| print(&[&event.kv.key, &event.kv.value]))?;
                }
            }
        }
        "txn" => {
            let txn = Txn::new().when(Compare::version(key, CompareOp::Equal, 0));
            client.transact(&puts(txn, &entries(&input)?)).await?;
        }
        "lock" => {
            for _ in 0..count {
                client.key(key).lock(Duration::from_secs(60)).await?.release().await?;
            }
        }
        "import" => {
            for batch in entries(&input)?.chunks(BATCH) {
                client.transact(&puts(Txn::new(), batch)).await?;
            }
        }
        "sync" => {
            let mut stored = BTreeMap::new();
            let mut scan = client.scan(&Range::prefix(key), &ListOptions::default()).await?;
            while let Some(kv) = scan.next().await? {
                stored.insert(kv.key, kv.value);
            }
            let next_revision = scan.revision().ok_or("the list has no revision")? + 1;
            let txn = Txn::new().when(Compare::mod_revision(Range::prefix(key), CompareOp::Less, next_revision));
            let entries = entries(&input)?;
            let txn = puts(txn, entries.iter().filter(|kv| stored.remove(&kv.key).as_ref() != Some(&kv.value)));
            client
                .transact(&stored.keys().fold(txn, |txn, key| txn.then(Op::delete(key))))
                .await?;
        }
        _ => return Err(format!("unknown job {job}").into()),
    }
    Ok(out.flush()?)
}
