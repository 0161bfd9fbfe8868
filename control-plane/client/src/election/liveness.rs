//! Distinguishes a leader whose process has exited from one that is only unresponsive.
//!
//! The leader publishes a listening address in the Lease. The kernel accepts connections to that address even
//! if the process is slow or paused, and refuses them once the process has exited. Mistaking a live leader
//! for a dead one causes an unnecessary failover, but never two concurrent writers.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use futures::future::BoxFuture;
use k8s_openapi::api::coordination::v1::Lease;

use crate::timers;

/// Lease annotation with the value `IDENTITY@ADDRESS`. The identity is included to detect a stale annotation:
/// other candidates, such as kube-scheduler, do not remove the annotation when they acquire the Lease.
const HOLDER_ADDRESS: &str = "kontiki.io/holder-address";

/// Opens a TCP connection and closes it again.
pub type Connect = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// Counts consecutive failed probes of a Lease holder that was previously reachable.
#[derive(Clone, Default)]
pub(super) struct FailedProbes(Arc<AtomicU32>);

impl FailedProbes {
    /// Whether the Lease holder's machine is down or partitioned. A paused or slow process does not count,
    /// because its kernel still accepts connections.
    pub(super) fn is_unreachable(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= timers::LEADER_PROBE_FAILURES
    }
}

/// Configuration of liveness probes between election candidates.
#[derive(Clone)]
pub struct Liveness {
    /// An address on which only this process listens, for its whole lifetime.
    pub address: SocketAddr,
    /// Probes another candidate's address.
    pub connect: Connect,
}

impl Liveness {
    pub(super) fn publish(&self, lease: &mut Lease, identity: &str) {
        let annotations = lease.metadata.annotations.get_or_insert_default();
        annotations.insert(HOLDER_ADDRESS.to_owned(), format!("{identity}@{}", self.address));
    }

    /// Returns a future that completes when the Lease holder's process has exited, or `None` if the holder
    /// published no address.
    ///
    /// A refused connection counts as an exit only if an earlier probe succeeded. Otherwise, candidates
    /// separated by a firewall that refuses connections would take the Lease from each other forever. The
    /// first holder that this process observes is exempt from this rule, because it may have exited before
    /// this process started.
    pub(super) fn holder_exited(
        &self,
        lease: &Lease,
        holder: &str,
        is_first: bool,
        failed_probes: FailedProbes,
    ) -> Option<BoxFuture<'static, ()>> {
        let published = lease.metadata.annotations.as_ref()?.get(HOLDER_ADDRESS)?;
        let address: SocketAddr = published.strip_prefix(holder)?.strip_prefix('@')?.parse().ok()?;
        // If the holder published this process's own address, it was an earlier process on this machine. It
        // must have exited, or this process could not have bound the address.
        let is_predecessor = is_first && address == self.address;
        let (connect, mut was_alive) = (self.connect.clone(), is_first);
        Some(Box::pin(async move {
            if is_predecessor {
                return;
            }
            let mut was_reachable = false;
            loop {
                match tokio::time::timeout(timers::LEADER_PROBE_TIMEOUT, connect(address)).await {
                    Ok(Ok(())) => {
                        (was_alive, was_reachable) = (true, true);
                        failed_probes.0.store(0, Ordering::Relaxed);
                    }
                    Ok(Err(error)) if was_alive && error.kind() == io::ErrorKind::ConnectionRefused => return,
                    Ok(Err(_)) | Err(_) => {
                        failed_probes.0.fetch_add(u32::from(was_reachable), Ordering::Relaxed);
                    }
                }
                tokio::time::sleep(timers::LEADER_PROBE_INTERVAL).await;
            }
        }))
    }
}
