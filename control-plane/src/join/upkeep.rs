//! Keeps a running node in touch with its cluster: renews its certificates, and follows which servers there are.

use std::{fs::File, net::SocketAddr, sync::Arc, time::Duration};

use client::{Informers, error::chain, grpc::Remote};
use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    Error,
    node::{self, Joined},
    signing::{self, Usage},
};
use crate::agent::Options;

/// How often certificates are looked at. One that is due has four months left, so a failure can wait as long.
const RENEWAL_CHECK: Duration = Duration::from_secs(3600);
/// How often the list of servers in memory, and whether the node is to leave, are looked at.
const FOLLOW_CHECK: Duration = Duration::from_millis(500);

/// The upkeep of one node.
pub(crate) struct Upkeep {
    /// Its `servers` change.
    options: Mutex<Options>,
    remote: Arc<Remote>,
    /// Nodes that have not joined, such as those of `kontiki up`, keep the servers that they were given.
    joined: Option<Joined>,
}

/// Keeps a second agent, and `kontiki leave`, out of the directory of a node that has joined.
pub(crate) fn lock(options: &Options) -> Result<Option<File>, Error> {
    if Joined::read(&options.data_dir)?.is_none() {
        return Ok(None);
    }
    let in_use = || Error::Refused(format!("another process uses {}", options.data_dir.display()));
    node::lock(&options.data_dir)?.ok_or_else(in_use).map(Some)
}

impl Upkeep {
    /// For a node that asks the API through `remote`.
    pub(crate) fn new(options: &Options, remote: Arc<Remote>) -> Result<Self, Error> {
        Ok(Self { joined: Joined::read(&options.data_dir)?, options: Mutex::new(options.clone()), remote })
    }

    /// Works until `stop`, or fails when the node is to leave.
    pub(crate) async fn run(self, informers: Informers, stop: CancellationToken) -> Result<(), Error> {
        let renewing = async {
            loop {
                if let Err(why) = Box::pin(self.renew(Timestamp::now())).await {
                    warn!(error = chain(&why), "a certificate of the node could not be renewed");
                }
                tokio::time::sleep(RENEWAL_CHECK).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = renewing => Ok(()),
            left = self.follow(&informers) => Err(left),
        }
    }

    /// Renews the certificates that are due at `now`. The agent's server reads its files again by itself.
    pub(super) async fn renew(&self, now: Timestamp) -> Result<(), Error> {
        let options = self.options.lock().clone();
        for usage in [Usage::Client, Usage::Serving] {
            if usage.is_due(&options, now)? {
                usage.obtain(&options, &signing::session(&options)?).await?;
                self.reconnect()?;
                info!(?usage, "a certificate of the node was renewed");
            }
        }
        Ok(())
    }

    /// Returns only when the node is to leave.
    async fn follow(&self, informers: &Informers) -> Error {
        let Some(mut joined) = self.joined.clone() else { return std::future::pending().await };
        let (slices, dir) = (informers.get::<EndpointSlice>(), self.options.lock().data_dir.clone());
        while !node::has_left(&dir) {
            let live = slices.find("default", "kubernetes").map(|slice| servers(&slice)).unwrap_or_default();
            if !live.is_empty() && live != joined.cluster.servers {
                info!(servers = ?live, "the servers have changed");
                joined.cluster.servers = live;
                self.options.lock().servers = joined.cluster.urls();
                if let Err(why) = self.reconnect().and_then(|()| joined.write(&dir)) {
                    warn!(error = chain(&why), "the new list of servers could not be kept");
                }
            }
            tokio::time::sleep(FOLLOW_CHECK).await;
        }
        node::left(&dir)
    }

    fn reconnect(&self) -> Result<(), Error> {
        let options = self.options.lock();
        let tls = options.tls().map_err(|why| Error::Refused(chain(&why)))?;
        self.remote.replace(&options.servers, &tls).map_err(|why| Error::Refused(chain(&why)))
    }
}

/// The servers behind the service `default/kubernetes`.
fn servers(slice: &EndpointSlice) -> Vec<SocketAddr> {
    let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|address| Some(SocketAddr::new(address.parse().ok()?, port?))).collect()
}
