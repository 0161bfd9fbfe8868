//! Detects when openraft's core task is unresponsive because it is blocked on a stalled disk.
//!
//! Peer messages would pile up in the core's queue, so [`inbound`](crate::adapter::inbound) rejects them
//! during a stall.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::consensus::Consensus;
use crate::limits;

pub(crate) struct CoreStall {
    consensus: Consensus,
    is_stalled: Arc<AtomicBool>,
}

impl CoreStall {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus, is_stalled: Arc::default() }
    }

    /// Sends a no-op request to openraft's core task and records whether it responds in time. Call this while
    /// the disk is stalled.
    pub(crate) fn probe(&self) {
        if self.is_stalled() {
            return;
        }
        let (raft, is_stalled) = (self.consensus.raft.clone(), Arc::clone(&self.is_stalled));
        tasks::detach("Raft core probe", async move {
            let response = raft.with_raft_state(|_| ());
            tokio::pin!(response);
            if tokio::time::timeout(limits::CORE_PROBE_TIMEOUT, &mut response).await.is_err() {
                is_stalled.store(true, Ordering::Relaxed);
                // An error means that the core has stopped, which is handled elsewhere.
                let _response = response.await;
                is_stalled.store(false, Ordering::Relaxed);
            }
        });
    }

    pub(in crate::adapter) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }
}
