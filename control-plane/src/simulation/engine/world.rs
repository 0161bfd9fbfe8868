//! Simulated hosts and virtual time.

use std::net::IpAddr;

use futures::future::BoxFuture;

use super::ambient;
use super::limits::IDLE_MS;
use super::network::Network;
use super::process::Process;

/// A host of a [`World`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostId(pub(crate) usize);

/// Hosts on one network. They run only during [`World::step`].
pub struct World {
    now_ms: u64,
    hosts: Vec<Host>,
    network: Network,
    has_input: Vec<bool>,
}

#[derive(Default)]
struct Host {
    process: Option<Process>,
    starts: u64,
    is_paused: bool,
    has_signals: bool,
    idle_ms: u64,
    ahead_ms: i64,
    memory_bytes: i64,
}

impl World {
    /// Creates an empty world and activates the [`ambient`] clocks on this thread.
    pub fn new(seed: u64) -> Self {
        ambient::set_time(0, 0);
        Self { now_ms: 0, hosts: Vec::new(), network: Network::new(seed), has_input: Vec::new() }
    }

    /// Adds a host without a process.
    pub fn add(&mut self, address: IpAddr) -> HostId {
        self.network.add(address);
        self.hosts.push(Host { idle_ms: IDLE_MS, ..Host::default() });
        HostId(self.hosts.len() - 1)
    }

    /// Milliseconds since the simulation started.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns the simulated network.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Spawns a task on a host, starting its process if necessary.
    pub fn spawn(&mut self, id: HostId, task: impl FnOnce() -> BoxFuture<'static, ()>) {
        self.on(id, |host, now_ms, _| {
            host.starts += u64::from(host.process.is_none());
            host.process.get_or_insert_with(|| Process::new(now_ms, host.has_signals)).handle().spawn(task());
        });
    }

    /// Runs `work` with a host's clocks and memory accounting.
    pub fn enter<T>(&mut self, id: HostId, work: impl FnOnce() -> T) -> T {
        self.on(id, |host, _, _| {
            let _entered = host.process.as_ref().map(|process| process.handle().enter());
            work()
        })
    }

    /// Kills a host's process, which closes its connections.
    pub fn kill(&mut self, id: HostId) {
        self.on(id, |host, _, _| {
            host.is_paused = false;
            host.process.take().map(Process::kill)
        });
    }

    /// Pauses a host's process, as SIGSTOP does. The host still accepts connections and packets.
    pub fn pause(&mut self, id: HostId) {
        self.hosts[id.0].is_paused = self.is_running(id);
    }

    /// Resumes a paused process. All missed timers fire immediately.
    pub fn resume(&mut self, id: HostId) {
        self.on(id, |host, now_ms, _| {
            if let (true, Some(process)) = (std::mem::take(&mut host.is_paused), &mut host.process) {
                process.skip_to(now_ms);
            }
        });
    }

    /// Shifts a host's wall clock forward, or backward if `by_ms` is negative.
    pub fn shift_clock(&mut self, id: HostId, by_ms: i64) {
        self.hosts[id.0].ahead_ms += by_ms;
    }

    /// Overrides [`IDLE_MS`] for a host. A longer interval is cheaper to simulate, but delays timer-driven
    /// packets.
    pub fn set_idle_ms(&mut self, id: HostId, idle_ms: u64) {
        self.hosts[id.0].idle_ms = idle_ms;
    }

    /// Lets a host's processes use `tokio::signal`. This costs a system call each time that the host runs.
    pub(crate) fn enable_signals(&mut self, id: HostId) {
        self.hosts[id.0].has_signals = true;
    }

    /// Whether a host has a process that is not paused.
    pub fn is_running(&self, id: HostId) -> bool {
        self.hosts[id.0].process.is_some() && !self.hosts[id.0].is_paused
    }

    /// Returns the number of process starts on a host.
    pub fn starts(&self, id: HostId) -> u64 {
        self.hosts[id.0].starts
    }

    /// Returns the number of live tasks on a host.
    pub fn tasks(&self, id: HostId) -> usize {
        self.hosts[id.0].process.as_ref().map_or(0, |process| process.handle().metrics().num_alive_tasks())
    }

    /// Returns a host's net allocation in bytes. Requires an allocator that calls [`ambient::allocated`].
    pub fn memory_bytes(&self, id: HostId) -> i64 {
        self.hosts[id.0].memory_bytes
    }

    /// Whether any process has called `spawn_blocking`. Its runtime then references a thread that would not
    /// survive a fork.
    pub fn has_used_threads(&self) -> bool {
        self.hosts.iter().filter_map(|host| host.process.as_ref()).any(Process::has_used_threads)
    }

    /// Advances time by one millisecond. Calls `running` before running each host.
    pub fn step(&mut self, mut running: impl FnMut(HostId)) {
        self.now_ms += 1;
        ambient::set_time(self.now_ms, 0);
        self.network.advance(self.now_ms, &mut self.has_input);
        for id in (0..self.hosts.len()).map(HostId) {
            let host = &self.hosts[id.0];
            let is_due =
                host.process.as_ref().is_some_and(|process| process.ran_ms + host.idle_ms <= self.now_ms);
            if self.has_input[id.0] || is_due && !host.is_paused {
                running(id);
                self.on(id, |host, now_ms, network| match &mut host.process {
                    Some(process) if !host.is_paused => process.run(now_ms, || network.deliver(id)),
                    Some(_) | None => network.deliver(id),
                });
            }
        }
    }

    fn on<T>(&mut self, id: HostId, work: impl FnOnce(&mut Host, u64, &Network) -> T) -> T {
        let (host, network, now_ms) = (&mut self.hosts[id.0], &self.network, self.now_ms);
        ambient::set_time(now_ms, host.ahead_ms);
        let (result, allocated) = ambient::measured(|| network.enter(id, || work(host, now_ms, network)));
        host.memory_bytes += allocated;
        result
    }
}
