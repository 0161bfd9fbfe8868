//! A machine in memory, and what can be done to it from outside.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Taint;
use node_agent::sys::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::state::{Event, PodRef, State};

/// What a simulated node is like.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the Node.
    pub name: String,
    /// Its InternalIP. Nothing listens there.
    pub address: IpAddr,
    /// Labels besides the well-known ones and [`SIMULATED`](crate::SIMULATED).
    pub labels: BTreeMap<String, String>,
    /// Taints with which it registers.
    pub taints: Vec<Taint>,
    /// Processors. Default: 32.
    pub cpus: u64,
    /// Memory. Default: 128 GiB.
    pub memory_bytes: u64,
    /// Pods it takes. Default: 110.
    pub pods_max: u32,
    /// The wall clock. Default: the system's; with paused time take [`Clock::tokio`].
    pub clock: Clock,
    /// Where volumes have real files. Default: nowhere.
    pub disk: Option<Disk>,
}

/// A directory in which the agent sets up volumes as on a real node, except that it mounts nothing.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The agent's root directory.
    pub root_dir: PathBuf,
    /// How long a deleted local volume stays in the trash.
    pub trash_seconds: u64,
}

impl Options {
    /// With the defaults.
    pub fn new(name: impl Into<String>, address: IpAddr) -> Self {
        Self {
            name: name.into(),
            address,
            labels: BTreeMap::new(),
            taints: Vec::new(),
            cpus: 32,
            memory_bytes: 128 << 30,
            pods_max: node_agent::limits::PODS_MAX,
            clock: Clock::System,
            disk: None,
        }
    }
}

type Observer = Box<dyn Fn(&Event) + Send + Sync>;

/// The machine of a simulated node. Cheap to clone; clones are the same machine.
#[derive(Clone)]
pub struct Machine(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub options: Options,
    state: Mutex<State>,
    observers: Mutex<Vec<Observer>>,
    /// Wakes all who wait when a container has exited, or will do so sooner than known.
    pub changed: Notify,
    pub powered_off: Notify,
}

impl Machine {
    /// A machine that is on, with nothing running.
    pub fn new(options: Options) -> Self {
        let (changed, powered_off) = (Notify::new(), Notify::new());
        Self(Arc::new(Inner {
            options,
            state: Mutex::default(),
            observers: Mutex::default(),
            changed,
            powered_off,
        }))
    }

    /// Name of its Node.
    pub fn name(&self) -> &str {
        &self.0.options.name
    }

    /// Address of its Node.
    pub fn address(&self) -> IpAddr {
        self.0.options.address
    }

    /// Tells `observer` of everything that happens from now on, in order. It must not call this machine.
    pub fn observe(&self, observer: impl Fn(&Event) + Send + Sync + 'static) {
        self.0.observers.lock().push(Box::new(observer));
    }

    /// Cuts the power: all containers end, and so does the agent. The next agent starts the machine again.
    pub fn power_off(&self) {
        self.with(|state, now| {
            state.is_off = true;
            for id in state.sandboxes.keys().copied().collect::<Vec<_>>() {
                state.stop_sandbox(id, now);
            }
        });
        self.0.powered_off.notify_waiters();
    }

    /// Whether it has power, whatever has become of its agent.
    pub fn is_on(&self) -> bool {
        !self.0.state.lock().is_off
    }

    /// Whether its Node was given addresses for pods. Without them it is not ready.
    pub fn has_pod_cidr(&self) -> bool {
        !self.0.state.lock().pod_cidrs.is_empty()
    }

    /// The pods in which a container runs, the oldest first.
    pub fn running(&self) -> Vec<PodRef> {
        self.with(|state, _| {
            let runs = |id: &u64| state.containers.values().any(|c| c.sandbox == *id && c.is_running());
            state
                .sandboxes
                .iter()
                .filter(|(id, _)| runs(id))
                .map(|(_, sandbox)| sandbox.pod.clone())
                .collect()
        })
    }

    pub(crate) fn has_disk(&self) -> bool {
        self.0.options.disk.is_some()
    }

    /// Works on the state as it is by now, then tells who has to know what has happened.
    pub(crate) fn with<R>(&self, work: impl FnOnce(&mut State, Timestamp) -> R) -> R {
        let mut state = self.0.state.lock();
        let (now, next_exit) = (self.0.options.clock.now(), state.next_exit());
        state.advance(now);
        let result = work(&mut state, now);
        state.advance(now);
        let events = std::mem::take(&mut state.events);
        if !events.is_empty() || state.next_exit() != next_exit {
            self.0.changed.notify_waiters();
        }
        for (at, pod, kind) in events {
            let event = Event { node: self.name().to_owned(), at, pod, kind };
            self.0.observers.lock().iter().for_each(|observer| observer(&event));
        }
        result
    }
}
