//! Flags of `bench`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::cli::client::args::{duration, duration_or_none, size};

/// `metcd bench …`
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Examples:\n  metcd bench put --connections 64 --duration 30s\n  metcd bench get --distribution zipf --serializable\n  \
                        metcd bench mixed --reads 90 --rate 5000\n  metcd bench watch --watchers 100 --rate 200\n  \
                        metcd bench put --endpoints http://127.0.0.1:8080/kv    # any server with PUT and GET of a path"
)]
pub(crate) enum BenchCommand {
    /// Measure writes.
    #[command(after_help = "Example:\n  metcd bench put --connections 64 --value-size 512 --duration 30s")]
    Put(LoadArgs),
    /// Measure reads. The keys are written first.
    #[command(after_help = "Example:\n  metcd bench get --connections 64 --distribution zipf")]
    Get(LoadArgs),
    /// Measure a mix of reads and writes.
    #[command(after_help = "Example:\n  metcd bench mixed --reads 90 --rate 5000")]
    Mixed {
        #[command(flatten)]
        load: LoadArgs,
        /// Percentage of reads.
        #[arg(long, default_value_t = 90, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
        reads: u8,
    },
    /// Measure the latency from a write to its watch event.
    #[command(after_help = "Example:\n  metcd bench watch --watchers 100 --rate 200")]
    Watch(WatchArgs),
}

/// Options of `bench put`, `bench get` and `bench mixed`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Number of connections, distributed over the endpoints. Each has one request in flight.
    #[arg(short, long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) connections: u32,
    /// Duration of the measurement.
    #[arg(short, long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Stop after N requests, even if the duration has not elapsed.
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) requests: Option<u64>,
    /// Total requests per second (open loop). Latency then includes the wait for a free connection.
    #[arg(long, value_name = "N", value_parser = positive)]
    pub(super) rate: Option<f64>,
    /// Duration of the load before the measurement starts.
    #[arg(long, default_value = "1s", value_parser = duration_or_none, value_name = "TIME")]
    pub(super) warm_up: Duration,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(super) keys: u64,
    /// Key size.
    #[arg(long, default_value_t = 16, value_name = "BYTES", value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub(super) key_size: u16,
    /// Value size.
    #[arg(long, default_value_t = 128, value_name = "BYTES", value_parser = size)]
    pub(super) value_size: u32,
    /// Key distribution.
    #[arg(long, value_enum, default_value_t = Choice::Uniform)]
    pub(super) distribution: Choice,
    /// Skew of the zipf distribution, from 0 (uniform) to just below 1.
    #[arg(long, default_value_t = 0.99, value_parser = theta, value_name = "THETA")]
    pub(super) theta: f64,
    /// Key prefix.
    #[arg(long, default_value = "bench-", value_name = "PREFIX", value_parser = prefix)]
    pub(super) prefix: String,
    /// Number of load generator threads.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(super) threads: u32,
    /// Do not write the keys before reading them. A 404 response counts as a success.
    #[arg(long)]
    pub(super) no_fill: bool,
    /// Random seed. The same seed produces the same key sequence.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(super) seed: u64,
}

/// `--distribution`
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Choice {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys get most requests.
    Zipf,
}

/// `metcd bench watch`
#[derive(Debug, Clone, Args)]
pub(crate) struct WatchArgs {
    /// Number of watchers, each with its own connection.
    #[arg(short, long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) watchers: u32,
    /// Writes per second (open loop), with at most 256 in flight.
    #[arg(long, default_value_t = 100.0, value_name = "N", value_parser = positive)]
    pub(super) rate: f64,
    /// Duration of the measurement.
    #[arg(short, long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(super) duration: Duration,
    /// Value size.
    #[arg(long, default_value_t = 128, value_name = "BYTES", value_parser = size)]
    pub(super) value_size: u32,
    /// Key to write and watch.
    #[arg(long, default_value = "bench-watch", value_parser = prefix)]
    pub(super) key: String,
    // The same ID keeps the global `--key` out of this command, and passes the value to it.
    /// Private key of the client certificate. All other commands call this flag --key.
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) client_key: Option<std::path::PathBuf>,
}

fn positive(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() && number > 0.0 => Ok(number),
        _ => Err("must be a number above 0".to_owned()),
    }
}

fn theta(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..1.0).contains(&number) => Ok(number),
        _ => Err("must be at least 0 and below 1".to_owned()),
    }
}

/// Accepts only characters that need no percent-encoding.
fn prefix(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
    match text.bytes().all(plain) {
        true => Ok(text.to_owned()),
        false => Err("only letters, digits and -._~/ are allowed".to_owned()),
    }
}
