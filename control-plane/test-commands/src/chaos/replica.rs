//! One instance of the program under test, across its crashes, pauses and restarts.

use std::{
    io,
    net::{Ipv4Addr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use chaos::{Disruption, Failure, Scheduled, limits::RESTART_MS};
use rustix::process::Signal;

use super::{
    instance::Instance,
    limits::PORTS,
    listener::Endpoint,
    process::{Log, Process},
};

pub(super) struct Replica {
    pub(super) index: usize,
    pub(super) instance: Arc<Instance>,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) process: Option<Process>,
    /// When the process must be started or resumed.
    pub(super) recovers_at_ms: Option<u64>,
    pub(super) spawned_ms: u64,
    /// How long the process may be silent after its start before the timeout begins.
    pub(super) grace_ms: u64,
}

impl Replica {
    /// Notices an exit, and starts or resumes the process when that is due.
    pub(super) async fn tick(&mut self, run: &chaos::Shared, log: &Log) -> Result<(), Failure> {
        let now_ms = run.lock().now_ms();
        if let Some(process) = self.process.take_if(Process::has_exited) {
            let status = process.wait().await.map_err(Failure::setup)?;
            run.lock().exited(self.index, &format!("ended with {status}"));
            self.recovers_at_ms = Some(now_ms + RESTART_MS);
        }
        if !self.has_started() && now_ms < self.spawned_ms + self.grace_ms {
            run.lock().stay_busy(0);
        }
        if self.recovers_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_none() {
            return Ok(());
        }
        if let Some(process) = &self.process {
            process.signal(Signal::CONT);
            return Ok(());
        }
        self.endpoint.paths.lock().clear();
        let name = run.lock().name(Some(self.index)).to_owned();
        let process = Process::spawn(&name, self.instance.command(), log)
            .map_err(|why| Failure::setup(format!("cannot start {}: {why}", self.instance.arguments[0])))?;
        (self.process, self.spawned_ms) = (Some(process), now_ms);
        Ok(())
    }

    pub(super) fn disrupt(&mut self, run: &mut chaos::Run, fault: Scheduled) {
        match (fault.how, &self.process) {
            (Disruption::Kill, Some(_)) => self.process = None,
            (Disruption::Pause, Some(process)) => process.signal(Signal::STOP),
            (Disruption::Partition, _) | (_, None) => return,
        }
        self.recovers_at_ms = Some(run.now_ms() + fault.for_ms);
        let name = run.name(Some(self.index)).to_owned();
        run.disrupted(&name, fault);
    }

    pub(super) fn has_started(&self) -> bool {
        self.recovers_at_ms.is_none() && !self.endpoint.paths.lock().is_empty()
    }
}

/// Returns a port that is free, and that no concurrent plan has been given.
pub(super) fn free_port() -> io::Result<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Other instances of this command start elsewhere in the range.
    let next = || NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(std::process::id().wrapping_mul(997));
    let mut ports = PORTS.map(|_| PORTS.start + (next() % PORTS.len() as u32) as u16);
    ports
        .find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .ok_or(io::ErrorKind::AddrInUse.into())
}
