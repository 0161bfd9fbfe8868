//! Node status.
//!
//! Computes Node status as a pure function of the machine, the runtime and the previous status.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{attachments, clock::whole_seconds, local_volumes};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
        NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, NodeSwapStatus, NodeSystemInfo,
        Taint,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, Time},
    },
};

use super::{cloud, runtime::Description};
use crate::{
    cri::v1,
    device, limits,
    options::Options,
    resources,
    sys::{Facts, Pressure},
};

/// The inputs for computing Node status.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// The machine's capacity and system information.
    pub facts: Facts,
    /// Device plugin counts, by resource.
    pub devices: BTreeMap<String, device::Count>,
    /// The active pressure conditions.
    pub pressure: BTreeSet<Pressure>,
    /// Whether the machine is shutting down.
    pub shutting_down: bool,
    /// The error from a failed readiness check, other than the runtime's.
    pub fault: Option<String>,
    /// Volumes that must stay attached. `None` if unknown, which preserves the previous value.
    pub volumes_in_use: Option<Vec<String>>,
    /// The port of the agent's server, or 0 if there is no server.
    pub port: u16,
    /// The runtime's last responses.
    pub runtime: Description,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the well-known node labels and the configured labels.
pub fn labels(options: &Options, facts: &Facts) -> BTreeMap<String, String> {
    let well_known = [
        ("kubernetes.io/hostname", options.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", facts.architecture.as_str()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", facts.architecture.as_str()),
    ];
    well_known
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .chain(options.labels.clone())
        .collect()
}

/// Annotations that an agent puts on its Node.
pub fn annotations(options: &Options) -> BTreeMap<String, String> {
    let volumes = options.volumes_dir().to_string_lossy().into_owned();
    [
        (local_volumes::DIRECTORY.to_owned(), volumes),
        // Volumes are attached by the control plane rather than by the node.
        (attachments::MANAGED.to_owned(), "true".to_owned()),
    ]
    .into_iter()
    .chain(
        options
            .runs_volume_tasks
            .then(|| (client::volume_tasks::SUPPORTED.to_owned(), client::volume_tasks::VERSION.to_owned())),
    )
    .chain(cloud::provided_node_ip(options).map(|addresses| (cloud::PROVIDED_NODE_IP.to_owned(), addresses)))
    .collect()
}

/// Builds the Node to register. It is tainted as not ready, so that no pods are scheduled before it can run
/// them.
pub fn registration(options: &Options, inputs: &Inputs) -> Node {
    let taint =
        Taint { key: "node.kubernetes.io/not-ready".into(), effect: "NoSchedule".into(), ..Taint::default() };
    let mut labels = labels(options, &inputs.facts);
    // Only a default: a cloud provider or an administrator sets the real instance type.
    if !options.external_cloud_provider {
        labels.entry("node.kubernetes.io/instance-type".to_owned()).or_insert_with(|| "kontiki".to_owned());
    }
    Node {
        metadata: ObjectMeta {
            name: Some(options.node_name.clone()),
            labels: Some(labels),
            annotations: Some(annotations(options)),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(
                [taint]
                    .into_iter()
                    .chain(cloud::taint(options))
                    .chain(options.register_with_taints.clone())
                    .collect(),
            ),
            provider_id: options.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(of(options, inputs, &NodeStatus::default())),
    }
}

/// The optional kubelet features that this agent supports, sorted. Upstream's scheduler uses the list to
/// place pods that need them.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// Returns the features to declare, sorted. Streams go to the runtime unchanged, and only the built-in one is
/// known to accept all of kubectl's WebSocket protocols. For others, kube-apiserver must translate them to SPDY.
fn declared_features(inputs: &Inputs) -> Vec<String> {
    let websockets =
        (inputs.runtime.version.runtime_name == "kontiki").then_some("ExtendWebSocketsToKubelet");
    websockets.into_iter().chain(DECLARED_FEATURES).map(str::to_owned).collect()
}

/// Computes the status. Unchanged conditions keep their transition time.
pub fn of(options: &Options, inputs: &Inputs, last: &NodeStatus) -> NodeStatus {
    let mut capacity = capacity(options, &inputs.facts);
    let mut allocatable = capacity.clone();
    let cpu_millis = i64::try_from(options.pods_cpu_millis(&inputs.facts)).unwrap_or(i64::MAX);
    let cpus = api::quantity::Quantity::from_millis(cpu_millis);
    allocatable.insert("cpu".into(), Quantity(cpus.to_string()));
    allocatable.insert("memory".into(), Quantity(kib(options.allocatable_memory_bytes(&inputs.facts))));
    allocatable
        .insert("ephemeral-storage".into(), Quantity(kib(options.allocatable_disk_bytes(&inputs.facts))));
    for (name, count) in &inputs.devices {
        capacity.insert(name.clone(), Quantity(count.capacity.to_string()));
        allocatable.insert(name.clone(), Quantity(count.allocatable.to_string()));
    }
    NodeStatus {
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        addresses: Some(cloud::addresses(options, last).unwrap_or_else(|| addresses(options))),
        conditions: Some(conditions(inputs, last)),
        daemon_endpoints: (inputs.port > 0).then(|| NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(inputs.port) }),
        }),
        declared_features: Some(declared_features(inputs)),
        node_info: Some(node_info(options, inputs)),
        images: Some(images(&inputs.runtime.images, options.status_images_max)),
        runtime_handlers: runtime_handlers(&inputs.runtime.handlers),
        features: inputs.runtime.features.as_ref().map(|features| NodeFeatures {
            supplemental_groups_policy: Some(features.supplemental_groups_policy),
        }),
        volumes_in_use: inputs.volumes_in_use.clone().or_else(|| last.volumes_in_use.clone()),
        ..NodeStatus::default()
    }
}

/// Returns the changes that sync `allocatable` with the extended resources that an administrator manages in
/// `capacity`. `None` removes a resource.
pub fn extended_resource_changes(
    status: &NodeStatus,
    devices: &BTreeMap<String, device::Count>,
) -> BTreeMap<String, Option<Quantity>> {
    let none = BTreeMap::new();
    let [capacity, allocatable] =
        [&status.capacity, &status.allocatable].map(|map| map.as_ref().unwrap_or(&none));
    let names = capacity.keys().chain(allocatable.keys());
    let theirs = names.filter(|name| resources::is_extended(name) && !devices.contains_key(*name));
    let differing = theirs.filter(|name| capacity.get(*name) != allocatable.get(*name));
    differing.map(|name| (name.clone(), capacity.get(name).cloned())).collect()
}

/// Whether the machine was reinstalled or replaced between two statuses. Its earlier devices are then
/// unusable until their plugins register.
pub fn is_reinstalled(before: &NodeStatus, after: &NodeStatus) -> bool {
    let [old, new] =
        [before, after].map(|status| status.node_info.as_ref().map_or("", |all| all.machine_id.as_str()));
    !old.is_empty() && !new.is_empty() && old != new
}

/// Whether two statuses differ, ignoring heartbeat timestamps.
/// Images count only once the `age` of `before` reaches [`limits::NODE_IMAGES_INTERVAL`].
pub fn differs(before: &NodeStatus, after: &NodeStatus, age: Duration) -> bool {
    let still = |status: &NodeStatus| {
        let mut status = status.clone();
        status.images.take_if(|_| age < limits::NODE_IMAGES_INTERVAL);
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };
    still(before) != still(after)
}

/// Returns a Node's status without the conditions and attached volumes that other components own.
pub fn stored(node: &Node) -> NodeStatus {
    let mut status = node.status.clone().unwrap_or_default();
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| CONDITIONS.contains(&condition.type_.as_str()));
    }
    status.volumes_attached = None;
    status.volumes_in_use.get_or_insert_default();
    status
}

/// Returns the platform labels that `node` has lost or that are wrong. Pods select nodes by them.
pub fn missing_labels(options: &Options, facts: &Facts, node: &Node) -> BTreeMap<String, String> {
    let mut labels = labels(options, facts);
    labels.retain(|key, value| {
        let present = node.metadata.labels.as_ref().and_then(|present| present.get(key));
        ["kubernetes.io/os", "kubernetes.io/arch"].contains(&key.as_str()) && present != Some(&*value)
    });
    labels
}

/// Whether the Ready condition is true.
pub fn is_ready(status: &NodeStatus) -> bool {
    status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
}

fn kib(bytes: u64) -> String {
    format!("{}Ki", bytes / 1024)
}

fn capacity(options: &Options, facts: &Facts) -> BTreeMap<String, Quantity> {
    let huge_pages = facts.huge_pages.iter().map(|(size, count)| {
        let bytes = api::quantity::Quantity::from_bytes(i64::try_from(size * count).unwrap_or(i64::MAX));
        (resources::huge_pages_name(*size), Quantity(bytes.to_string()))
    });
    [
        ("cpu", facts.cpus.to_string()),
        ("memory", kib(facts.memory_bytes)),
        ("ephemeral-storage", kib(facts.disk_bytes)),
        ("pods", options.pod_capacity(facts).to_string()),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), Quantity(value)))
    .chain(huge_pages)
    .collect()
}

fn addresses(options: &Options) -> Vec<NodeAddress> {
    let address = |r#type: &str, address: String| NodeAddress { type_: r#type.to_owned(), address };
    let internal = options.node_ips().into_iter().map(|ip| address("InternalIP", ip));
    internal.chain([address("Hostname", options.node_name.clone())]).collect()
}

fn node_info(options: &Options, inputs: &Inputs) -> NodeSystemInfo {
    let (facts, version) = (&inputs.facts, &inputs.runtime.version);
    NodeSystemInfo {
        architecture: facts.architecture.clone(),
        boot_id: facts.boot_id.clone(),
        container_runtime_version: format!("{}://{}", version.runtime_name, version.runtime_version),
        kernel_version: facts.kernel.clone(),
        kube_proxy_version: String::new(),
        kubelet_version: options.kubelet_version.clone(),
        machine_id: facts.machine_id.clone(),
        operating_system: "linux".into(),
        os_image: facts.os_image.clone(),
        running_in_user_namespace: None,
        system_uuid: facts.system_uuid.clone(),
        swap: (facts.swap_bytes > 0)
            .then(|| NodeSwapStatus { capacity: i64::try_from(facts.swap_bytes).ok() }),
    }
}

fn runtime_handlers(handlers: &[v1::RuntimeHandler]) -> Option<Vec<NodeRuntimeHandler>> {
    let row = |handler: &v1::RuntimeHandler| {
        let features = handler.features.unwrap_or_default();
        NodeRuntimeHandler {
            name: Some(handler.name.clone()),
            features: Some(NodeRuntimeHandlerFeatures {
                recursive_read_only_mounts: Some(features.recursive_read_only_mounts),
                user_namespaces: Some(features.user_namespaces),
            }),
        }
    };
    let mut rows: Vec<NodeRuntimeHandler> = handlers.iter().map(row).collect();
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    (!rows.is_empty()).then_some(rows)
}

fn images(images: &[v1::Image], count_max: usize) -> Vec<ContainerImage> {
    let mut sorted: Vec<&v1::Image> = images.iter().collect();
    sorted.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| b.id.cmp(&a.id)));
    let row = |image: &v1::Image| ContainerImage {
        names: Some(
            image
                .repo_digests
                .iter()
                .chain(&image.repo_tags)
                .take(limits::NODE_IMAGE_NAMES_MAX)
                .cloned()
                .collect(),
        ),
        size_bytes: i64::try_from(image.size).ok(),
    };
    sorted.into_iter().take(count_max).map(row).collect()
}

struct Verdict {
    status: bool,
    reason: &'static str,
    message: String,
}

/// Types of the conditions that an agent writes.
pub const CONDITIONS: [&str; 4] = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];

fn conditions(inputs: &Inputs, last: &NodeStatus) -> Vec<NodeCondition> {
    let under = |kind: Pressure| condition(kind.condition(), pressure(kind, inputs), inputs.now, last);
    let ready = condition("Ready", ready(inputs), inputs.now, last);
    vec![under(Pressure::Memory), under(Pressure::Disk), under(Pressure::Processes), ready]
}

fn pressure(kind: Pressure, inputs: &Inputs) -> Verdict {
    let status = inputs.pressure.contains(&kind);
    let (reason, has) = match (kind, status) {
        (Pressure::Memory, true) => ("KubeletHasInsufficientMemory", "insufficient memory available"),
        (Pressure::Memory, false) => ("KubeletHasSufficientMemory", "sufficient memory available"),
        (Pressure::Disk, true) => ("KubeletHasDiskPressure", "disk pressure"),
        (Pressure::Disk, false) => ("KubeletHasNoDiskPressure", "no disk pressure"),
        (Pressure::Processes, true) => ("KubeletHasInsufficientPID", "insufficient PID available"),
        (Pressure::Processes, false) => ("KubeletHasSufficientPID", "sufficient PID available"),
    };
    Verdict { status, reason, message: format!("kubelet has {has}") }
}

fn condition(r#type: &str, verdict: Verdict, now: Timestamp, last: &NodeStatus) -> NodeCondition {
    let status = if verdict.status { "True" } else { "False" };
    let before = last.conditions.iter().flatten().find(|c| c.type_ == r#type && c.status == status);
    let since: Option<Time> = before.and_then(|c| c.last_transition_time.clone());
    NodeCondition {
        type_: r#type.to_owned(),
        status: status.to_owned(),
        reason: Some(verdict.reason.to_owned()),
        message: Some(verdict.message),
        last_heartbeat_time: Some(whole_seconds(now)),
        last_transition_time: since.or_else(|| Some(whole_seconds(now))),
    }
}

/// Computes the Ready condition, which requires a ready runtime and network.
fn ready(inputs: &Inputs) -> Verdict {
    let fault = match &inputs.runtime.status {
        _ if inputs.shutting_down => Some("node is shutting down".to_owned()),
        _ if inputs.fault.is_some() => inputs.fault.clone(),
        None => Some("container runtime status check may not have completed yet".to_owned()),
        Some(Err(why)) => Some(format!("container runtime is down: {why}")),
        Some(Ok(status)) => ["RuntimeReady", "NetworkReady"].iter().find_map(|name| {
            let found = status.conditions.iter().find(|c| c.r#type == *name);
            match found {
                Some(c) if c.status => None,
                Some(c) => Some(format!(
                    "container runtime {}not ready: {name}=false reason:{} message:{}",
                    if *name == "NetworkReady" { "network " } else { "" },
                    c.reason,
                    c.message
                )),
                None => Some(format!("container runtime status check may not have completed yet: no {name}")),
            }
        }),
    };
    match fault {
        None => Verdict {
            status: true,
            reason: "KubeletReady",
            message: "kubelet is posting ready status".into(),
        },
        Some(message) => Verdict { status: false, reason: "KubeletNotReady", message },
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Description, Duration, Facts, Inputs, NodeStatus, Options, Pressure, Timestamp, differs, is_ready,
        limits, of, registration, v1,
    };

    fn inputs(network: bool) -> Inputs {
        let condition = |r#type: &str, status: bool| v1::RuntimeCondition {
            r#type: r#type.into(),
            status,
            ..v1::RuntimeCondition::default()
        };
        let conditions = vec![condition("RuntimeReady", true), condition("NetworkReady", network)];
        Inputs {
            facts: Facts { cpus: 2, memory_bytes: 4096, architecture: "amd64".into(), ..Facts::default() },
            devices: [].into(),
            pressure: [].into(),
            shutting_down: false,
            fault: None,
            volumes_in_use: Some(Vec::new()),
            port: 10250,
            runtime: Description {
                status: Some(Ok(v1::RuntimeStatus { conditions })),
                ..Description::default()
            },
            now: Timestamp::UNIX_EPOCH,
        }
    }

    #[test]
    fn a_node_is_ready_when_runtime_and_network_are() {
        let options = Options { node_name: "n1".into(), ..Options::default() };
        let ready = |inputs: &Inputs| is_ready(&of(&options, inputs, &NodeStatus::default()));
        assert!(ready(&inputs(true)));
        assert!(!ready(&inputs(false)));
        assert!(!ready(&Inputs { fault: Some("no address".into()), ..inputs(true) }));
        let mut down = inputs(true);
        down.runtime.status = Some(Err(tonic::Status::unavailable("gone").into()));
        assert!(!ready(&down));
    }

    #[test]
    fn only_the_built_in_runtime_declares_websocket_streams() {
        for (runtime, expect) in [("kontiki", true), ("containerd", false)] {
            let mut inputs = inputs(true);
            inputs.runtime.version.runtime_name = runtime.into();
            let features =
                of(&Options::default(), &inputs, &NodeStatus::default()).declared_features.unwrap();
            assert!(features.is_sorted());
            assert_eq!(features.iter().any(|name| name == "ExtendWebSocketsToKubelet"), expect);
        }
    }

    #[test]
    fn a_runtime_that_is_not_ready_is_not_reported_as_a_network_fault() {
        let mut inputs = inputs(false);
        assert!(super::ready(&inputs).message.starts_with("container runtime network not ready: "));
        inputs.runtime.status.as_mut().unwrap().as_mut().unwrap().conditions[0].status = false;
        assert!(super::ready(&inputs).message.starts_with("container runtime not ready: "));
    }

    #[test]
    fn a_node_lists_the_features_of_its_runtime() {
        let features =
            Some(v1::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: false });
        let mut inputs = inputs(true);
        inputs.runtime.handlers =
            ["runc", ""].map(|name| v1::RuntimeHandler { name: name.into(), features }).into();
        inputs.runtime.features = Some(v1::RuntimeFeatures { supplemental_groups_policy: true });
        let status = serde_json::json!(of(&Options::default(), &inputs, &NodeStatus::default()));
        let features = serde_json::json!({"recursiveReadOnlyMounts": true, "userNamespaces": false});
        assert_eq!(status["runtimeHandlers"][1], serde_json::json!({"name": "runc", "features": features}));
        assert_eq!(status["features"]["supplementalGroupsPolicy"], true);
    }

    #[test]
    fn pressure_is_reported_as_conditions() {
        let inputs = Inputs { pressure: [Pressure::Disk].into(), ..inputs(true) };
        let status = of(&Options::default(), &inputs, &NodeStatus::default());
        let holds = status.conditions.unwrap().into_iter().filter(|c| c.status == "True");
        assert_eq!(holds.map(|c| c.type_).collect::<Vec<_>>(), ["DiskPressure", "Ready"]);
    }

    #[test]
    fn a_node_names_its_largest_images_by_a_few_names() {
        let repo_tags: Vec<String> = (0..9).map(|tag| format!("web:{tag}")).collect();
        let image = |size| v1::Image { size, repo_tags: repo_tags.clone(), ..v1::Image::default() };
        let mut inputs = inputs(true);
        inputs.runtime.images = (1..=60).map(image).collect();
        let images = of(&Options::default(), &inputs, &NodeStatus::default()).images.unwrap();
        assert_eq!((images.len(), images[0].size_bytes), (50, Some(60)));
        assert_eq!(images[0].names.as_deref().unwrap(), &repo_tags[..5]);

        let named = |id: &str| v1::Image { id: id.into(), repo_tags: vec![id.into()], ..image(1) };
        inputs.runtime.images = ["a", "b"].into_iter().map(named).collect();
        let images = of(&Options::default(), &inputs, &NodeStatus::default()).images.unwrap();
        assert_eq!(images[0].names.as_deref().unwrap(), ["b"], "equal sizes are ordered by descending ID");
    }

    #[test]
    fn heartbeats_alone_are_not_a_change() {
        let options = Options::default();
        let first = of(&options, &inputs(true), &NodeStatus::default());
        let later = Inputs { now: Timestamp::MAX, ..inputs(true) };
        let second = of(&options, &later, &first);
        assert!(!differs(&first, &second, Duration::MAX));
        let third = of(&options, &Inputs { now: Timestamp::MAX, ..inputs(false) }, &second);
        assert!(differs(&second, &third, Duration::ZERO));
    }

    #[test]
    fn registration_includes_name_and_address() {
        let options = Options { node_name: "n1".into(), ..Options::default() };
        let node = registration(&options, &inputs(true));
        let labels = node.metadata.labels.unwrap();
        assert_eq!(labels["kubernetes.io/hostname"], "n1");
        assert_eq!(labels["kubernetes.io/arch"], "amd64");
        assert_eq!(node.spec.unwrap().taints.unwrap()[0].key, "node.kubernetes.io/not-ready");
        assert_eq!(node.status.unwrap().capacity.unwrap()["memory"].0, "4Ki");
    }

    #[test]
    fn only_the_platform_labels_are_restored_while_the_agent_runs() {
        let (options, inputs) = (Options::default(), inputs(true));
        let mut node = registration(&options, &inputs);
        assert!(super::missing_labels(&options, &inputs.facts, &node).is_empty());
        node.metadata.labels = None;
        let missing = super::missing_labels(&options, &inputs.facts, &node);
        assert_eq!(missing.keys().collect::<Vec<_>>(), ["kubernetes.io/arch", "kubernetes.io/os"]);
    }

    #[test]
    fn a_node_in_a_cloud_waits_for_it_and_keeps_the_addresses_that_it_writes() {
        let own = Options::default();
        let options =
            Options { external_cloud_provider: true, provider_id: Some("x://1".into()), ..own.clone() };
        let node = serde_json::json!(registration(&options, &inputs(true)));
        assert_eq!(node["spec"]["taints"][1]["key"], "node.cloudprovider.kubernetes.io/uninitialized");
        assert_eq!(node["spec"]["providerID"], "x://1");
        assert_eq!(node["metadata"]["annotations"]["alpha.kubernetes.io/provided-node-ip"], "127.0.0.1");
        assert!(node["metadata"]["labels"]["node.kubernetes.io/instance-type"].is_null());
        assert_eq!(node["status"]["addresses"][0]["address"], "127.0.0.1");
        let written = serde_json::json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
        let written: NodeStatus = serde_json::from_value(written).unwrap();
        assert_eq!(of(&options, &inputs(true), &written).addresses, written.addresses);
        assert_ne!(of(&own, &inputs(true), &written).addresses, written.addresses);
    }

    #[test]
    fn extended_resources_of_an_administrator_become_allocatable() {
        let status = serde_json::json!({
            "capacity": {"cpu": "2", "a.com/new": "4", "a.com/same": "1", "a.com/gpu": "2"},
            "allocatable": {"cpu": "1", "a.com/removed": "1", "a.com/same": "1", "a.com/gpu": "1"},
        });
        let devices = [("a.com/gpu".to_owned(), crate::device::Count { capacity: 2, allocatable: 1 })].into();
        let changes = super::extended_resource_changes(&serde_json::from_value(status).unwrap(), &devices);
        assert_eq!(serde_json::json!(changes), serde_json::json!({"a.com/new": "4", "a.com/removed": null}));
    }

    #[test]
    fn reserved_cpus_and_huge_pages_are_not_allocatable_as_cpu_and_memory() {
        let huge_pages = [(2 << 20, 128), (1 << 30, 0)].into();
        let facts = Facts { cpus: 8, memory_bytes: 1 << 30, huge_pages, ..Facts::default() };
        let options = Options {
            reserved_system_cpus: "0-1".into(),
            system_reserved: [("memory".into(), "156Mi".into())].into(),
            ..Options::default()
        };
        let status = of(&options, &Inputs { facts, ..inputs(true) }, &NodeStatus::default());
        let [capacity, allocatable] = [status.capacity, status.allocatable].map(|amounts| {
            ["cpu", "memory", "hugepages-2Mi", "hugepages-1Gi"]
                .map(|name| amounts.as_ref().unwrap()[name].0.clone())
        });
        assert_eq!(capacity, ["8", "1048576Ki", "256Mi", "0"]);
        assert_eq!(allocatable, ["6", "524288Ki", "256Mi", "0"]);
    }

    #[test]
    fn a_new_image_alone_is_not_reported_right_after_another_write() {
        let before = of(&Options::default(), &inputs(true), &NodeStatus::default());
        let mut pulled = inputs(true);
        pulled.runtime.images = vec![v1::Image { repo_tags: vec!["web:1".into()], ..v1::Image::default() }];
        let after = of(&Options::default(), &pulled, &before);
        let ages = [Duration::ZERO, limits::NODE_IMAGES_INTERVAL];
        assert_eq!(ages.map(|age| differs(&before, &after, age)), [false, true]);
    }
}
