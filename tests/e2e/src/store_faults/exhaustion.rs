//! Exhausts a member's file descriptors or memory with rlimits.
//!
//! The member may survive, or exit and be restarted. The cluster must keep serving and lose no acknowledged
//! writes.

use std::time::{Duration, Instant};

use rustix::process::Resource;
use tokio::net::TcpStream;

use crate::store_faults::fault::RunState;
use crate::store_faults::limits::{EXTRA_CONNECTIONS, MEMORY_SPARE, POLL};

/// Duration of the fault: longer than an election and several state flushes.
const LASTING: Duration = Duration::from_secs(3);

/// The resource to exhaust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitedResource {
    /// Open files and connections.
    Files,
    /// Memory.
    Memory,
}

impl LimitedResource {
    /// Returns the corresponding rlimit.
    pub fn resource(self) -> Resource {
        match self {
            Self::Files => Resource::Nofile,
            Self::Memory => Resource::As,
        }
    }

    /// Returns the headroom to leave above the current usage.
    fn spare(self) -> u64 {
        match self {
            Self::Files => 0,
            Self::Memory => MEMORY_SPARE,
        }
    }
}

/// Temporarily limits a member to its current usage of a resource.
pub async fn inject(scene: &mut RunState, at: usize, scarce: LimitedResource) -> anyhow::Result<()> {
    let limit = scene.cluster.has(at, scarce)? + scarce.spare();
    let usual = scene.cluster.set_limit(at, scarce, Some(limit))?;
    let address = scene.cluster.client_address(at);
    // Hold extra connections open. The kernel may complete them even if the member cannot accept them.
    let mut visitors = Vec::new();
    let begin = Instant::now();
    let (mut ended, mut has_all) = (false, false);
    while begin.elapsed() < LASTING && !ended {
        if visitors.len() < EXTRA_CONNECTIONS
            && let Ok(Ok(visitor)) = tokio::time::timeout(POLL, TcpStream::connect(address)).await
        {
            visitors.push(visitor);
        }
        tokio::time::sleep(POLL).await;
        ended = scene.cluster.has_ended(at)?;
        // The test can confirm exhaustion only for file descriptors, because a failed allocation does not
        // show in memory usage.
        has_all |= scarce == LimitedResource::Files && !ended && scene.cluster.has(at, scarce)? >= limit;
    }
    anyhow::ensure!(
        ended || has_all || scarce == LimitedResource::Memory,
        "member {at} never ran out of {scarce:?}"
    );
    scene.wait_for_writes("while a member gets no more").await?;
    if !ended {
        scene.cluster.set_limit(at, scarce, usual)?;
    }
    scene.restart_if_exited(at).await.map(drop)
}
