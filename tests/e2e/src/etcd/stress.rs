//! The long-running differential test against etcd.

use crate::etcd::guarded::AuthPair;
use crate::etcd::pair::Pair;
use anyhow::Context;
use clap::Parser;

/// Sends the same random requests to our store and to etcd, and compares the responses.
#[derive(Parser)]
pub struct Arguments {
    /// Number of requests.
    #[arg(long, default_value_t = 1_000_000)]
    calls: u64,
    /// The seed for the request generator.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Enable authentication, with randomly changing users and roles.
    #[arg(long)]
    users: bool,
}

/// Requests per pair of fresh servers, which keeps the history of a failure short enough to analyze.
const CALLS_PER_PAIR: u64 = 20_000;

/// Sends the same random calls to Kontiki and etcd, and fails at the first difference.
#[tokio::main]
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { calls, seed, users } = arguments;
    let mut done = 0;
    for seed in seed.. {
        if done >= calls {
            break;
        }
        let calls_now = CALLS_PER_PAIR.min(calls - done);
        if users {
            let mut guarded = AuthPair::start().await?.context("etcd is not installed")?;
            let compared = guarded.compare(seed, calls_now).await?;
            done += calls_now;
            println!("seed {seed}: {compared:?}; {done} of {calls}");
            continue;
        }
        let mut pair = Pair::start().await?.context("etcd is not installed")?;
        let compared = pair.compare(seed, calls_now).await?;
        done += compared.calls;
        println!("seed {seed}: {compared:?}; {done} of {calls}");
    }
    Ok(())
}
