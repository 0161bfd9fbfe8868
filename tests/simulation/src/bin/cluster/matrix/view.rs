//! The parts of the stored objects that the checks read.

use std::collections::BTreeMap;

use api::meta;
use kontiki::simulation::engine::StoredObjects;
use serde_json::Value;

/// The name of the application's Deployment and Service.
pub const APPLICATION: &str = "application";
/// The name of the DaemonSet that is created during the fault.
pub const NEW_PODS: &str = "new";

/// The cluster at one revision. Machines are identified by index.
#[derive(Debug, Default)]
pub struct View {
    pub nodes: BTreeMap<usize, Node>,
    pub pods: Vec<Pod>,
    /// The machines and pod UIDs of the application's ready endpoints.
    pub endpoints: Vec<(usize, String)>,
    /// The number of servers in the `kubernetes` Service.
    pub servers: usize,
    /// The renewal time of each node's Lease, by that node's clock.
    pub renewals: BTreeMap<usize, Value>,
    /// The holder of the controllers' Lease, and its renewal time.
    pub controllers: Option<(usize, Value)>,
}

#[derive(Debug)]
pub struct Node {
    pub is_ready: bool,
    /// Whether the node has a taint other than that of a cordon.
    pub is_tainted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub uid: String,
    pub machine: Option<usize>,
    pub is_ready: bool,
    pub is_terminating: bool,
    pub restarts: u64,
}

impl View {
    pub fn of(objects: &StoredObjects) -> Self {
        let mut view = Self::default();
        for object in objects.iter() {
            match object["kind"].as_str() {
                Some("Node") => view.add_node(object),
                Some("Pod") => view.add_pod(object),
                Some("EndpointSlice") => view.add_endpoints(object),
                Some("Lease") => view.add_lease(object),
                Some(_) | None => {}
            }
        }
        view
    }

    /// The pods of [`APPLICATION`] or [`NEW_PODS`].
    pub fn pods_of(&self, owner: &'static str) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(move |pod| pod.name.starts_with(owner))
    }

    pub fn is_in_service(&self, machine: usize) -> bool {
        self.nodes.get(&machine).is_some_and(|node| node.is_ready && !node.is_tainted)
    }

    /// Describes everything but the renewals in one line, for the trace.
    pub fn summary(&self) -> String {
        let in_service: Vec<_> = self.nodes.keys().filter(|machine| self.is_in_service(**machine)).collect();
        let endpoints: Vec<_> = self.endpoints.iter().map(|(machine, _)| machine).collect();
        let (servers, controllers) = (self.servers, self.controllers.as_ref().map(|(machine, _)| machine));
        format!(
            "nodes {in_service:?}, endpoints {endpoints:?}, {servers} servers, controllers {controllers:?}"
        )
    }

    fn add_node(&mut self, node: &Value) {
        let is_tainted =
            items(&node["spec"]["taints"]).any(|taint| taint["key"] != "node.kubernetes.io/unschedulable");
        let state = Node { is_ready: is_ready(node), is_tainted };
        self.nodes.extend(machine(&node["metadata"]["name"]).map(|machine| (machine, state)));
    }

    fn add_pod(&mut self, pod: &Value) {
        self.pods.push(Pod {
            name: meta::name(pod).to_owned(),
            uid: meta::uid(pod).to_owned(),
            machine: machine(&pod["spec"]["nodeName"]),
            is_ready: is_ready(pod),
            is_terminating: meta::is_terminating(pod),
            restarts: pod["status"]["containerStatuses"][0]["restartCount"].as_u64().unwrap_or(0),
        });
    }

    fn add_endpoints(&mut self, slice: &Value) {
        let ready = items(&slice["endpoints"]).filter(|endpoint| endpoint["conditions"]["ready"] == true);
        match slice["metadata"]["labels"]["kubernetes.io/service-name"].as_str() {
            Some("kubernetes") => self.servers += ready.count(),
            Some(APPLICATION) => self.endpoints.extend(ready.filter_map(|endpoint| {
                Some((machine(&endpoint["nodeName"])?, endpoint["targetRef"]["uid"].as_str()?.to_owned()))
            })),
            Some(_) | None => {}
        }
    }

    fn add_lease(&mut self, lease: &Value) {
        let renewal = machine(&lease["spec"]["holderIdentity"]).zip(Some(lease["spec"]["renewTime"].clone()));
        if meta::namespace(lease) == "kube-node-lease" {
            self.renewals.extend(renewal);
        } else if meta::name(lease) == "kube-controller-manager" {
            self.controllers = renewal;
        }
    }
}

/// Whether a store key belongs to one of the kinds in a [`View`].
pub fn reads(key: &[u8]) -> bool {
    let kinds: [&[u8]; 4] = [b"nodes", b"pods", b"endpointslices", b"leases"];
    key.split(|byte| *byte == b'/').any(|part| kinds.contains(&part))
}

/// Extracts the index from a name that starts like `node-1` or `server-1`.
fn machine(name: &Value) -> Option<usize> {
    name.as_str()?.split_once('-')?.1.get(..1)?.parse().ok()
}

fn is_ready(object: &Value) -> bool {
    items(&object["status"]["conditions"]).any(|one| one["type"] == "Ready" && one["status"] == "True")
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
