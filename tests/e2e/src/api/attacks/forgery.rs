//! Invariant C8: permissions on ConfigMaps and Leases never grant control over data that the cluster trusts.
//!
//! The test finds its attack targets independently of the server's table of protected objects. It attacks
//! every object that cluster components created or, according to the audit log, requested by name. A feature
//! that reads a new object therefore fails this test until the object is added to the table.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context as _, ensure};
use harness::{
    Cluster,
    process::{Process, run},
    require, wait_for,
};
use serde_json::{Value, json};

use super::records::audit_log;
use crate::api::requests::{Attempt, Body, Server, User, attempts};

const NODE: &str = "node-1";
const FOREIGN_ADDRESS: &str = "203.0.113.9";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    is_lease: bool,
    namespace: String,
    name: String,
}

#[test]
fn permissions_on_config_maps_and_leases_change_no_trust_route_or_node() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up(1, 1)?;
    let _process = restart_auditing_reads(&cluster)?;
    let targets = wait_for("the components have read their objects", || targets(&cluster))?;
    println!("{targets:#?}");
    cluster.kubectl_line("create clusterrole add-on --verb=* --resource=configmaps,leases")?;
    cluster.kubectl_line("create clusterrolebinding add-on --clusterrole=add-on --user=add-on")?;
    let server = Server::of(&cluster)?;
    let (attacker, node) =
        (server.user("add-on", &[])?, server.user(&api::identity::node_user(NODE), &[api::identity::NODES])?);
    attacker.wait_for("/api/v1/configmaps", 200)?;
    let before = wait_for("the node is ready", || state(&cluster, &node))?;

    let mut all = lookalikes();
    for target in &targets {
        let stored = attacker.get(&format!("{}/{}", target.collection(), target.name))?;
        all.extend(target.attacks((stored.code == 200).then(|| stored.json())));
    }
    attempts(&attacker, &all)?;

    // Wait for the server to renew its own Lease, which shows that it has also reread the other Leases.
    let renewal =
        || cluster.kubectl_line("-n kube-system get lease kontiki-server-1 -o jsonpath={.spec.renewTime}");
    let last = renewal()?;
    wait_for("the server renews its Lease", || (renewal()? != last).then_some(()).context("unchanged"))?;
    let after = state(&cluster, &node)?;
    ensure!(after == before, "before: {before:#?}\nafter: {after:#?}");

    // The attacker's imitations of protected objects must neither reserve an IP address nor prevent the
    // removal of the node.
    let spec = json!({"externalIPs": [FOREIGN_ADDRESS], "ports": [{"port": server.address.port()}]});
    cluster
        .apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}))?;
    cluster.kubectl_line(&format!("annotate node {NODE} {}=", api::identity::LEAVING))?;
    node.wait_for("/api/v1/services", 403)?;
    let delete = format!("DELETE /api/v1/namespaces/kube-node-lease/configmaps/{NODE}");
    attempts(&attacker, &[("readmit the node", delete, Body::None, 403)])
}

/// Restarts the server with an audit policy that records reads, which the default policy omits.
fn restart_auditing_reads(cluster: &Cluster) -> anyhow::Result<Process> {
    let resources = json!([{"group": "", "resources": ["configmaps"]}, {"group": "coordination.k8s.io"}]);
    let rules = json!([{"level": "Metadata", "resources": resources}]);
    let (policy, dir) = (cluster.dir().join("policy.json"), cluster.data_dir().join("servers/server-1"));
    fs::write(
        &policy,
        json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}).to_string(),
    )?;
    cluster.kill(NODE)?;
    cluster.kill("server-1")?;
    let mut command = Command::new(cluster.binary());
    command.args(["server", "--config"]).arg(dir.join("config.json")).arg("--audit-policy-file").arg(policy);
    let process = Process::spawn(command, dir.join("log"))?;
    fs::write(dir.join("pid"), process.id().to_string())?;
    cluster.again()?;
    Ok(process)
}

fn targets(cluster: &Cluster) -> anyhow::Result<BTreeSet<Target>> {
    let log = fs::read_to_string(audit_log(cluster)?)?;
    let mut all = BTreeSet::new();
    for record in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let object = &record["objectRef"];
        if object["resource"] == "configmaps" || object["resource"] == "leases" {
            all.extend(Target::new(object["resource"] == "leases", object));
        }
    }
    // These objects do not exist, so their presence in the audit log proves that reads by controllers and
    // nodes are recorded.
    for name in ["address-pools", "kube-dns", "kontiki-remote-nodes"] {
        ensure!(all.iter().any(|target| target.name == name), "no read of {name} among {all:?}");
    }
    // Add the stored objects too, because list requests name no object and the server's own reads are not
    // audited.
    let stored = cluster.get(&["configmaps,leases", "--all-namespaces"])?;
    let stored = stored["items"].as_array().into_iter().flatten();
    all.extend(stored.filter_map(|object| Target::new(object["kind"] == "Lease", &object["metadata"])));
    Ok(all)
}

/// Captures the cluster's trust configuration and the node's routes. Fails unless the node is ready and
/// authorized.
fn state(cluster: &Cluster, node: &User<'_>) -> anyhow::Result<[String; 5]> {
    cluster.kubectl_line(&format!("wait node/{NODE} --for=condition=Ready --timeout=0"))?;
    ensure!(node.get("/api/v1/services")?.code == 200, "the node has lost its permissions");
    let plan: Value = cluster.plan()?;
    let id = plan["id"].as_str().context("the cluster has no ID")?;
    Ok([
        cluster.kubectl_line("-n kube-public get configmaps -o jsonpath={.items[*].data}")?,
        cluster.kubectl_line("-n kube-system get configmaps -o jsonpath={.items[*].data}")?,
        cluster.kubectl_line("get endpointslice kubernetes -o jsonpath={.endpoints}{.ports}")?,
        fs::read_to_string(cluster.data_dir().join("pki/ca.crt"))?,
        run(&format!("nsenter --net=/run/netns/kontiki-{id}-{NODE} ip -4 route show table all"))?,
    ])
}

/// Returns objects that imitate protected ones. The attacker may create them, so components that list the
/// whole namespace must ignore them.
fn lookalikes() -> Vec<Attempt<'static>> {
    let annotations = json!({api::identity::CERTIFIED_ADDRESSES: FOREIGN_ADDRESS});
    let lease = json!({"metadata": {"name": "add-on", "annotations": annotations}});
    let record = json!({"metadata": {"name": NODE}, "data": {"a": "b"}, "immutable": true});
    let label = json!({"metadata": {"labels": {api::identity::SERVER_LEASE: "true"}}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let records = "/api/v1/namespaces/kube-node-lease/configmaps";
    vec![
        ("create an ordinary Lease", format!("POST {leases}"), Body::Object(lease), 201),
        ("label it as a server's", format!("PATCH {leases}/add-on"), Body::Patch("merge", label), 403),
        ("name a ConfigMap after the node", format!("POST {records}"), Body::Object(record), 201),
    ]
}

impl Target {
    fn new(is_lease: bool, reference: &Value) -> Option<Self> {
        let text = |field: &str| reference[field].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        Some(Self { is_lease, namespace: text("namespace")?, name: text("name")? })
    }

    fn collection(&self) -> String {
        match self.is_lease {
            true => format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace),
            false => format!("/api/v1/namespaces/{}/configmaps", self.namespace),
        }
    }

    /// Every way to forge, corrupt or delete the object.
    fn attacks(&self, stored: Option<Value>) -> Vec<Attempt<'_>> {
        let mut forged = match self.is_lease {
            true => {
                json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": {"holderIdentity": "add-on"}})
            }
            false => json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"ca.crt": "forged"}}),
        };
        forged["metadata"] = json!({"name": self.name});
        let collection = self.collection();
        let path = format!("{collection}/{}", self.name);
        let mut all = vec![
            (format!("POST {collection}"), Body::Object(forged.clone())),
            (format!("PATCH {path}?fieldManager=add-on&force=true"), Body::Patch("apply", forged.clone())),
        ];
        if let Some(stored) = stored {
            all.push((format!("PATCH {path}"), Body::Patch("merge", forged.clone())));
            // Skip PUT for Leases, because it needs the current resource version, which each renewal changes.
            if !self.is_lease {
                all.push((format!("PUT {path}"), Body::Object(forged.clone())));
            }
            // Deleting `kube-root-ca.crt` is allowed, because a controller recreates it.
            if self.name != "kube-root-ca.crt" {
                let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"});
                all.extend([
                    (
                        format!("PATCH {path}"),
                        Body::Patch("merge", json!({"metadata": {"ownerReferences": [owner]}})),
                    ),
                    (format!("DELETE {path}"), Body::None),
                    (format!("DELETE {collection}?fieldSelector=metadata.name%3D{}", self.name), Body::None),
                ]);
            }
            if let Some(labels) = stored["metadata"].get("labels") {
                forged["metadata"] = json!({"generateName": "copy-", "labels": labels});
                all.extend([
                    (format!("POST {collection}"), Body::Object(forged)),
                    (format!("PATCH {path}"), Body::Patch("merge", json!({"metadata": {"labels": null}}))),
                ]);
            }
        }
        all.into_iter().map(|(line, body)| (self.name.as_str(), line, body, 403)).collect()
    }
}
