//! Gets a request to whoever leads: this member, or another one.
//!
//! It waits for a leader, and sends a request again only when it was certainly not carried out. It must not
//! know what requests do.

pub(crate) mod forward;
pub(crate) mod read_index;

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::adapter::group::Group;
use crate::codec;
use crate::error::Error;
use crate::limits;
use crate::member::{Leadership, MemberId};
use crate::network::CallError;
use crate::record::{Answer, Failure};
use crate::request::{Outcome, Refusal, Request};

use self::forward::Forwarder;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Router {
    pub(crate) group: Arc<Group>,
    pub(crate) forwarder: Forwarder,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) stopped: CancellationToken,
}

/// Why an attempt failed.
enum Failed {
    /// The request was certainly not carried out; another attempt may succeed.
    Retryable(Error),
    /// The request must not be sent again.
    Final(Error),
}

impl From<Refusal> for Failed {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotLeader(_) => Self::Retryable(Error::NoLeader),
            Refusal::Failed(error) if error.is_retryable() => Self::Retryable(error),
            Refusal::Failed(error) => Self::Final(error),
        }
    }
}

/// The failure when nobody knows whether the leader has carried out the request. Only a read can be repeated then.
fn outcome_lost(request: &Request, detail: String) -> Failed {
    match request {
        Request::ReadIndex => Failed::Retryable(Error::ReadNotConfirmed { detail }),
        Request::Propose(_) => Failed::Final(Error::Unknown { action: "proposing a command", detail }),
        Request::AddLearner(..)
        | Request::Promote(_)
        | Request::Remove(_)
        | Request::Update(..)
        | Request::TransferLeadership(_) => {
            Failed::Final(Error::Unknown { action: "changing the membership", detail })
        }
    }
}

impl Router {
    /// Has the leader carry out `request`. Looks for a leader until `leader_by`, waits for the outcome until
    /// `until`.
    pub(crate) async fn ask(
        &self,
        request: Request,
        leader_by: Instant,
        until: Instant,
    ) -> Result<Outcome, Error> {
        let mut leadership = self.leadership.clone();
        loop {
            if self.stopped.is_cancelled() {
                return Err(Error::Stopped);
            }
            let now = *leadership.borrow_and_update();
            let error = match self.attempt(now, &request, until).await {
                Ok(outcome) => return Ok(outcome),
                Err(Failed::Final(error)) => return Err(error),
                Err(Failed::Retryable(error)) => error,
            };
            if Instant::now() >= leader_by {
                return Err(error);
            }
            tokio::select! {
                _ = leadership.changed() => {}
                () = tokio::time::sleep(limits::RETRY_PAUSE) => {}
                () = self.stopped.cancelled() => {}
            }
        }
    }

    async fn attempt(&self, now: Leadership, request: &Request, until: Instant) -> Result<Outcome, Failed> {
        match now.leader {
            Some(_) if now.is_self => self.ask_here(request, until).await,
            // Boxed, so that the future of a request that stays here does not reserve memory for forwarding.
            Some(leader) if leader != self.group.consensus.id => {
                Box::pin(self.ask_member(leader, request, until)).await
            }
            Some(_) | None => Err(Failed::Retryable(Error::NoLeader)),
        }
    }

    async fn ask_here(&self, request: &Request, until: Instant) -> Result<Outcome, Failed> {
        let performed = pin!(self.group.perform(request.clone()));
        match timeout_at(until, performed).await {
            Ok(outcome) => Ok(outcome?),
            Err(_) => Err(outcome_lost(request, "it takes too long".into())),
        }
    }

    async fn ask_member(
        &self,
        leader: MemberId,
        request: &Request,
        until: Instant,
    ) -> Result<Outcome, Failed> {
        match self.forwarder.forward(leader, request, until).await {
            Ok(payload) => outcome_of(request, &payload),
            Err(CallError::NotSent(detail)) => Err(Failed::Retryable(Error::NotSent { to: leader, detail })),
            Err(CallError::Foreign(detail)) => Err(Failed::Final(Error::ForeignCluster { detail })),
            Err(CallError::Lost(detail)) => Err(outcome_lost(request, detail)),
        }
    }
}

/// Reads the answer of a leader elsewhere.
fn outcome_of(request: &Request, payload: &bytes::Bytes) -> Result<Outcome, Failed> {
    let answer = codec::decode(payload).map_err(|error| outcome_lost(request, error.to_string()))?;
    let failure = match answer {
        Answer::Applied { id, response } => {
            return Ok(Outcome::Applied { id, response: payload.slice_ref(response) });
        }
        Answer::ReadIndex(index) => return Ok(Outcome::ReadIndex(index)),
        Answer::Done => return Ok(Outcome::Done),
        Answer::NotLeader(_) => return Err(Failed::Retryable(Error::NoLeader)),
        Answer::Failed(failure) => failure,
    };
    Err(match failure {
        Failure::NoLeader => Failed::Retryable(Error::NoLeader),
        Failure::Overloaded => Failed::Retryable(Error::Overloaded { what: "proposals at the leader" }),
        Failure::ReadNotConfirmed(detail) => Failed::Retryable(Error::ReadNotConfirmed { detail }),
        Failure::Unknown(detail) | Failure::Storage(detail) => outcome_lost(request, detail),
        Failure::Stopped => outcome_lost(request, "the leader has stopped".into()),
        Failure::Membership(detail) => Failed::Final(Error::Membership(detail)),
        Failure::Unhealthy => Failed::Final(Error::Unhealthy),
        Failure::NoSpace => Failed::Final(Error::NoSpace),
        Failure::TooLarge { size, limit } => {
            Failed::Final(Error::TooLarge { size: size as usize, limit: limit as usize })
        }
    })
}
