//! Measures transactions on an embedded store, without gRPC.

use std::{
    process::Stdio,
    sync::Arc,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use store_client::{Compare, Kv as _, Op, Revision, Txn};

use super::work;
use crate::process;

/// Number of concurrent callers.
const CALLERS: usize = 1000;

/// Returns the CPU per transaction in microseconds. Runs in a child process, so that the generator's CPU is
/// not counted.
pub async fn measure(limit: Duration, pinned: bool) -> anyhow::Result<f64> {
    let mut command = process::command(&std::env::current_exe()?, pinned);
    command.arg("in-process-txns").arg(limit.as_secs_f64().to_string()).stdin(Stdio::null());
    let mut command = tokio::process::Command::from(command);
    let output = command.kill_on_drop(true).output().await?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout)?;
    text.trim().parse().with_context(|| format!("{text:?} is not a number"))
}

/// Runs transactions on an embedded store for `limit`, and prints the CPU per transaction in microseconds.
pub async fn serve(limit: Duration) -> anyhow::Result<()> {
    let dir = tempfile::Builder::new().prefix("kontiki-bench-").tempdir()?;
    let server = store::Server::start(store::Options::single(dir.path())).await?;
    let handle = server.handle();
    handle.read_revision().await?;
    let next = Arc::new(AtomicU64::new(0));
    // Initialize the lazy random data before the measurement starts.
    drop(work::value(0, work::VALUE_BYTES));
    let (begin, cpu) = (Instant::now(), process::cpu(std::process::id())?);
    let mut callers = Vec::new();
    for _ in 0..CALLERS {
        let (handle, next) = (handle.clone(), next.clone());
        callers.push(tokio::spawn(async move {
            while begin.elapsed() < limit {
                let number = next.fetch_add(1, Ordering::Relaxed);
                handle.txn(create(number)).await?;
            }
            Ok::<_, store_client::Error>(())
        }));
    }
    for caller in callers {
        caller.await??;
    }
    let cpu = process::cpu(std::process::id())?.saturating_sub(cpu);
    println!("{}", cpu.as_secs_f64() * 1e6 / next.load(Ordering::Relaxed) as f64);
    server.stop().await?;
    Ok(())
}

fn create(number: u64) -> Txn {
    let key = Bytes::from([b"k".as_slice(), &(number / 2).to_be_bytes()].concat());
    Txn {
        compare: vec![Compare::mod_revision(key.clone(), Revision(0))],
        success: vec![Op::put(key.clone(), work::value(number, work::VALUE_BYTES))],
        failure: vec![Op::get(key)],
    }
}
