//! The local member's interface to the Raft group, wrapping openraft in one component per concern.
//!
//! | component | responsibility |
//! |---|---|
//! | [`consensus`] | runs openraft and converts its metrics and errors |
//! | [`proposals`] | appends commands in batches |
//! | [`reads`] | confirms the index of linearizable reads |
//! | [`membership`] | adds, promotes, removes members |
//! | [`leadership`] | sends heartbeats, transfers leadership, steps aside |
//! | [`quorum_contact`] | detects loss of contact with a quorum |
//! | [`compaction`] | flushes the state machine, purges the log |
//! | [`core_stall`] | detects that openraft is blocked on a stalled disk |
//! | [`status`] | reports the current status |

mod compaction;
mod consensus;
mod core_stall;
pub(crate) mod leadership;
mod membership;
mod proposals;
pub(super) mod quorum_contact;
mod reads;
mod status;

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use tokio_util::sync::CancellationToken;

use self::compaction::Compaction;
use self::consensus::Consensus;
use self::core_stall::CoreStall;
use self::leadership::Leadership;
use self::membership::Membership;
use self::proposals::Proposals;
use self::quorum_contact::QuorumContact;
use self::reads::Reads;
use super::config;
use super::lagging_peers::LaggingPeers;
use super::log_store::LogStore;
use super::logging::LogFilter;
use super::machine::Machine;
use super::outbound::NetworkFactory;
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::log::{Log, WeakLog};
use crate::network::Peers;
use crate::options::Options;
use crate::request::{Outcome, Refusal, Request};

/// The local member's Raft instance and its components.
pub(crate) struct Group {
    pub(crate) consensus: Consensus,
    pub(crate) proposals: Proposals,
    pub(crate) reads: Reads,
    pub(crate) membership: Membership,
    pub(crate) leadership: Leadership,
    pub(crate) compaction: Compaction,
    pub(crate) core_stall: CoreStall,
    pub(crate) log: WeakLog,
    pub(super) machine: Machine,
    cluster_id: u64,
    /// Canceled when this member stops, which closes inbound peer streams.
    pub(super) ending: CancellationToken,
}

impl Group {
    /// Starts openraft on the log and the state machine.
    pub(crate) async fn start(
        options: &Options,
        log: Log,
        machine: Machine,
        peers: Peers,
        failure: StorageFailure,
    ) -> Result<Self, Error> {
        let configuration = Arc::new(config::configuration(options)?);
        let (log_full, weak_log) = (log.full(), log.downgrade());
        let store = LogStore::new(log, failure.clone(), machine.applied());
        let lagging = LaggingPeers::default();
        let contact = Arc::new(QuorumContact::new());
        let network = NetworkFactory::new(
            peers.clone(),
            lagging.clone(),
            store.election_pause.clone(),
            contact.clone(),
        );
        let log_filter = LogFilter::for_current_subscriber();
        let raft =
            log_filter.apply(Raft::new(options.id.0, configuration, network, store, machine.clone())).await;
        let raft = raft.map_err(|error| {
            let failed = failure.check().err();
            failed.unwrap_or_else(|| Error::broken("starting the group", error.to_string()))
        })?;
        // Wait for openraft's task to start. Until then it reports an empty membership, which would break the
        // checks for members whose data was rolled back or replaced. If the task fails, `Node::run` reports
        // the error.
        _ = tokio::time::timeout(limits::FIRST_STATUS_MAX, raft.with_raft_state(|_| ())).await;
        let consensus = Consensus {
            id: options.id,
            metrics: raft.metrics(),
            server_metrics: raft.server_metrics(),
            raft,
            log_filter,
            machine: machine.clone(),
            failure,
            silence_max: Duration::from_millis(options.election_timeout_max_ms),
        };
        let ending = CancellationToken::new();
        let leadership = Leadership::new(consensus.clone(), contact);
        Ok(Self {
            proposals: Proposals::start(
                consensus.clone(),
                options.command_bytes_max,
                log_full.clone(),
                ending.clone(),
            ),
            reads: Reads {
                consensus: consensus.clone(),
                leadership: leadership.clone(),
                log_full,
                round_trip_max: Duration::from_millis(options.heartbeat_interval_ms)
                    * limits::ROUND_TRIP_INTERVALS,
            },
            membership: Membership {
                consensus: consensus.clone(),
                leadership: leadership.clone(),
                incarnations: peers.incarnations().clone(),
                editing: tokio::sync::Mutex::default(),
            },
            leadership,
            compaction: Compaction { consensus: consensus.clone(), lagging },
            core_stall: CoreStall::new(consensus.clone()),
            consensus,
            machine,
            log: weak_log,
            cluster_id: options.cluster_id,
            ending,
        })
    }

    /// Executes a leader-only request.
    pub(crate) async fn perform(&self, request: Request) -> Result<Outcome, Refusal> {
        if self.leadership.is_aside() {
            return Err(Refusal::NotLeader(None));
        }
        match request {
            Request::Propose(command, urgency) => self.proposals.propose(command, urgency).await,
            // Box the remaining futures so that they do not inflate the size of every proposal's future.
            Request::ReadIndex => Box::pin(self.reads.read_index()).await,
            Request::AddLearner(id, member) => Box::pin(self.membership.add_learner(id, member, None)).await,
            Request::Promote(id) => Box::pin(self.membership.promote(id)).await,
            Request::Remove(id) => Box::pin(self.membership.remove(id)).await,
            Request::Update(id, member) => Box::pin(self.membership.update(id, |_| member)).await,
            Request::Patch(id, patch) => Box::pin(self.membership.update(id, |old| patch.apply(old))).await,
            Request::TransferLeadership(to) => Box::pin(self.leadership.transfer(to)).await,
        }
    }

    /// Shuts down the local Raft instance.
    pub(crate) async fn stop(&self) {
        self.ending.cancel();
        let shutdown = self.consensus.log_filter.apply(self.consensus.raft.shutdown());
        match tokio::time::timeout(limits::STOP_MAX, shutdown).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "Raft shutdown failed"),
            Err(_) => tracing::error!("Raft shutdown timed out"),
        }
    }
}
