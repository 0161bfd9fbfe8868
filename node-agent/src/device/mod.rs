//! Devices that device plugins offer as extended resources, such as `nvidia.com/gpu`.
//!
//! ```text
//! plugin ──Register──▶ kubelet.sock ──ListAndWatch──▶ capacity and allocatable of the Node ──▶ the scheduler sends a pod
//!        pod is admitted: devices are counted ──▶ its first container starts: they are chosen, Allocate ──▶ the pod ends: they are free
//! ```
//!
//! No device belongs to two pods. Which pod has which is in a checkpoint before any container gets it, so a new agent knows. While a plugin is away,
//! as after a start of the agent or the machine, its pods run on and new ones wait for it.
//!
//! | module | is |
//! |---|---|
//! | [`plan`] | pure: how many devices a pod needs, and which it gets |
//! | [`plugin`] | calls to a plugin |
//! | [`registration`] | plugins that come and go |
//! | [`allocate`] | giving devices to containers |

pub mod allocate;
pub mod plan;
pub mod plugin;
pub mod registration;

use std::{collections::BTreeMap, path::PathBuf};

use k8s_openapi::api::core::v1::{Pod, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use self::{plan::Ids, plugin::Plugin};
use crate::{
    Options,
    checkpoint::{self, Checkpoints},
    keyed_mutex::KeyedMutex,
    limits,
    sys::socket::CallError,
};

/// Why a pod does not get its devices.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("device plugin of {0}")]
    Plugin(String, #[source] Box<Error>),
    #[error("it is not registered")]
    NotRegistered,
    #[error("requested number of devices unavailable for {0}. Requested: {1}, Available: {2}")]
    Unavailable(String, usize, usize),
    #[error("Allocate answered for no container")]
    EmptyResponse,
    #[error("damaged checkpoint")]
    Base64(#[from] base64::DecodeError),
    #[error("damaged checkpoint")]
    Protobuf(#[from] prost::DecodeError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Checkpoint(#[from] checkpoint::Error),
}

/// The device plugins of this node, and who has their devices.
pub struct Plugins {
    /// By the name of the resource.
    resources: watch::Sender<BTreeMap<String, Resource>>,
    /// Where the next agent finds which resources are of plugins.
    resources_file: PathBuf,
    /// For each pod, by the name of the resource.
    assigned: Checkpoints<BTreeMap<String, Assignment>>,
    /// How many devices admitted pods need, by UID and resource.
    promised: Mutex<BTreeMap<String, BTreeMap<String, usize>>>,
    /// One pod chooses among the devices of a resource at a time.
    choosing: KeyedMutex<String>,
    arrivals: mpsc::Sender<Plugin>,
}

/// The devices of one plugin.
#[derive(Clone, Debug, Default)]
struct Resource {
    /// None while it is away.
    plugin: Option<Plugin>,
    /// Empty once it has been away for too long.
    all: Ids,
    healthy: Ids,
}

/// What a pod has of one resource.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Assignment {
    /// What the plugin has prepared is lost when the machine starts again.
    boot_id: String,
    /// The plugin wants to be called before each start of a container.
    pre_start: bool,
    containers: BTreeMap<String, Granted>,
}

/// What one container has of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Granted {
    ids: Ids,
    /// The plugin's answer to `Allocate`, as protobuf in base64.
    response: String,
}

/// How many devices of a resource the node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// All.
    pub capacity: usize,
    /// The healthy ones.
    pub allocatable: usize,
}

impl Plugins {
    /// As the last agent left them, with every plugin away. The receiver is for [`registration::run`].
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
            arrivals,
        };
        (plugins, arrived)
    }

    /// What the Node says, by resource.
    pub fn counts(&self) -> BTreeMap<String, Count> {
        let count = |of: &Resource| Count { capacity: of.all.len(), allocatable: of.healthy.len() };
        self.resources.borrow().iter().map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// The healthy devices, by resource.
    pub fn healthy(&self) -> BTreeMap<String, Ids> {
        self.resources.borrow().iter().map(|(name, of)| (name.clone(), of.healthy.clone())).collect()
    }

    /// To learn when devices or their health have changed.
    pub fn changes(&self) -> Changes {
        Changes(self.resources.subscribe())
    }

    /// Promises a new pod its devices, if so many are left. Extended resources that no plugin offers are only the scheduler's to count.
    pub fn admit(&self, uid: &str, pod: &Pod) -> Result<(), Error> {
        let mut promised = self.promised.lock();
        let demands = plan::demands(pod);
        for (name, requested) in &demands {
            let Some(resource) = self.resources.borrow().get(name).cloned() else { continue };
            // A plugin that is away is expected back with all its devices.
            let usable = if resource.plugin.is_some() { resource.healthy } else { resource.all };
            let has_them = |uid: &str| self.assigned.get(uid).is_some_and(|has| has.contains_key(name));
            let waiting = promised.iter().filter(|(other, _)| *other != uid && !has_them(other));
            let awaited: usize = waiting.filter_map(|(_, demands)| demands.get(name)).sum();
            let available = usable.difference(&self.taken(name, uid)).count().saturating_sub(awaited);
            if available < *requested {
                return Err(Error::Unavailable(name.clone(), *requested, available));
            }
        }
        promised.insert(uid.to_owned(), demands);
        Ok(())
    }

    /// Takes note of a pod that an earlier agent admitted.
    pub fn keep(&self, uid: &str, pod: &Pod) {
        self.promised.lock().insert(uid.to_owned(), plan::demands(pod));
    }

    /// Whether a pod has devices.
    pub fn holds(&self, uid: &str) -> bool {
        self.assigned.contains(uid)
    }

    /// The pod uses its devices no more.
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

    /// How they are, for the status of the container.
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

    /// The devices of a resource that other pods than this one have.
    fn taken(&self, resource: &str, uid: &str) -> Ids {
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

/// Tells of changes among the devices.
pub struct Changes(watch::Receiver<BTreeMap<String, Resource>>);

impl Changes {
    /// Waits for the next one. Cancel-safe.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            // The agent has ended.
            std::future::pending::<()>().await;
        }
    }
}
