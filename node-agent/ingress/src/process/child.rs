//! The proxy process: routes traffic according to the snapshots of API objects that the node agent sends.

use std::{io, net::TcpListener};

use async_recursion::async_recursion as boxed;
use tokio_util::sync::CancellationToken;

use super::KIND;
use crate::{
    threads::Threads,
    worker::{Settings, Worker},
};

/// The proxy process after it has dropped root privileges.
pub struct Child {
    settings: Settings,
    process: side_process::Child,
    inherited: Vec<TcpListener>,
}

impl Child {
    /// Initializes the process from its second argument. Must be called before any thread is spawned.
    pub fn enter(settings: &[u8]) -> io::Result<Self> {
        let settings = api::json::from_slice(settings)?;
        let (process, inherited) = side_process::Child::enter(&KIND, |sockets| Ok(sockets.tcp))?;
        Ok(Self { settings, process, inherited })
    }

    /// Serves until shutdown, then drains in-flight requests for up to
    /// [`DRAIN_TIMEOUT`](crate::limits::DRAIN_TIMEOUT).
    #[boxed(?Send)]
    pub async fn run(self, shutdown: CancellationToken) -> io::Result<()> {
        let mut worker = Worker::new(&self.settings, Threads::start()?)?;
        worker.inherit(self.inherited);
        // The proxy is ready at once: an agent starts it only when it has a snapshot, and the predecessor
        // must release its UDP ports.
        let following = self.process.run(async {}, async |agent| worker.follow(agent).await);
        let followed = shutdown.run_until_cancelled(following).await;
        worker.drain().await;
        followed.unwrap_or(Ok(()))
    }
}
