//! Injects the effects of a change of the Raft leader into one chosen request of a member.

use bytes::Bytes;
use parking_lot::Mutex;
use store_client::{Error, Outage};

use crate::machine::command::Command;
use crate::member::{Handle, LEADER_CHANGED};

/// What happens to a request. A read fails in the same way, and each fault makes a watch miss changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// No leader is elected in time.
    Refused,
    /// The write is applied, but its response is lost.
    Applied,
    /// The write times out, and is applied only by [`Faults::deliver_late`].
    Late,
    /// The leader's log is full, so it is about to hand over.
    LeaderFull,
}

impl Fault {
    fn error(self) -> Error {
        match self {
            Self::Refused => Error::Outage(Outage::NoLeader),
            Self::Applied | Self::Late => Error::Timeout(LEADER_CHANGED.to_owned()),
            Self::LeaderFull => Error::NoSpace(String::new()),
        }
    }
}

/// The kinds of requests that sessions, locks and elections make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Request {
    Grant,
    Renew,
    Revoke,
    Txn,
    Read,
    Watch,
}

#[derive(Default)]
pub(in crate::member) struct Faults(Mutex<State>);

#[derive(Default)]
struct State {
    /// The fault, and the number of requests that succeed before it.
    planned: Option<(Fault, usize)>,
    hit: Option<Request>,
    late: Option<Bytes>,
}

impl Faults {
    pub(super) fn plan(&self, fault: Fault, after: usize) {
        *self.0.lock() = State { planned: Some((fault, after)), ..State::default() };
    }

    /// Returns the request that has met the fault.
    pub(super) fn hit(&self) -> Option<Request> {
        self.0.lock().hit
    }

    /// Applies the late write. Each call applies it again, so that one run covers several arrival times.
    pub(super) async fn deliver_late(&self, member: &Handle) {
        let late = self.0.lock().late.clone();
        if let Some(command) = late {
            member.raft().propose(command).await.unwrap();
        }
    }

    pub(in crate::member) async fn write(
        &self,
        member: &Handle,
        command: &Command,
        bytes: &Bytes,
    ) -> Result<(), Error> {
        let request = match command {
            Command::LeaseGrant { .. } => Request::Grant,
            Command::LeaseRenew(_) => Request::Renew,
            Command::LeaseRevoke(_) => Request::Revoke,
            Command::Txn(_) => Request::Txn,
            _ => return Ok(()),
        };
        let Some(fault) = self.next(request) else { return Ok(()) };
        match fault {
            Fault::Refused | Fault::LeaderFull => {}
            Fault::Applied => drop(member.raft().propose(bytes.clone()).await.unwrap()),
            Fault::Late => self.0.lock().late = Some(bytes.clone()),
        }
        Err(fault.error())
    }

    pub(in crate::member) fn read(&self) -> Result<(), Error> {
        self.next(Request::Read).map_or(Ok(()), |fault| Err(fault.error()))
    }

    pub(in crate::member) fn breaks_watch(&self) -> bool {
        self.next(Request::Watch).is_some()
    }

    fn next(&self, request: Request) -> Option<Fault> {
        let mut state = self.0.lock();
        let (fault, after) = state.planned.take()?;
        if after > 0 {
            state.planned = Some((fault, after - 1));
            return None;
        }
        state.hit = Some(request);
        Some(fault)
    }
}
