//! Runs all problem detection rules over the watch cache, regardless of any user's permissions. One such pass
//! is called a survey.

use std::collections::{BTreeMap, HashMap};

use api::GroupVersionResource;
use apiserver::pki::Validity;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use registry::{Encoded, Registry, Snapshot};

use super::{
    Usage,
    cache::{Cache, Objects as _},
    limits::{NODES_SHOWN_MAX, PROBLEMS_MAX, PROBLEMS_PER_NAMESPACE_MAX},
    nodes::{self, Gauge, Node},
    object::Object,
    pods::{self, Fault},
    problem::{AnyKind, Kind, Problem, Reference, Topic, truncate_cause},
    rules,
    servers::{self, ControlPlane},
    workloads,
};

const WORKLOADS: [Kind; 4] = [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET, Kind::JOB];
/// Kinds besides pods and workloads that are checked for stuck deletions.
const DELETABLE: [Kind; 3] = [Kind::NAMESPACE, Kind::CLAIM, Kind::VOLUME];

/// Returns the resources whose caches must be filled before scanning for problems. Excludes Events, which
/// are cached on demand, and Secrets, whose cache stays empty while a KMS provider is down.
pub(super) fn required_resources() -> Vec<GroupVersionResource> {
    let read = [
        Kind::POD,
        Kind::NODE,
        Kind::CRON_JOB,
        Kind::ENDPOINT_SLICE,
        Kind::INGRESS_CLASS,
        Kind::STORAGE_CLASS,
    ];
    let checked = rules::BUILT_IN.iter().map(|row| row.0);
    let built_in = read.into_iter().chain(WORKLOADS).chain(DELETABLE).chain(checked).map(Kind::resource);
    let backups = ["backuplocations", "volumebackups", "volumeoperations"];
    built_in
        .chain(backups.map(|plural| GroupVersionResource::new("kontiki.io", "v1alpha1", plural)))
        .collect()
}

/// A snapshot of all problems in the cluster.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Sorted by severity. If an object has several problems, the first is the most informative.
    pub(super) problems: Vec<Problem>,
    /// Problem count by namespace, including problems dropped because of limits.
    pub(super) problem_counts: HashMap<String, usize>,
    /// Counts of non-terminated and failing pods, by namespace.
    pub(super) pods: HashMap<String, (usize, usize)>,
    pub(super) nodes: Vec<Node>,
    /// Total and ready node counts.
    pub(super) node_counts: (usize, usize),
    pub(super) control_plane: ControlPlane,
}

impl Survey {
    /// Scans the whole cluster for problems. Blocks while it examines every pod.
    pub(super) fn take(
        registry: &Registry,
        control_plane: ControlPlane,
        usage: &Usage,
        now: Timestamp,
    ) -> Self {
        let cached = |kind: Kind| registry.cached(&kind.resource());
        let mut survey = Self::default();
        servers::problems(&control_plane, now).into_iter().for_each(|problem| survey.add(Some(problem)));
        survey.control_plane = control_plane;
        let pods = cached(Kind::POD);
        let (faults, pods_by_node) = survey.read_pods(pods.as_ref(), now);
        survey.read_nodes(cached(Kind::NODE).as_ref(), &pods_by_node, usage);
        let uses = |namespace: &str, pod: &str| {
            let pod = pods.as_ref().and_then(|pods| pods.get(namespace, pod)?.tree().ok());
            pod.map(|pod| pods::uses(&pod)).unwrap_or_default()
        };
        let cache = Cache::new(registry);
        for kind in WORKLOADS {
            for workload in objects(cached(kind).as_ref()) {
                let refusal = workloads::lacks_pods(kind, &workload).then(|| {
                    let topic = Topic { uid: workload.metadata.uid.clone(), reason: "FailedCreate" };
                    cache.event(&workload.metadata.namespace, &topic)
                });
                let fault = faults.get(&workload.reference(kind));
                let problem = workloads::deletion(kind, &workload, now).or_else(|| {
                    workloads::problem(kind, &workload, fault, refusal.flatten().as_deref(), now)
                });
                survey.add(problem);
            }
        }
        for (workload, fault) in faults {
            survey.add(Some(fault.problem(workload)));
        }
        for kind in DELETABLE {
            objects(cached(kind).as_ref())
                .for_each(|object| survey.add(workloads::deletion(kind, &object, now)));
        }
        for (namespace, claim, space) in &usage.claims {
            survey.add(nodes::disk_usage_problem(Kind::CLAIM.named(namespace, claim), *space));
        }
        for secret in cached(Kind::SECRET).iter().flat_map(Snapshot::iter) {
            let name = || Kind::SECRET.named(&secret.namespace, &secret.name);
            survey.add(validity(secret).and_then(|validity| servers::secret(name(), validity, now)));
        }
        survey.apply_rules(registry, &cache, now);
        for problem in &mut survey.problems {
            let event = problem.topic.as_ref().and_then(|topic| cache.event(problem.namespace(), topic));
            problem.event = event.as_deref().map(truncate_cause);
            problem.uses = problem.pod.as_ref().map(|pod| uses(problem.namespace(), pod)).unwrap_or_default();
        }
        // Problems were added with causes before their effects: servers, nodes, rollouts, then pods. The
        // stable sort keeps that order within each severity.
        survey.problems.sort_by_key(|problem| problem.severity);
        survey
    }

    fn add(&mut self, problem: Option<Problem>) {
        let Some(problem) = problem else { return };
        let count = self.problem_counts.entry(problem.namespace().to_owned()).or_default();
        *count += 1;
        if *count <= PROBLEMS_PER_NAMESPACE_MAX && self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    fn apply_rules(&mut self, registry: &Registry, cache: &Cache<'_>, now: Timestamp) {
        let context = rules::Context::new(cache, std::mem::take(&mut self.control_plane.volumes), now);
        let mut apply = |kind: &AnyKind, rules: &[rules::Rule], object: &Encoded| {
            context.problems(kind, rules, object).into_iter().for_each(|problem| self.add(Some(problem)));
        };
        for (kind, rules) in rules::BUILT_IN {
            cache.list(*kind, "").iter().for_each(|object| apply(&kind.any(), rules, object));
        }
        // All versions of a custom resource share one cache.
        let mut custom = BTreeMap::new();
        for row in registry.catalog().rows() {
            if row.location.as_ref().is_some_and(|location| location.declared_at > 0) {
                let kind = AnyKind {
                    group: row.group.clone().into(),
                    kind: row.kind.clone().into(),
                    resource: row.plural.clone().into(),
                };
                // Requesting a resource's watch cache starts filling it. Request all of them before waiting
                // for any, so that they fill concurrently.
                custom.insert(kind, (row.gvr(), registry.cached(&row.gvr())));
            }
        }
        for (kind, (resource, snapshot)) in custom {
            for object in
                snapshot.or_else(|| cache.synced_snapshot(&resource)).iter().flat_map(Snapshot::iter)
            {
                apply(&kind, rules::of_group(&kind.group), object);
            }
        }
    }

    /// Returns faults by workload and pod counts by node.
    fn read_pods<'a>(
        &mut self,
        pods: Option<&'a Snapshot>,
        now: Timestamp,
    ) -> (BTreeMap<Reference, Fault>, HashMap<&'a str, usize>) {
        let (mut faults, mut by_node) = (BTreeMap::<Reference, Fault>::new(), HashMap::new());
        let mut by_namespace = HashMap::<&str, (usize, usize)>::new();
        for encoded in pods.into_iter().flat_map(Snapshot::iter) {
            let phase = encoded.fields.get("status.phase").unwrap_or_default();
            let has_ended = matches!(phase, "Succeeded" | "Failed");
            let counts = by_namespace.entry(&encoded.namespace).or_default();
            if !has_ended {
                counts.0 += 1;
                *by_node.entry(encoded.fields.get("spec.nodeName").unwrap_or_default()).or_default() += 1;
            }
            let json = encoded.json.bytes();
            if !pods::is_suspect(phase, &json) {
                continue;
            }
            let Ok(pod) = api::json::trusted::from_slice::<Object>(&json) else { continue };
            if pod.metadata.deletion_timestamp.is_some() {
                self.add(workloads::deletion(Kind::POD, &pod, now));
            } else if let Some(fault) = pods::diagnose(&pod, now) {
                counts.1 += 1;
                let workload = pods::workload(&pod);
                match faults.get_mut(&workload) {
                    Some(others) => others.merge(fault),
                    None => drop(faults.insert(workload, fault)),
                }
            }
        }
        self.pods =
            by_namespace.into_iter().map(|(namespace, counts)| (namespace.to_owned(), counts)).collect();
        (faults, by_node)
    }

    fn read_nodes(&mut self, nodes: Option<&Snapshot>, pods: &HashMap<&str, usize>, usage: &Usage) {
        for node in objects(nodes) {
            let mut row = Node::of(&node, pods.get(node.metadata.name.as_str()).copied().unwrap_or(0));
            if let Some(measured) = usage.nodes.get(&row.name) {
                (row.cpu.used, row.memory.used, row.disk) =
                    (measured.cores, measured.memory_bytes, measured.disk);
            }
            self.add(nodes::problem(&node, row.disk));
            self.nodes.push(row);
        }
        self.node_counts = (self.nodes.len(), self.nodes.iter().filter(|node| node.ready).count());
        let load = |node: &Node| {
            [node.cpu, node.memory, node.disk].map(Gauge::percent).into_iter().fold(0.0, f64::max)
        };
        self.nodes.sort_by(|a, b| a.ready.cmp(&b.ready).then(load(b).total_cmp(&load(a))));
        self.nodes.truncate(NODES_SHOWN_MAX);
        self.nodes.shrink_to_fit();
        self.nodes.sort_by(|a, b| (a.ready, &a.name).cmp(&(b.ready, &b.name)));
    }
}

fn objects(snapshot: Option<&Snapshot>) -> impl Iterator<Item = Object> {
    snapshot.into_iter().flat_map(Snapshot::iter).filter_map(|encoded| Object::read(encoded))
}

fn validity(secret: &Encoded) -> Option<Validity> {
    if secret.fields.get("type") != Some("kubernetes.io/tls") {
        return None;
    }
    Validity::of(&STANDARD.decode(secret.tree().ok()?["data"]["tls.crt"].as_str()?).ok()?)
}
