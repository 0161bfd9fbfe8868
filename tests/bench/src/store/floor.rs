//! Measures the floors, or baseline costs, of any store: an fsync and a no-op tonic call. A store would need
//! a custom transport to serve a request more cheaply than the no-op call.

use std::{
    io::{Seek as _, SeekFrom, Write as _},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::Context;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::{CLIENTS, READ_CLIENTS, figures::Floors, leases, watches, work};
use crate::{
    limits::REQUEST_TIMEOUT,
    load::Load,
    process,
    samples::{Samples, millis, number},
    table::Table,
    wire::Target,
};

/// The results of the baseline measurements.
pub struct Floor {
    /// The baselines that results are compared with.
    pub floors: Floors,
    /// Median latency of a no-op call with a single client.
    pub alone: Duration,
    /// Median fdatasync latency.
    pub sync: Duration,
    /// The results as a printable table.
    pub table: Table,
}

/// Size of the file that is overwritten repeatedly, equal to a log segment.
const FILE_BYTES: u64 = 64 * 1024 * 1024;
/// Bytes written per fdatasync.
const BLOCK_BYTES: usize = 4096;

/// Measures each baseline for the duration `limit`.
pub async fn measure(limit: Duration, pinned: bool) -> anyhow::Result<Floor> {
    let mut table = Table::new(["floor", "ops/s", "p50 ms", "p99 ms", "CPU us", "generator us"]);
    let (syncs, elapsed) = sync(limit)?;
    table.row([
        format!("fdatasync of {BLOCK_BYTES} B in a zero-filled file of 64 MiB"),
        number(syncs.len() as f64 / elapsed.as_secs_f64()),
        millis(syncs.quantile(0.5)),
        millis(syncs.quantile(0.99)),
    ]);
    let (mut server, target) = start_no_op(pinned).await?;
    let pids = [server.id().context("the no-op server is not running")?];
    let targets = std::slice::from_ref(&target);
    let crowd = work::put(targets, &pids, CLIENTS, limit).await?;
    let readers = work::range(targets, &pids, READ_CLIENTS, true, limit).await?;
    let alone = work::put(targets, &pids, 1, limit).await?;
    let keep_alives = leases::keep_alive(&target, &pids, limit).await?;
    let events = watches::deliveries(&target, &pids, limit).await?;
    server.kill().await?;
    let mut row = |what: String, load: &Load| {
        table.row([
            format!("{what}, no-op tonic server"),
            number(load.rate()),
            millis(load.latencies.quantile(0.5)),
            millis(load.latencies.quantile(0.99)),
            number(load.server_us()),
            number(load.generator_us()),
        ]);
    };
    row("a call, 1 client".to_owned(), &alone);
    row(format!("a read, {READ_CLIENTS} clients"), &readers);
    row(format!("a call, {CLIENTS} clients"), &crowd);
    row("an echoed stream message".to_owned(), &keep_alives);
    table.row([
        "an event to all watchers, no-op tonic server".to_owned(),
        String::from("-"),
        millis(events.delays.quantile(0.5)),
        millis(events.delays.quantile(0.99)),
        number(events.cpu_us),
    ]);
    let (alone, sync) = (alone.latencies.quantile(0.5), syncs.quantile(0.5));
    let floors = Floors {
        call_us: crowd.server_us(),
        read_us: readers.server_us(),
        keep_alive_us: keep_alives.server_us(),
        event_us: events.cpu_us,
        alone_ms: (alone + sync).as_secs_f64() * 1e3,
    };
    Ok(Floor { floors, alone, sync, table })
}

fn sync(limit: Duration) -> anyhow::Result<(Samples, Duration)> {
    let mut file = tempfile::tempfile()?;
    let zeros = vec![0; 1024 * 1024];
    for _ in 0..FILE_BYTES / zeros.len() as u64 {
        file.write_all(&zeros)?;
    }
    file.sync_all()?;
    let block = [1; BLOCK_BYTES];
    let (mut samples, mut offset, begin) = (Samples::default(), 0, Instant::now());
    while begin.elapsed() < limit {
        let start = Instant::now();
        file.seek(SeekFrom::Start(offset))?;
        file.write_all(&block)?;
        file.sync_data()?;
        samples.push(start.elapsed());
        offset = (offset + BLOCK_BYTES as u64) % FILE_BYTES;
    }
    Ok((samples, begin.elapsed()))
}

/// Starts the no-op server as a child process and reads its address from stdout.
async fn start_no_op(pinned: bool) -> anyhow::Result<(tokio::process::Child, Target)> {
    let mut command = process::command(&std::env::current_exe()?, pinned);
    command.arg("no-op-server").stdin(Stdio::null()).stdout(Stdio::piped());
    let mut server = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(server.stdout.take().context("a pipe")?).lines();
    let line = tokio::time::timeout(REQUEST_TIMEOUT, lines.next_line())
        .await
        .context("timed out waiting for the no-op server's address")??;
    let address = line.context("the no-op server exited")?.parse()?;
    Ok((server, Target { address, tls: None }))
}
