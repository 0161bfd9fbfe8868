//! The agent's side of the proxy: runs it while there is something to serve, and sends it snapshots.

use std::{convert::Infallible, io};

use bytes::Bytes;
use side_process::Supervisor;
use tokio::{
    io::AsyncReadExt,
    net::UnixStream,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{KIND, Options};
use crate::{
    Metrics, channel, limits,
    threads::Threads,
    worker::{Settings, Worker},
};

/// The latest encoded snapshot of the API objects that the proxy needs, or `None` if there is nothing to
/// serve.
type Snapshots = watch::Receiver<Option<Bytes>>;

/// Keeps a proxy running while there is something to serve. Runs it in-process if `process` is `None`. A
/// previous agent's proxy is left untouched until the first snapshot arrives.
pub(crate) async fn supervise(
    process: Option<&Options>,
    settings: &Settings,
    mut snapshots: Snapshots,
    metrics: &Metrics,
) {
    let process = process.map(|options| {
        let settings = serde_json::to_string(settings).expect("the settings are JSON");
        (options, Supervisor { kind: &KIND, directory: options.directory.clone(), settings })
    });
    let mut is_followed = snapshots.changed().await.is_ok();
    while is_followed {
        if snapshots.borrow().is_none() {
            if let Some((_, supervisor)) = &process
                && let Err(why) = supervisor.stop().await
            {
                warn!(%why, "cannot stop the ingress proxy");
            }
            metrics.set(&[]);
            is_followed = snapshots.wait_for(Option::is_some).await.is_ok();
            continue;
        }
        let fed = snapshots.clone();
        let serving = async {
            match &process {
                Some((options, supervisor)) => serve_in_child(options, supervisor, &fed, metrics).await,
                None => serve_here(settings, &fed, metrics).await,
            }
        };
        is_followed = tokio::select! {
            never = serving => match never {},
            is_idle = async { snapshots.wait_for(Option::is_none).await.is_ok() } => is_idle,
        };
    }
}

async fn serve_in_child(
    options: &Options,
    supervisor: &Supervisor,
    snapshots: &Snapshots,
    metrics: &Metrics,
) -> Infallible {
    let confine_and_feed = |pid, proxy| {
        if let Err(why) = (options.confine)(pid) {
            warn!(why = client::error::chain(&why), "the ingress proxy runs without a memory limit");
        }
        feed(proxy, snapshots.clone(), metrics)
    };
    supervisor.run(supervisor.start().await, confine_and_feed).await
}

async fn serve_here(settings: &Settings, snapshots: &Snapshots, metrics: &Metrics) -> Infallible {
    let mut backoff = retry::REQUEST.backoff();
    loop {
        let serving = async {
            let ((ours, theirs), mut worker) =
                (UnixStream::pair()?, Worker::new(settings, Threads::current())?);
            tokio::try_join!(feed(ours, snapshots.clone(), metrics), worker.follow(theirs))
        };
        if let Err(why) = serving.await {
            warn!(%why, "the ingress proxy failed; restarting it");
        }
        backoff.wait().await;
    }
}

/// Sends each new snapshot and polls metrics in between. Returns only if the proxy disconnects or stops
/// responding.
async fn feed(mut proxy: UnixStream, mut snapshots: Snapshots, metrics: &Metrics) -> io::Result<()> {
    let mut snapshot = snapshots.borrow_and_update().clone();
    loop {
        let exchange = async {
            channel::send(&mut proxy, &snapshot.unwrap_or_default()).await?;
            channel::receive(&mut proxy, limits::METRICS_BYTES_MAX).await
        };
        metrics.set(&timeout(limits::PROXY_RESPONSE_TIMEOUT, exchange).await??);
        snapshot = tokio::select! {
            Ok(()) = snapshots.changed() => snapshots.borrow_and_update().clone(),
            () = sleep(limits::METRICS_INTERVAL) => None,
            _ = proxy.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
    }
}
