//! A machine's pods, sandboxes and containers. Pure: the caller supplies the time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use ipnet::IpNet;
use jiff::Timestamp;
use node_agent::pod::allocation::Record;

use crate::annotations::Behavior;

/// The exit code of a process that got SIGKILL.
pub(crate) const KILLED: i32 = 137;

/// A sandbox or container lifecycle event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The machine's name.
    pub node: String,
    /// When the event occurred. If a container exits while no agent is running, the event is delivered on the
    /// next call to the machine.
    pub at: Timestamp,
    /// The affected pod.
    pub pod: PodRef,
    /// The event type.
    pub kind: EventKind,
}

/// The type of an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The sandbox started and has its IP addresses.
    SandboxStarted,
    /// The sandbox stopped and released its IP addresses.
    SandboxStopped,
    /// A container started.
    ContainerStarted {
        /// The container name.
        name: String,
    },
    /// A container exited.
    ContainerStopped {
        /// The container name.
        name: String,
        /// The container's exit code.
        exit_code: i32,
    },
}

/// A pod on a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRef {
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// The sandbox's IP addresses. Empty for host network pods.
    pub addresses: Vec<IpAddr>,
}

#[derive(Default)]
pub(crate) struct State {
    pub is_off: bool,
    pub boots: u64,
    pub pod_cidrs: Vec<IpNet>,
    pub images: BTreeSet<String>,
    /// Keyed by ID. IDs increase monotonically.
    pub sandboxes: BTreeMap<u64, Sandbox>,
    pub containers: BTreeMap<u64, Container>,
    /// Keyed by pod UID.
    pub files: BTreeMap<String, Files>,
    /// UIDs of pods with changes not yet reported to the agent.
    pub changed: BTreeSet<String>,
    /// Events not yet delivered to observers. Drained after every call.
    pub events: Vec<(Timestamp, PodRef, EventKind)>,
    last_id: u64,
    /// The host part of the last allocated pod IP address. Round-robin allocation delays the reuse of
    /// addresses.
    last_host: u8,
    /// Scheduled exit times and IDs of running containers.
    exits: BTreeSet<(Timestamp, u64)>,
}

/// The per-pod state that a real agent stores on disk.
#[derive(Default)]
pub(crate) struct Files {
    /// The checkpoint of the pod's allocated resources, stored only for pods that were resized in place.
    /// Other pods use the resources in their spec.
    pub record: Option<Box<Record>>,
    pub ready_after: Option<Duration>,
    /// The behavior of containers that are about to be created, by name.
    pub behaviors: Vec<(String, Behavior)>,
}

pub(crate) struct Sandbox {
    pub pod: PodRef,
    pub is_ready: bool,
    /// The immutable part of the status, encoded to save memory.
    pub status: Box<[u8]>,
}

pub(crate) struct Container {
    pub sandbox: u64,
    pub name: String,
    pub behavior: Behavior,
    pub started_at: Option<Timestamp>,
    /// The scheduled or actual exit time, and the exit code.
    pub exit: Option<(Timestamp, i32)>,
    pub has_exited: bool,
    /// The immutable part of the status, encoded to save memory.
    pub status: Box<[u8]>,
}

impl Container {
    pub(crate) fn is_running(&self) -> bool {
        self.started_at.is_some() && !self.has_exited
    }
}

impl State {
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Picks one free address from each pod CIDR. Only the first 256 addresses are used, which is more than
    /// the maximum number of pods per node.
    pub(crate) fn free_addresses(&mut self) -> Option<Vec<IpAddr>> {
        for _ in 0..=u8::MAX {
            self.last_host = self.last_host.wrapping_add(1);
            let addresses: Option<Vec<IpAddr>> =
                self.pod_cidrs.iter().map(|range| host(range, self.last_host)).collect();
            let is_free = |wanted: &Vec<IpAddr>| {
                self.sandboxes.values().all(|s| !s.is_ready || s.pod.addresses != *wanted)
            };
            if let Some(addresses) = addresses.filter(|all| !all.is_empty()).filter(is_free) {
                return Some(addresses);
            }
        }
        None
    }

    pub(crate) fn add_sandbox(&mut self, id: u64, sandbox: Sandbox, now: Timestamp) {
        self.sandboxes.insert(id, sandbox);
        self.report(id, now, EventKind::SandboxStarted);
    }

    /// Stops a sandbox and kills its containers.
    pub(crate) fn stop_sandbox(&mut self, id: u64, now: Timestamp) {
        let inside: Vec<u64> =
            self.containers.iter().filter(|(_, c)| c.sandbox == id).map(|(id, _)| *id).collect();
        for container in inside {
            self.exit_by(container, now, KILLED);
        }
        self.advance(now);
        if self.sandboxes.get_mut(&id).is_some_and(|sandbox| std::mem::take(&mut sandbox.is_ready)) {
            self.report(id, now, EventKind::SandboxStopped);
        }
    }

    pub(crate) fn remove_sandbox(&mut self, id: u64, now: Timestamp) {
        self.stop_sandbox(id, now);
        self.containers.retain(|_, container| container.sandbox != id);
        self.sandboxes.remove(&id);
    }

    /// Starts a container. Returns false if it does not exist or has already run.
    pub(crate) fn start_container(&mut self, id: u64, now: Timestamp) -> bool {
        let Some(container) =
            self.containers.get_mut(&id).filter(|c| c.started_at.is_none() && !c.has_exited)
        else {
            return false;
        };
        container.started_at = Some(now);
        let (sandbox, name, behavior) = (container.sandbox, container.name.clone(), container.behavior);
        self.report(sandbox, now, EventKind::ContainerStarted { name });
        if let Some(at) = behavior.run_for.and_then(|time| now.checked_add(time).ok()) {
            self.exit_by(id, at, behavior.exit_code);
        }
        true
    }

    /// Schedules a container to exit at `at`, unless an earlier exit is scheduled.
    pub(crate) fn exit_by(&mut self, id: u64, at: Timestamp, code: i32) {
        let is_later = |c: &&mut Container| !c.has_exited && c.exit.is_none_or(|(planned, _)| at < planned);
        let Some(container) = self.containers.get_mut(&id).filter(is_later) else { return };
        if let Some((planned, _)) = container.exit.replace((at, code)) {
            self.exits.remove(&(planned, id));
        }
        self.exits.insert((at, id));
    }

    pub(crate) fn next_exit(&self) -> Option<Timestamp> {
        self.exits.first().map(|(at, _)| *at)
    }

    /// Processes the container exits that are due.
    pub(crate) fn advance(&mut self, now: Timestamp) {
        while let Some((at, id)) = self.exits.first().copied().filter(|(at, _)| *at <= now) {
            self.exits.pop_first();
            let Some(container) = self.containers.get_mut(&id) else { continue };
            container.has_exited = true;
            if let (Some(_), Some((_, exit_code))) = (container.started_at, container.exit) {
                let (sandbox, name) = (container.sandbox, container.name.clone());
                self.report(sandbox, at, EventKind::ContainerStopped { name, exit_code });
            }
        }
    }

    fn report(&mut self, sandbox: u64, at: Timestamp, kind: EventKind) {
        let Some(Sandbox { pod, .. }) = self.sandboxes.get(&sandbox) else { return };
        // Notify the agent only of container exits. It initiates all other changes itself, and reads the
        // state when its call returns.
        if matches!(kind, EventKind::ContainerStopped { .. }) {
            self.changed.insert(pod.uid.clone());
        }
        self.events.push((at, pod.clone(), kind));
    }
}

/// Returns the `n`th address of a CIDR, unless it is the network, gateway or broadcast address.
fn host(range: &IpNet, n: u8) -> Option<IpAddr> {
    let address: IpAddr = match range.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | u32::from(n)).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | u128::from(n)).into(),
    };
    let host_bits = u32::from(range.max_prefix_len() - range.prefix_len()).min(8);
    (2..(1 << host_bits) - 1).contains(&u32::from(n)).then_some(address)
}
