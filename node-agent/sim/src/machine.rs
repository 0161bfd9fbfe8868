//! The in-memory machine and its control interface.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Taint;
use node_agent::sys::{Clock, kernel};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::state::{Event, PodRef, State};

/// Configuration of a simulated node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Name of the Node.
    pub name: String,
    /// The Node's InternalIP. Nothing listens on it.
    pub address: IpAddr,
    /// Labels besides the well-known ones and [`SIMULATED`](crate::SIMULATED).
    pub labels: BTreeMap<String, String>,
    /// Taints set at registration.
    pub taints: Vec<Taint>,
    /// Number of CPUs. Default: 32.
    pub cpus: u64,
    /// Memory. Default: 128 GiB.
    pub memory_bytes: u64,
    /// Maximum number of pods. Default: 110.
    pub pods_max: u32,
    /// The wall clock. Defaults to the system clock. Use [`Clock::tokio`] with paused time.
    #[doc(hidden)]
    pub clock: Clock,
    /// Backing storage for volumes. By default, volumes have no files.
    #[doc(hidden)]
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
    /// Creates options with default values.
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

/// The machine of a simulated node. Cheap to clone; clones share state.
#[derive(Clone)]
pub struct Machine(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub options: Options,
    state: Mutex<State>,
    /// Holds the mounts, which outlive an agent but not a power loss.
    pub kernel: Mutex<Arc<kernel::Fake>>,
    observers: Mutex<Vec<Observer>>,
    /// Wakes all waiters when a container exits or its exit is rescheduled.
    pub changed: Notify,
    pub powered_off: Notify,
}

impl Machine {
    /// Creates a powered-on machine with no pods.
    pub fn new(options: Options) -> Self {
        let (changed, powered_off) = (Notify::new(), Notify::new());
        Self(Arc::new(Inner {
            options,
            state: Mutex::default(),
            kernel: Mutex::default(),
            observers: Mutex::default(),
            changed,
            powered_off,
        }))
    }

    /// Returns the Node's name.
    pub fn name(&self) -> &str {
        &self.0.options.name
    }

    /// Returns the Node's address.
    pub fn address(&self) -> IpAddr {
        self.0.options.address
    }

    /// Calls `observer` for every subsequent event, in order. The observer must not call back into this
    /// machine.
    pub fn observe(&self, observer: impl Fn(&Event) + Send + Sync + 'static) {
        self.0.observers.lock().push(Box::new(observer));
    }

    /// Simulates a power loss, terminating all containers and the agent. Running a new agent reboots the
    /// machine.
    pub fn power_off(&self) {
        self.with(|state, now| {
            state.is_off = true;
            for id in state.sandboxes.keys().copied().collect::<Vec<_>>() {
                state.stop_sandbox(id, now);
            }
        });
        *self.0.kernel.lock() = Arc::default();
        self.0.powered_off.notify_waiters();
    }

    /// Whether the machine is powered on, regardless of whether an agent is running.
    pub fn is_on(&self) -> bool {
        !self.0.state.lock().is_off
    }

    /// Returns the boot ID that the agent reports.
    #[doc(hidden)]
    pub fn boot_id(&self) -> String {
        format!("{}-{}", self.name(), self.0.state.lock().boots)
    }

    /// Whether the Node has been assigned a pod CIDR, which it needs to become ready.
    pub fn has_pod_cidr(&self) -> bool {
        !self.0.state.lock().pod_cidrs.is_empty()
    }

    /// Returns the pods that have a running container, oldest first.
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

    /// Advances the state to the current time, runs `work` on it, and notifies waiters and observers.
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
