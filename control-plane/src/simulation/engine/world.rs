//! Hosts, and the time that passes on them.

use std::net::IpAddr;

use futures::future::BoxFuture;

use super::ambient;
use super::limits::IDLE_MS;
use super::network::Network;
use super::process::Process;

/// A host of a [`World`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostId(pub(crate) usize);

/// Hosts on one network. Nothing happens but in [`World::step`].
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
    idle_ms: u64,
    ahead_ms: i64,
    memory_bytes: i64,
}

impl World {
    /// No hosts yet. From now on the clocks of [`ambient`] run on this thread.
    pub fn new(seed: u64) -> Self {
        ambient::set_time(0, 0);
        Self { now_ms: 0, hosts: Vec::new(), network: Network::new(seed), has_input: Vec::new() }
    }

    /// Adds a host on which nothing runs.
    pub fn add(&mut self, address: IpAddr) -> HostId {
        self.network.add(address);
        self.hosts.push(Host { idle_ms: IDLE_MS, ..Host::default() });
        HostId(self.hosts.len() - 1)
    }

    /// Milliseconds since the beginning.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The links.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Starts a task on a host, and a process for it if none runs.
    pub fn spawn(&mut self, id: HostId, task: impl FnOnce() -> BoxFuture<'static, ()>) {
        self.on(id, |host, now_ms, _| {
            host.starts += u64::from(host.process.is_none());
            host.process.get_or_insert_with(|| Process::new(now_ms)).handle().spawn(task());
        });
    }

    /// Runs work on a host, with its clocks and its account of memory.
    pub fn enter<T>(&mut self, id: HostId, work: impl FnOnce() -> T) -> T {
        self.on(id, |host, _, _| {
            let _entered = host.process.as_ref().map(|process| process.handle().enter());
            work()
        })
    }

    /// Ends the process of a host at once, which closes its connections.
    pub fn kill(&mut self, id: HostId) {
        self.on(id, |host, _, _| {
            host.is_paused = false;
            host.process.take().map(Process::kill)
        });
    }

    /// Stops the process of a host, as SIGSTOP does. The host still takes connections and packets.
    pub fn pause(&mut self, id: HostId) {
        self.hosts[id.0].is_paused = self.is_running(id);
    }

    /// Lets a paused process go on. All timers that it has missed fire at once.
    pub fn resume(&mut self, id: HostId) {
        self.on(id, |host, now_ms, _| {
            if let (true, Some(process)) = (std::mem::take(&mut host.is_paused), &mut host.process) {
                process.skip_to(now_ms);
            }
        });
    }

    /// Sets the wall clock of a host forward, or back.
    pub fn shift_clock(&mut self, id: HostId, by_ms: i64) {
        self.hosts[id.0].ahead_ms += by_ms;
    }

    /// Overrides [`IDLE_MS`] for a host. A longer time makes it cheaper, and delays what its timers send.
    pub fn set_idle_ms(&mut self, id: HostId, idle_ms: u64) {
        self.hosts[id.0].idle_ms = idle_ms;
    }

    /// Whether a host has a process that is not paused.
    pub fn is_running(&self, id: HostId) -> bool {
        self.hosts[id.0].process.is_some() && !self.hosts[id.0].is_paused
    }

    /// How many processes a host has had.
    pub fn starts(&self, id: HostId) -> u64 {
        self.hosts[id.0].starts
    }

    /// The tasks that are alive on a host.
    pub fn tasks(&self, id: HostId) -> usize {
        self.hosts[id.0].process.as_ref().map_or(0, |process| process.handle().metrics().num_alive_tasks())
    }

    /// How much more a host has allocated than it has freed, if the allocator tells [`ambient::allocated`].
    pub fn memory_bytes(&self, id: HostId) -> i64 {
        self.hosts[id.0].memory_bytes
    }

    /// Whether a process has called `spawn_blocking`. It then remembers a thread, which would be missing after a fork.
    pub fn has_used_threads(&self) -> bool {
        self.hosts.iter().filter_map(|host| host.process.as_ref()).any(Process::has_used_threads)
    }

    /// Lets one millisecond pass. `running` is told which host runs next.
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
