//! Tells a leader whose process has ended from one that is only silent.
//!
//! The leader writes into the Lease an address at which its process listens. The kernel takes connections there for a process that is
//! slow or paused, and refuses them once it has ended. A wrong verdict costs a needless takeover and never makes two writers.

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

use crate::limits;

/// `IDENTITY@ADDRESS`. It names the holder, because other candidates, such as kube-scheduler, leave annotations as they find them.
const HOLDER_ADDRESS: &str = "kontiki.io/holder-address";

/// Opens a TCP connection and closes it again.
pub type Connect = Arc<dyn Fn(SocketAddr) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// Connections in a row that a holder's machine has left unanswered after it had taken one.
#[derive(Clone, Default)]
pub(super) struct Unanswered(Arc<AtomicU32>);

impl Unanswered {
    /// Whether the machine is off or cut off. A process that is only paused or slow still takes connections.
    pub(super) fn is_unreachable(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= limits::LIVENESS_UNANSWERED
    }
}

/// How this process shows that it runs, and finds out whether another does.
#[derive(Clone)]
pub struct Liveness {
    /// Where this process, and no other, listens for as long as it runs.
    pub address: SocketAddr,
    /// Tries the address of another.
    pub connect: Connect,
}

impl Liveness {
    pub(super) fn publish(&self, lease: &mut Lease, identity: &str) {
        let annotations = lease.metadata.annotations.get_or_insert_default();
        annotations.insert(HOLDER_ADDRESS.to_owned(), format!("{identity}@{}", self.address));
    }

    /// Completes when the process of the holder has ended; `None` if it has published no address.
    ///
    /// A firewall may refuse connections too, and candidates on both sides of it would depose each other forever. So a refusal counts
    /// only after the holder has taken a connection, or if it is the first holder that we see: it may have ended before we started.
    pub(super) fn ended(
        &self,
        lease: &Lease,
        holder: &str,
        is_first: bool,
        unanswered: Unanswered,
    ) -> Option<BoxFuture<'static, ()>> {
        let published = lease.metadata.annotations.as_ref()?.get(HOLDER_ADDRESS)?;
        let address: SocketAddr = published.strip_prefix(holder)?.strip_prefix('@')?.parse().ok()?;
        // We could not listen there if our predecessor still did.
        let is_predecessor = is_first && address == self.address;
        let (connect, mut was_alive) = (self.connect.clone(), is_first);
        Some(Box::pin(async move {
            if is_predecessor {
                return;
            }
            let mut has_answered = false;
            loop {
                match tokio::time::timeout(limits::LIVENESS_TIMEOUT, connect(address)).await {
                    Ok(Ok(())) => {
                        (was_alive, has_answered) = (true, true);
                        unanswered.0.store(0, Ordering::Relaxed);
                    }
                    Ok(Err(error)) if was_alive && error.kind() == io::ErrorKind::ConnectionRefused => return,
                    Ok(Err(_)) | Err(_) => {
                        unanswered.0.fetch_add(u32::from(has_answered), Ordering::Relaxed);
                    }
                }
                tokio::time::sleep(limits::LIVENESS_INTERVAL).await;
            }
        }))
    }
}
