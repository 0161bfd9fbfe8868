//! Routes a request to the leader, whether local or remote.
//!
//! The router waits for a leader and retries a request only if it definitely had no effect. It must not
//! depend on how requests are executed.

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
use crate::record::{Failure, Response};
use crate::request::{Outcome, Refusal, Request};

use self::forward::Forwarder;

/// Routes requests to the current leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Router {
    pub(crate) group: Arc<Group>,
    pub(crate) forwarder: Forwarder,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) stopped: CancellationToken,
}

/// Why an attempt failed.
enum Failed {
    /// The request definitely had no effect, and a retry may succeed.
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

/// Classifies a failure whose outcome is unknown. Only reads can be retried in that case.
fn outcome_lost(request: &Request, detail: String) -> Failed {
    match request {
        Request::ReadIndex => Failed::Retryable(Error::ReadNotConfirmed { detail }),
        Request::Propose(..) => Failed::Final(Error::Unknown { action: "proposing a command", detail }),
        Request::AddLearner(..)
        | Request::Promote(_)
        | Request::Remove(_)
        | Request::Update(..)
        | Request::Patch(..)
        | Request::TransferLeadership(_) => {
            Failed::Final(Error::Unknown { action: "changing the membership", detail })
        }
    }
}

impl Router {
    /// Executes `request` on the leader. Retries until `leader_by`, and waits for the outcome until `until`.
    pub(crate) async fn execute(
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
            Some(_) if now.is_self => self.execute_locally(request, until).await,
            // Boxed so that forwarding does not inflate the future of local requests.
            Some(leader) if leader != self.group.consensus.id => {
                Box::pin(self.execute_remotely(leader, request, until)).await
            }
            Some(_) | None => Err(Failed::Retryable(Error::NoLeader)),
        }
    }

    async fn execute_locally(&self, request: &Request, until: Instant) -> Result<Outcome, Failed> {
        let performed = pin!(self.group.perform(request.clone()));
        match timeout_at(until, performed).await {
            Ok(outcome) => Ok(outcome?),
            Err(_) => Err(outcome_lost(request, "timed out".into())),
        }
    }

    async fn execute_remotely(
        &self,
        leader: MemberId,
        request: &Request,
        until: Instant,
    ) -> Result<Outcome, Failed> {
        match self.forwarder.forward(leader, request, until).await {
            Ok(payload) => {
                let outcome = outcome_of(request, &payload)?;
                if let Outcome::Applied { id, .. } = &outcome {
                    // The caller must see its own write in the local state. A stopped member serves no reads.
                    let applied = self.group.reads.wait_applied(id.index, until);
                    if let Some(Err(Error::ReadNotConfirmed { detail })) =
                        self.stopped.run_until_cancelled(applied).await
                    {
                        return Err(outcome_lost(request, detail));
                    }
                }
                Ok(outcome)
            }
            Err(CallError::NotSent(detail)) => Err(Failed::Retryable(Error::NotSent { to: leader, detail })),
            Err(CallError::Foreign(detail)) => Err(Failed::Final(Error::ForeignCluster { detail })),
            Err(CallError::Lost(detail)) => Err(outcome_lost(request, detail)),
        }
    }
}

/// Decodes a remote leader's response.
fn outcome_of(request: &Request, payload: &bytes::Bytes) -> Result<Outcome, Failed> {
    let reply = codec::decode(payload).map_err(|error| outcome_lost(request, error.to_string()))?;
    let failure = match reply {
        Response::Applied { id, response } => {
            return Ok(Outcome::Applied { id, response: payload.slice_ref(response) });
        }
        Response::ReadIndex(index) => return Ok(Outcome::ReadIndex(index)),
        Response::Done => return Ok(Outcome::Done),
        Response::NotLeader(_) => return Err(Failed::Retryable(Error::NoLeader)),
        Response::Failed(failure) => failure,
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
