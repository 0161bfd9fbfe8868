//! Sets every numeric and list field in the schema table to extreme values, none of which may bring down the
//! cluster (invariant C5).
//!
//! Objects of the kinds that the `seed` function covers are stored, so that controllers, the scheduler and
//! the node process them. The others are sent as dry runs. Set `KONTIKI_TEST_LIST_ITEMS` for longer lists, to
//! find quadratic behavior.

use std::{
    collections::HashSet,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use api::{
    GroupVersionKind,
    schema::{Shape, Table, TypeId},
};
use harness::{Cluster, wait_for};
use serde_json::{Value, json};

use super::pods;
use crate::api::requests::{Body, HttpResponse, Server, User};

/// List length at which the cross product of two lists would take gigabytes.
const LIST_ITEMS: usize = 4_000;
/// Maximum growth of a process's peak memory.
const GROWTH_MB_MAX: u64 = 600;
/// Number of test objects that exist at the same time.
const BATCH: usize = 25;
/// The namespace in which pods may run. Other objects go to `extremes`, whose quota allows no pods.
const PODS: &str = "extreme-pods";

/// Every request gets a response, no process panics or grows excessively, and pods still run afterward.
pub fn no_count_and_no_list_stops_the_cluster(cluster: &Cluster) -> anyhow::Result<()> {
    for namespace in ["extremes", PODS] {
        cluster.kubectl(&["create", "namespace", namespace])?;
    }
    cluster.kubectl_line("-n extremes create quota none --hard=pods=0,persistentvolumeclaims=0")?;
    let server = Server::of(cluster)?;
    let user = server.user("extremist", &["system:masters"])?;
    user.wait_for(&format!("/api/v1/namespaces/{PODS}/serviceaccounts/default"), 200)?;
    let processes = processes(cluster)?;
    let mut before = Vec::new();
    for (_, pid) in &processes {
        // Reset the peak RSS.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        before.push(peak_mb(*pid)?);
    }
    let mut seen = HashSet::new();
    let mut stored = 0;
    for resource in resources(&user)? {
        let mut sites = Vec::new();
        find_sites(resource.ty, &mut Vec::new(), &mut seen, &mut sites);
        stored += resource.try_all(&user, &sites)?;
        for ((name, pid), before) in processes.iter().zip(&before) {
            let growth = peak_mb(*pid).with_context(|| format!("{name} has exited"))?.saturating_sub(*before);
            ensure!(growth < GROWTH_MB_MAX, "{name} grew by {growth} MB up to {}", resource.path);
        }
    }
    ensure!(stored > 100, "only {stored} objects were accepted, so controllers and nodes were hardly tried");
    // Reference more ConfigMaps than a node's connection has HTTP/2 streams.
    for pod in 0..3 {
        let source = |n: usize| json!({"configMapRef": {"name": format!("c{pod}-{n}"), "optional": true}});
        let container =
            pods::container("c", "sleep 600", &json!({"envFrom": (0..400).map(source).collect::<Vec<_>>()}));
        let pod = pods::pod(&format!("refers-{pod}"), &[container], &json!({}));
        cluster.kubectl_with(&["-n", PODS, "create", "-f", "-"], &pod.to_string())?;
    }
    cluster.kubectl_line(&format!(
        "-n {PODS} wait --for=condition=Ready --timeout=100s pod/refers-0 pod/refers-1 pod/refers-2"
    ))?;
    let after = pods::pod("after-extremes", &[pods::container("c", "sleep 600", &json!({}))], &json!({}));
    pods::run(cluster, &after)?;
    cluster.kubectl(&["delete", "pod", "after-extremes"])?;
    cluster.kubectl(&["delete", "namespace", "extremes", PODS, "--timeout=100s"])?;
    for log in ["servers/server-1/log", "agents/node-1/log"] {
        let log = fs::read_to_string(cluster.data_dir().join(log))?;
        let fault = log.lines().find(|line| line.contains("panicked") || line.contains("excessive load"));
        ensure!(fault.is_none(), "{fault:?}");
    }
    Ok(())
}

fn processes(cluster: &Cluster) -> anyhow::Result<Vec<(String, u64)>> {
    let status = cluster.status()?;
    let all = ["servers", "agents"].iter().flat_map(|kind| status[kind].as_array().into_iter().flatten());
    all.map(|one| Ok((one["name"].to_string(), one["pid"].as_u64().context("a pid")?))).collect()
}

fn peak_mb(pid: u64) -> anyhow::Result<u64> {
    Ok(harness::process::memory_kib(pid, "VmHWM")? / 1024)
}

/// Returns a valid object that requests as many pods as possible.
fn seed(kind: &str) -> Option<Value> {
    let container = pods::container("c", "sleep 2", &json!({}));
    let labels = json!({"app": "x"});
    let selector = json!({"matchLabels": labels});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let once = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
    let job = json!({"template": once, "completionMode": "Indexed", "completions": i32::MAX, "parallelism": 100_000});
    let set = json!({"replicas": i32::MAX, "selector": selector, "template": template});
    let spec = match kind {
        "Pod" => pods::pod("", &[container], &json!({}))["spec"].clone(),
        "Deployment" | "ReplicaSet" => set,
        "StatefulSet" => {
            json!({"replicas": i32::MAX, "selector": selector, "template": template, "podManagementPolicy": "Parallel"})
        }
        "DaemonSet" => json!({"selector": selector, "template": template}),
        "ReplicationController" => json!({"replicas": i32::MAX, "template": template}),
        "Job" => job,
        "CronJob" => json!({"schedule": "@every 1s", "jobTemplate": {"spec": job}}),
        "HorizontalPodAutoscaler" => {
            json!({"maxReplicas": i32::MAX, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "x"}})
        }
        "PodDisruptionBudget" => json!({"selector": selector}),
        "Service" => json!({"selector": labels, "ports": [{"name": "a", "port": 80}]}),
        "NetworkPolicy" => json!({"podSelector": selector}),
        "Ingress" => json!({"defaultBackend": {"service": {"name": "x", "port": {"number": 80}}}}),
        "Endpoints" => {
            return Some(
                json!({"subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "a", "port": 80}]}]}),
            );
        }
        "ConfigMap" | "Secret" | "ServiceAccount" => return Some(json!({})),
        _ => return None,
    };
    Some(json!({"spec": spec}))
}

struct Resource {
    path: String,
    ty: TypeId,
    seed: Option<Value>,
}

/// Lists all creatable resources: pods first, then the other kinds that the test stores, then the rest. The
/// order matters because each field type is tested only in the first kind that contains it.
fn resources(user: &User<'_>) -> anyhow::Result<Vec<Resource>> {
    let groups = user.get("/apis")?.json()["groups"].as_array().cloned().unwrap_or_default();
    let versions = groups.iter().filter_map(|group| group["preferredVersion"]["groupVersion"].as_str());
    let mut all = Vec::new();
    for version in versions.chain(["v1"]) {
        let root = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
        for one in user.get(&root)?.json()["resources"].as_array().into_iter().flatten() {
            let (name, kind) =
                (one["name"].as_str().unwrap_or_default(), one["kind"].as_str().unwrap_or_default());
            let ty = Table::builtin().kind(&GroupVersionKind::from_api_version(version, kind));
            let Some(ty) = ty.filter(|_| !name.contains('/') && one["verbs"].to_string().contains("create"))
            else {
                continue;
            };
            let path = match (one["namespaced"] == true, kind) {
                (false, _) => format!("{root}/{name}"),
                (true, "Pod") => format!("{root}/namespaces/{PODS}/{name}"),
                (true, _) => format!("{root}/namespaces/extremes/{name}"),
            };
            all.push(Resource { path, ty, seed: seed(kind) });
        }
    }
    all.sort_by_key(|one| (!one.path.contains(PODS), one.seed.is_none()));
    Ok(all)
}

/// The path to a field under test. It descends into the first item of each list.
type Site = Vec<&'static str>;

fn find_sites(ty: TypeId, path: &mut Site, seen: &mut HashSet<TypeId>, sites: &mut Vec<Site>) {
    let table = Table::builtin();
    match &table.get(ty).shape {
        // Test every label selector, because each consumer handles them differently.
        Shape::Object { fields, .. } if seen.insert(ty) || table.get(ty).short_name() == "LabelSelector" => {
            for field in fields {
                path.push(&field.name);
                find_sites(field.ty, path, seen, sites);
                path.pop();
            }
        }
        Shape::List { item, .. } => {
            sites.push(path.clone());
            if matches!(table.get(*item).shape, Shape::Object { .. }) {
                find_sites(*item, path, seen, sites);
            }
        }
        Shape::Map { .. } | Shape::Integer { .. } | Shape::IntOrString | Shape::Quantity => {
            sites.push(path.clone())
        }
        _ => {}
    }
}

/// Returns the type and value at `site`, creating missing parents.
fn reach<'v>(ty: TypeId, value: &'v mut Value, site: &[&str]) -> (TypeId, &'v mut Value) {
    let table = Table::builtin();
    let Some((name, rest)) = site.split_first() else { return (ty, value) };
    if value.is_null() {
        *value = example(ty, "", 0);
    }
    match (&table.get(ty).shape, table.field(ty, name)) {
        (Shape::List { item, .. }, _) => reach(*item, &mut value[0], site),
        (_, Some(field)) => reach(field.ty, &mut value[*name], rest),
        (_, None) => (ty, value),
    }
}

/// Returns the `n`-th of many distinct, plausibly valid values.
fn example(ty: TypeId, name: &str, n: usize) -> Value {
    let address = || format!("198.18.{}.{}", n / 250, n % 250 + 1);
    match (&Table::builtin().get(ty).shape, name) {
        (Shape::Object { fields, .. }, _) => {
            const WANTED: [&str; 6] = ["name", "key", "operator", "image", "imagePullPolicy", "port"];
            let wanted =
                fields.iter().filter(|field| field.required || WANTED.contains(&field.name.as_str()));
            Value::Object(
                wanted.map(|field| (field.name.clone(), example(field.ty, &field.name, n))).collect(),
            )
        }
        (Shape::List { item, .. }, _) => json!([example(*item, name, n)]),
        (Shape::Map { .. } | Shape::Any, _) => json!({}),
        (_, "operator") => json!("Exists"),
        (_, "imagePullPolicy") => json!("Never"),
        (_, "ip" | "addresses" | "externalIPs" | "nameservers") => address().into(),
        (_, "cidr" | "except" | "loadBalancerSourceRanges") => format!("{}/32", address()).into(),
        (Shape::String { format: Some(_), .. }, _) => json!("2026-01-01T00:00:00Z"),
        (Shape::String { enum_values, .. }, _) => {
            enum_values.first().cloned().unwrap_or_else(|| format!("x{n}")).into()
        }
        (Shape::Integer { .. } | Shape::IntOrString | Shape::Number | Shape::Quantity, _) => {
            json!(n % 60_000 + 1)
        }
        (Shape::Boolean, _) => json!(false),
        (Shape::Bytes, _) => json!("eA=="),
    }
}

fn extremes(ty: TypeId, name: &str, items: usize) -> Vec<Value> {
    match &Table::builtin().get(ty).shape {
        Shape::List { item, .. } => {
            let different = (0..items).map(|n| example(*item, name, n)).collect();
            vec![different, vec![example(*item, name, 0); items].into()]
        }
        Shape::Map { value, .. } => {
            let key = |n: usize| if name == "data" { format!("k{n}") } else { format!("example.com/k{n}") };
            vec![Value::Object((0..items).map(|n| (key(n), example(*value, name, n))).collect())]
        }
        Shape::Integer { bits: 64 } => vec![i64::MAX.into(), i64::MIN.into()],
        Shape::Quantity => vec!["9223372036854775807".into(), "1n".into()],
        Shape::IntOrString => vec![i32::MAX.into(), "100%".into(), "9223372036854775807%".into()],
        _ => vec![i32::MAX.into(), i32::MIN.into()],
    }
}

/// Extracts the limit from a response that rejects a list as too long.
fn named_limit(response: &HttpResponse) -> Option<usize> {
    let (_, rest) = response.text.split_once("must have at most ")?;
    rest.split_once(" item")?.0.parse().ok()
}

impl Resource {
    /// Tests every field in `sites` and returns the number of stored objects.
    fn try_all(&self, user: &User<'_>, sites: &[Site]) -> anyhow::Result<usize> {
        let items = std::env::var("KONTIKI_TEST_LIST_ITEMS").map_or(Ok(LIST_ITEMS), |text| text.parse())?;
        let (mut sent, mut stored) = (0, 0);
        for site in sites {
            let mut lengths = vec![items];
            while let Some(length) = lengths.pop() {
                let mut base = self.seed.clone().unwrap_or_else(|| json!({}));
                let (ty, _) = reach(self.ty, &mut base, site);
                for extreme in extremes(ty, site.last().copied().unwrap_or_default(), length) {
                    let mut object = base.clone();
                    *reach(self.ty, &mut object, site).1 = extreme;
                    sent += 1;
                    let what = format!("{} {}", self.path, site.join("."));
                    let response = self.send(user, &format!("x{sent}"), object, &what).context(what)?;
                    if length == items && lengths.is_empty() {
                        lengths.extend(named_limit(&response).filter(|limit| *limit < items));
                    }
                    if self.seed.is_some() && response.code < 300 {
                        stored += 1;
                        if stored % BATCH == 0 {
                            self.clear(user)?;
                        }
                    }
                }
            }
        }
        if self.seed.is_some() {
            self.clear(user)?;
        }
        Ok(stored)
    }

    fn send(
        &self,
        user: &User<'_>,
        name: &str,
        mut object: Value,
        what: &str,
    ) -> anyhow::Result<HttpResponse> {
        object["metadata"]["name"] = name.into();
        let status = object.get("status").cloned().filter(|_| self.seed.is_some());
        let dry_run = if self.seed.is_some() { "" } else { "?dryRun=All" };
        let begun = Instant::now();
        let mut response = user.execute(&format!("POST {}{dry_run}", self.path), &Body::Object(object))?;
        if let Some(status) = status.filter(|_| response.code == 201) {
            let line = format!("PATCH {}/{name}/status", self.path);
            let patched = user.execute(&line, &Body::Patch("merge", json!({"status": status})))?;
            response = HttpResponse { code: if patched.code < 500 { 201 } else { patched.code }, ..patched };
        }
        if begun.elapsed() > Duration::from_secs(1) {
            eprintln!("{what} took {:?}", begun.elapsed());
        }
        ensure!(
            response.code < 500,
            "{}: {}",
            response.code,
            response.text.chars().take(300).collect::<String>()
        );
        Ok(response)
    }

    /// Deletes the stored objects, once the scheduler and the node have processed any pods.
    fn clear(&self, user: &User<'_>) -> anyhow::Result<()> {
        if self.path.contains(PODS) {
            // Bound the wait, because pods that are blocked on scheduling gates or claims get no status.
            let deadline = Instant::now() + Duration::from_secs(3);
            wait_for("the node has seen the pods", || {
                let pending = user
                    .get(&format!("{}?fieldSelector=status.phase%3DPending,spec.nodeName!%3D", self.path))?;
                ensure!(pending.names().is_empty() || Instant::now() > deadline, "pods are pending");
                Ok(())
            })?;
        }
        for name in user.get(&self.path)?.names().iter().filter(|name| name.starts_with('x')) {
            let path = format!("{}/{name}", self.path);
            let response = user.execute(
                &format!("DELETE {path}?gracePeriodSeconds=0&propagationPolicy=Background"),
                &Body::None,
            )?;
            ensure!(
                response.code < 300 || response.code == 404,
                "{path} cannot be deleted: {}",
                response.code
            );
            user.execute(
                &format!("PATCH {path}"),
                &Body::Patch("merge", json!({"metadata": {"finalizers": null}})),
            )?;
        }
        Ok(())
    }
}
