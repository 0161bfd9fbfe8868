//! What a machine has: pods with their sandboxes and containers. Pure: time is passed in.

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

/// Something that happened on a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The machine's name.
    pub node: String,
    /// When. A container that exits while no agent runs is reported at the next call to the machine.
    pub at: Timestamp,
    /// To which pod.
    pub pod: PodRef,
    /// What.
    pub kind: EventKind,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The pod has its addresses.
    SandboxStarted,
    /// Nothing runs in it any more, and its addresses are free.
    SandboxStopped,
    /// A container runs.
    ContainerStarted {
        /// Its name in the pod.
        name: String,
    },
    /// It has ended.
    ContainerStopped {
        /// Its name in the pod.
        name: String,
        /// How.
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
    /// Those of its sandbox; none with the node's network.
    pub addresses: Vec<IpAddr>,
}

#[derive(Default)]
pub(crate) struct State {
    pub is_off: bool,
    pub boots: u64,
    pub pod_cidrs: Vec<IpNet>,
    pub images: BTreeSet<String>,
    /// By ID, which grows.
    pub sandboxes: BTreeMap<u64, Sandbox>,
    pub containers: BTreeMap<u64, Container>,
    /// By the pod's UID.
    pub files: BTreeMap<String, Files>,
    /// UIDs of the pods with a change that the agent has not heard of.
    pub changed: BTreeSet<String>,
    /// What observers have not heard of. It is emptied after every call.
    pub events: Vec<(Timestamp, PodRef, EventKind)>,
    last_id: u64,
    /// Addresses are given in turn, so that one that was freed rests for a while.
    last_host: u8,
    /// When containers that run will exit, with their IDs.
    exits: BTreeSet<(Timestamp, u64)>,
}

/// What the agent would have on disk of a pod.
#[derive(Default)]
pub(crate) struct Files {
    /// Only of a pod that was resized: the others have what their specification says.
    pub record: Option<Box<Record>>,
    pub ready_after: Option<Duration>,
    /// How the containers that are about to be created will behave, by name.
    pub behaviors: Vec<(String, Behavior)>,
}

pub(crate) struct Sandbox {
    pub pod: PodRef,
    pub is_ready: bool,
    /// What never changes of its status, encoded: that takes a fraction of the memory.
    pub status: Box<[u8]>,
}

pub(crate) struct Container {
    pub sandbox: u64,
    pub name: String,
    pub behavior: Behavior,
    pub started_at: Option<Timestamp>,
    /// When it exits or has exited, and with which code.
    pub exit: Option<(Timestamp, i32)>,
    pub has_exited: bool,
    /// As that of a sandbox.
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

    /// One free address of each pod CIDR. Only the first 256 of a range are used: more than a node has pods.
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

    /// Kills what runs in it.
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

    /// False unless it is there and has never run.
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

    /// Makes a container exit at a time, unless it does so earlier.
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

    /// Ends the containers whose time has come.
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
        // The agent has asked for all else, and looks when its call returns.
        if matches!(kind, EventKind::ContainerStopped { .. }) {
            self.changed.insert(pod.uid.clone());
        }
        self.events.push((at, pod.clone(), kind));
    }
}

/// The `n`th address of a range, unless that is the network's, its gateway's or its broadcast address.
fn host(range: &IpNet, n: u8) -> Option<IpAddr> {
    let address: IpAddr = match range.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | u32::from(n)).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | u128::from(n)).into(),
    };
    let host_bits = u32::from(range.max_prefix_len() - range.prefix_len()).min(8);
    (2..(1 << host_bits) - 1).contains(&u32::from(n)).then_some(address)
}
