//! Devices that device plugins offer as extended resources, such as `nvidia.com/gpu`.
//!
//! ```text
//! plugin ──Register──▶ kubelet.sock ──ListAndWatch──▶ capacity and allocatable of the Node ──▶ the scheduler sends a pod
//!        pod admission: devices are counted ──▶ before the sandbox: Allocate ──▶ pod termination: devices are released
//! ```
//!
//! A device is never assigned to two pods. Assignments are checkpointed before use, so they survive an agent
//! restart. While a plugin is disconnected, for example after a restart or reboot, its pods keep running and
//! new pods wait.
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`] | pure: how many devices a pod needs, and which it gets |
//! | [`plugin`] | calls to a plugin |
//! | [`registration`] | plugin registration and disconnection |
//! | [`allocate`] | allocates devices to containers |

pub mod allocate;
#[cfg(test)]
mod fake;
pub mod plan;
pub mod plugin;
pub mod registration;

use std::{collections::BTreeMap, path::PathBuf};

use k8s_openapi::api::core::v1::{Pod, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::{plan::Ids, plugin::Plugin};
use crate::{
    Options,
    checkpoint::{self, Checkpoints},
    keyed_mutex::KeyedMutex,
    limits,
    sys::socket::CallError,
};

/// An error allocating devices to a pod.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("device plugin of {0}")]
    Plugin(String, #[source] Box<Error>),
    #[error("it is not registered")]
    NotRegistered,
    #[error("requested number of devices unavailable for {0}. Requested: {1}, Available: {2}")]
    Unavailable(String, usize, usize),
    #[error("Allocate returned no container response")]
    EmptyResponse,
    #[error("corrupt checkpoint")]
    Base64(#[from] base64::DecodeError),
    #[error("corrupt checkpoint")]
    Protobuf(#[from] prost::DecodeError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
}

/// The node's device plugins and device assignments.
pub struct Plugins {
    /// The plugin and devices of each extended resource, keyed by resource name.
    resources: watch::Sender<BTreeMap<String, Resource>>,
    /// Checkpoint of the resources and devices that plugins provide.
    resources_file: PathBuf,
    /// Each pod's assignments, keyed by resource name.
    assigned: Checkpoints<BTreeMap<String, Assignment>>,
    /// Number of devices that admitted pods need, by pod UID and resource.
    promised: Mutex<BTreeMap<String, BTreeMap<String, usize>>>,
    /// Serializes device selection per resource.
    choosing: KeyedMutex<String>,
    /// The tokens that disconnect the plugins found by the plugin watcher, by registration socket.
    discovered: Mutex<BTreeMap<PathBuf, CancellationToken>>,
    arrivals: mpsc::Sender<Plugin>,
}

/// The devices of one plugin.
#[derive(Clone, Debug, Default)]
struct Resource {
    /// `None` while the plugin is disconnected.
    plugin: Option<Plugin>,
    /// All device IDs. Cleared when a disconnected plugin's grace period expires.
    all: Ids,
    healthy: Ids,
    /// The NUMA nodes of each device that has any, as last reported.
    numa_nodes: BTreeMap<String, Vec<i64>>,
}

/// The devices of one extended resource that are assigned to a pod.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Assignment {
    /// The kernel's boot ID at the time of allocation. A different ID indicates a reboot, which invalidates
    /// the plugin's device setup.
    boot_id: String,
    /// Whether the plugin required `PreStartContainer`. Applies while it is disconnected.
    pre_start: bool,
    containers: BTreeMap<String, AssignedDevices>,
    /// The NUMA nodes of each device at the time of allocation.
    #[serde(default)]
    numa_nodes: BTreeMap<String, Vec<i64>>,
}

/// The devices of one extended resource that are assigned to a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AssignedDevices {
    ids: Ids,
    /// The plugin's `Allocate` response, as base64-encoded protobuf.
    response: String,
}

/// The node's device counts for one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// The total number of devices.
    pub capacity: usize,
    /// The number of healthy devices.
    pub allocatable: usize,
}

impl Plugins {
    /// Restores the state from checkpoints, with all plugins disconnected. Pass the receiver to
    /// [`registration::run`].
    pub fn load(options: &Options) -> (Self, mpsc::Receiver<Plugin>) {
        let resources_file = options.root_dir.join("device_plugins.json");
        let known: BTreeMap<String, Ids> = checkpoint::read(&resources_file).unwrap_or_default();
        let resources = known.into_iter().map(|(name, all)| (name, Resource { all, ..Resource::default() }));
        let (arrivals, arrived) = mpsc::channel(limits::PLUGINS_MAX);
        let plugins = Self {
            resources: watch::Sender::new(resources.collect()),
            resources_file,
            assigned: Checkpoints::load(options.pods_dir(), "devices.json"),
            promised: Mutex::default(),
            choosing: KeyedMutex::default(),
            discovered: Mutex::default(),
            arrivals,
        };
        (plugins, arrived)
    }

    /// Returns the device counts for Node status, by resource.
    pub fn counts(&self) -> BTreeMap<String, Count> {
        let count = |of: &Resource| Count { capacity: of.all.len(), allocatable: of.healthy.len() };
        self.resources.borrow().iter().map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// The healthy devices, by resource.
    pub fn healthy(&self) -> BTreeMap<String, Ids> {
        self.resources.borrow().iter().map(|(name, of)| (name.clone(), of.healthy.clone())).collect()
    }

    /// Returns the NUMA nodes that a device is attached to. Those of an assigned device are known even if its
    /// plugin has not registered yet, or no longer lists it.
    pub fn numa_nodes(&self, resource: &str, id: &str) -> Vec<i64> {
        let listed = self.resources.borrow().get(resource).and_then(|of| of.numa_nodes.get(id).cloned());
        let assigned = || {
            self.assigned
                .with_all(|pods| pods.values().find_map(|has| has.get(resource)?.numa_nodes.get(id).cloned()))
        };
        listed.or_else(assigned).unwrap_or_default()
    }

    /// Subscribes to changes in devices or their health.
    pub fn changes(&self) -> Changes {
        Changes(self.resources.subscribe())
    }

    /// Reserves devices for a new pod, or fails if too few are available. Extended resources without a plugin
    /// are tracked only by the scheduler.
    pub fn admit(&self, uid: &str, pod: &Pod) -> Result<(), Error> {
        let mut promised = self.promised.lock();
        let demands = plan::demands(pod);
        for (name, requested) in &demands {
            let Some(resource) = self.resources.borrow().get(name).cloned() else { continue };
            // Assume that a disconnected plugin will return with all its devices.
            let usable = if resource.plugin.is_some() { resource.healthy } else { resource.all };
            let has_them = |uid: &str| self.assigned.get(uid).is_some_and(|has| has.contains_key(name));
            let waiting = promised.iter().filter(|(other, _)| *other != uid && !has_them(other));
            let awaited: usize = waiting.filter_map(|(_, demands)| demands.get(name)).sum();
            let available =
                usable.difference(&self.assigned_to_others(name, uid)).count().saturating_sub(awaited);
            if available < *requested {
                return Err(Error::Unavailable(name.clone(), *requested, available));
            }
        }
        promised.insert(uid.to_owned(), demands);
        Ok(())
    }

    /// Restores the reservation of a pod admitted before an agent restart.
    pub fn keep(&self, uid: &str, pod: &Pod) {
        self.promised.lock().insert(uid.to_owned(), plan::demands(pod));
    }

    /// Whether a pod has devices.
    pub fn holds(&self, uid: &str) -> bool {
        self.assigned.contains(uid)
    }

    /// Returns the UIDs of the pods that have devices or a reservation.
    pub fn holders(&self) -> Vec<String> {
        let mut uids = self.assigned.uids();
        let promised = self.promised.lock();
        uids.extend(promised.iter().filter(|(_, demands)| !demands.is_empty()).map(|(uid, _)| uid.clone()));
        uids
    }

    /// Releases a pod's devices.
    pub fn release(&self, uid: &str) {
        self.promised.lock().remove(uid);
        self.assigned.remove(uid);
    }

    /// The devices of a container, by resource.
    pub fn of_container(&self, uid: &str, container: &str) -> BTreeMap<String, Ids> {
        let all = self.assigned.get(uid).unwrap_or_default().into_iter();
        all.filter_map(|(name, mut assignment)| Some((name, assignment.containers.remove(container)?.ids)))
            .collect()
    }

    /// Returns the health of a container's devices, for its status.
    pub fn health(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let devices = self.of_container(uid, container);
        let resources = self.resources.borrow();
        let status = |(name, ids): (String, Ids)| {
            let present = resources.get(&name).filter(|resource| resource.plugin.is_some());
            let row = |id: String| {
                let health = present
                    .map_or("Unknown", |of| if of.healthy.contains(&id) { "Healthy" } else { "Unhealthy" });
                ResourceHealth { health: Some(health.to_owned()), message: None, resource_id: id }
            };
            ResourceStatus { resources: Some(ids.into_iter().map(row).collect()), name }
        };
        devices.into_iter().map(status).collect()
    }

    /// Returns the devices of a resource that are assigned to pods other than `uid`.
    fn assigned_to_others(&self, resource: &str, uid: &str) -> Ids {
        self.assigned.with_all(|pods| {
            let others =
                pods.iter().filter(|(other, _)| *other != uid).filter_map(|(_, has)| has.get(resource));
            others
                .flat_map(|has| has.containers.values())
                .flat_map(|granted| granted.ids.iter().cloned())
                .collect()
        })
    }
}

/// A subscription to device changes.
pub struct Changes(watch::Receiver<BTreeMap<String, Resource>>);

impl Changes {
    /// Waits for the next change. Cancel-safe.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            // The channel closes only when the agent shuts down, so no further change will arrive.
            std::future::pending::<()>().await;
        }
    }
}
