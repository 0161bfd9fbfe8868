//! Rules for Services.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use api::meta::namespace;
use serde::Deserialize;
use serde_json::Value;

use super::Context;
use crate::overview::{
    cache::Objects,
    limits::{SELECTOR_LABELS_MAX, SELECTORS_PER_NAMESPACE_MAX},
    object::{items, text},
    problem::Kind,
};

/// Labels, sorted by key.
type Labels = Arc<[(String, String)]>;

/// Labels that controllers add to pods. They do not appear in pod templates.
const GENERATED_LABELS: [&str; 2] = ["statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"];

/// Checks a Service's selector. A Service is not reported if its workload is scaled to zero or its pods are
/// pending.
pub(super) fn selector(service: &Value, context: &Context<'_>) -> Option<String> {
    let selector = service["spec"]["selector"].as_object()?;
    let backend = context.services.get(namespace(service), text(&service["metadata"]["name"]))?;
    // Do not report a Service that has an owner. Operators create Services for roles that may have no pods,
    // such as database replicas.
    let is_managed = service["metadata"]["ownerReferences"][0].is_object();
    if backend.has_endpoints || backend.is_external || is_managed || selector.is_empty() {
        return None;
    }
    let mut candidates = context.services.candidates.borrow_mut();
    let (searches, candidates) = candidates
        .entry(namespace(service).to_owned())
        .or_insert_with(|| (0, pod_labels(context.objects, namespace(service))));
    *searches += 1;
    let matches = |labels: &Labels| {
        let required = selector.iter().filter(|(key, _)| !GENERATED_LABELS.contains(&key.as_str()));
        required.take(SELECTOR_LABELS_MAX).all(|(key, value)| {
            labels.binary_search_by(|label| label.0.cmp(key)).is_ok_and(|at| labels[at].1 == text(value))
        })
    };
    if *searches > SELECTORS_PER_NAMESPACE_MAX || candidates.iter().any(matches) {
        return None;
    }
    let pairs: Vec<String> = selector.iter().map(|(key, value)| format!("{key}={}", text(value))).collect();
    Some(format!("No pod has the labels {}.", pairs.join(",")))
}

/// Checks named target ports. Numeric ports are skipped, because a container need not declare the ports that
/// it listens on.
pub(super) fn target_port(service: &Value, context: &Context<'_>) -> Option<String> {
    let backend = context.services.get(namespace(service), text(&service["metadata"]["name"]))?;
    if !backend.has_endpoints || service["spec"]["selector"].is_null() {
        return None;
    }
    let target = items(&service["spec"]["ports"])
        .filter(|port| !backend.resolved_ports.contains(text(&port["name"])))
        .find_map(|port| port["targetPort"].as_str())?;
    Some(format!("No selected pod has a container port named {target}."))
}

pub(super) fn load_balancer(service: &Value, _: &Context<'_>) -> Option<String> {
    // Do not report a Gateway's Service: the Gateway can work without a load balancer address, and reports
    // problems in its own conditions.
    let is_pending = service["spec"]["type"] == "LoadBalancer"
        && service["status"]["loadBalancer"]["ingress"][0].is_null()
        && service["metadata"]["ownerReferences"][0]["kind"] != "Gateway";
    is_pending
        .then(|| "It needs an address pool, free ports on the nodes, or another load balancer.".to_owned())
}

/// The distinct labels of the pods and pod templates in a namespace.
fn pod_labels(objects: &dyn Objects, namespace: &str) -> HashSet<Labels> {
    let kinds = [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET, Kind::JOB, Kind::CRON_JOB];
    let templates = kinds.into_iter().flat_map(|kind| objects.list(kind, namespace)).filter_map(|workload| {
        let workload = workload.tree().ok()?;
        let owner = workload["spec"].get("jobTemplate").unwrap_or(&workload);
        let labels = api::json::trusted::from_tree::<BTreeMap<String, String>>(
            &owner["spec"]["template"]["metadata"]["labels"],
        );
        Some(labels.ok()?.into_iter().collect::<Labels>())
    });
    templates
        .chain(objects.list(Kind::POD, namespace).into_iter().map(|pod| Arc::clone(&pod.labels)))
        .collect()
}

/// An index of all Services' ports and endpoints, so that each Service is parsed only once.
pub(super) struct Index {
    backends: HashMap<(String, String), Backend>,
    /// Maps each namespace to the number of selectors checked and the label sets available for matching.
    candidates: RefCell<HashMap<String, (usize, HashSet<Labels>)>>,
}

#[derive(Default)]
pub(super) struct Backend {
    is_external: bool,
    /// The names and numbers of the Service's ports.
    ports: HashSet<String>,
    /// The names of the ports that have endpoints.
    resolved_ports: HashSet<String>,
    has_endpoints: bool,
    has_ready_endpoints: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Slice {
    ports: Value,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    conditions: Conditions,
}

#[derive(Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

impl Index {
    pub(super) fn new(objects: &dyn Objects) -> Self {
        let mut backends = HashMap::new();
        for service in objects.list(Kind::SERVICE, "") {
            let Ok(tree) = service.tree() else { continue };
            let ports = items(&tree["spec"]["ports"]).flat_map(|port| [&port["name"], &port["port"]]);
            let backend = Backend {
                is_external: tree["spec"]["type"] == "ExternalName",
                ports: ports.map(Value::to_string).collect(),
                ..Backend::default()
            };
            backends.insert((service.namespace.clone(), service.name.clone()), backend);
        }
        for slice in objects.list(Kind::ENDPOINT_SLICE, "") {
            if let Some((_, name)) = slice.labels.iter().find(|(key, _)| key == "kubernetes.io/service-name")
                && let Some(backend) = backends.get_mut(&(slice.namespace.clone(), name.clone()))
                && let Ok(Slice { ports, endpoints: Some(endpoints) }) =
                    api::json::trusted::from_slice::<Slice>(&slice.json.bytes())
                && !endpoints.is_empty()
            {
                backend.has_endpoints = true;
                backend.has_ready_endpoints |= endpoints.iter().any(|it| it.conditions.ready != Some(false));
                backend.resolved_ports.extend(items(&ports).map(|port| text(&port["name"]).to_owned()));
            }
        }
        Self { backends, candidates: RefCell::default() }
    }

    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&Backend> {
        self.backends.get(&(namespace.to_owned(), name.to_owned()))
    }
}

impl Backend {
    /// Returns whether the Service has a port with this name or number. Always true for an external Service.
    pub(super) fn has_port(&self, port: &Value) -> bool {
        self.is_external || self.ports.contains(&port.to_string())
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_external || self.has_ready_endpoints
    }
}
