//! `kontiki addon`: installs and removes programs that go with a cluster, as the user of a kubeconfig.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use api::quantity::Quantity;
use clap::{Args, Subcommand, ValueEnum};
use host::program;
use http::Method;
use serde_json::{Value, json};

use crate::cluster::{Api, Cluster};

/// The name of all objects of the Prometheus add-on. Servers find its Service by it.
const NAME: &str = "kontiki-prometheus";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const CLAIMS: &str = "/api/v1/namespaces/kube-system/persistentvolumeclaims";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";

/// The collection of each kind, in the order in which they are installed.
const COLLECTIONS: [(&str, &str); 10] = [
    ("ClusterRole", "/apis/rbac.authorization.k8s.io/v1/clusterroles"),
    ("ClusterRoleBinding", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"),
    ("Role", "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles"),
    ("RoleBinding", "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings"),
    ("ServiceAccount", "/api/v1/namespaces/kube-system/serviceaccounts"),
    ("NetworkPolicy", "/apis/networking.k8s.io/v1/namespaces/kube-system/networkpolicies"),
    ("ConfigMap", CONFIG_MAPS),
    ("PersistentVolumeClaim", CLAIMS),
    ("Deployment", DEPLOYMENTS),
    ("Service", "/api/v1/namespaces/kube-system/services"),
];

/// Install or remove an add-on, such as Prometheus
#[derive(Args)]
pub struct Addon {
    #[command(flatten)]
    cluster: Cluster,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, ValueEnum)]
enum Name {
    /// Prometheus, which scrapes all components and has a few alerts
    Prometheus,
}

#[derive(Subcommand)]
enum Action {
    /// Install an add-on, or change it to what these flags say
    Enable(Enable),
    /// Remove an add-on. Its data stays
    Disable {
        /// The add-on
        name: Name,
        /// Also delete its PersistentVolumeClaim
        #[arg(long)]
        delete_data: bool,
    },
    /// List the add-ons, and whether they run
    List,
}

#[derive(Args)]
struct Enable {
    /// The add-on
    name: Name,
    /// Its image
    #[arg(long, default_value = "prom/prometheus:v3.5.0")]
    image: String,
    /// Further rules: a rule file of Prometheus, or one PrometheusRule; may be repeated
    #[arg(long, value_name = "FILE")]
    rules: Vec<PathBuf>,
    /// Seconds between scrapes, and between evaluations of rules
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=120))]
    interval: u32,
    /// Size of its volume in GiB when that is made; it keeps 15 days, or what fits into four fifths of the volume
    #[arg(long, value_name = "GIB", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=65536))]
    storage: u32,
    /// Send alerts to this Alertmanager; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    alertmanager: Vec<String>,
}

impl Addon {
    pub fn run(self) -> anyhow::Result<()> {
        program::block_on(Box::pin(async {
            let api = self.cluster.connect().await?;
            match &self.action {
                Action::Enable(enable) => enable.run(&api).await,
                Action::Disable { name: Name::Prometheus, delete_data } => disable(&api, *delete_data).await,
                Action::List => list(&api).await,
            }
        }))?
    }
}

impl Enable {
    async fn run(&self, api: &Api) -> anyhow::Result<()> {
        let Name::Prometheus = self.name;
        let claim = call(api, Method::GET, CLAIMS).await?;
        let volume_mib = match &claim {
            Some(claim) => size_mib(claim)?,
            None => i64::from(self.storage) * 1024,
        };
        let (mut objects, mut configuration) = (self.objects(volume_mib)?, Value::Null);
        let servers: Value =
            api.json(Method::GET, "/api/v1/namespaces/default/endpoints/kubernetes", None).await?;
        if let Some(peers) = objects["NetworkPolicy"]["spec"]["ingress"][0]["from"].as_array_mut() {
            peers.extend(address_blocks(&servers));
        }
        for (kind, collection) in COLLECTIONS {
            // A volume is not made smaller, and not every one can grow.
            if collection == CLAIMS && claim.is_some() {
                continue;
            }
            let object = &mut objects[kind];
            object["kind"] = kind.into();
            object["metadata"] = json!({"name": NAME, "labels": {"app.kubernetes.io/name": NAME}});
            if collection == DEPLOYMENTS {
                // Prometheus reads its files when it starts, so a change of them replaces the pod.
                object["spec"]["template"]["metadata"]["annotations"] =
                    json!({"kontiki.io/configuration": configuration});
            }
            let path = format!("{collection}/{NAME}?fieldManager=kontiki-addon&force=true");
            let body = object.to_string().into_bytes();
            let applied = api.send(Method::PATCH, &path, "application/apply-patch+yaml", body).await;
            applied.with_context(|| format!("cannot apply the {kind} {NAME}"))?;
            if collection == CONFIG_MAPS {
                configuration = call(api, Method::GET, collection).await?.unwrap_or_default()["metadata"]["resourceVersion"].clone();
            }
        }
        println!("Prometheus is enabled. `kontiki addon list` says when it is ready. Its own pages:\n");
        println!("  kubectl -n kube-system port-forward service/{NAME} 9090");
        Ok(())
    }

    /// The objects by kind, without their kind and metadata.
    fn objects(&self, volume_mib: i64) -> anyhow::Result<Value> {
        let mut objects: Value = serde_saphyr::from_str(include_str!("prometheus/objects.yaml"))?;
        let alertmanagers = json!([{"static_configs": [{"targets": self.alertmanager}]}]);
        let configuration = include_str!("prometheus/prometheus.yaml")
            .replace("INTERVAL", &format!("{}s", self.interval))
            .replace("ALERTMANAGERS", &alertmanagers.to_string());
        let files = &mut objects["ConfigMap"]["data"];
        *files = json!({"prometheus.yaml": configuration, "kontiki.rules.yaml": include_str!("prometheus/rules.yaml")});
        for (number, path) in self.rules.iter().enumerate() {
            let rules =
                read_rules(path).with_context(|| format!("cannot use the rules in {}", path.display()))?;
            files[format!("further-{number}.rules.yaml")] = rules.to_string().into();
        }
        objects["PersistentVolumeClaim"]["spec"]["resources"]["requests"]["storage"] =
            format!("{}Gi", self.storage).into();
        let container = &mut objects["Deployment"]["spec"]["template"]["spec"]["containers"][0];
        container["image"] = self.image.as_str().into();
        container["args"] = json!([
            "--config.file=/etc/prometheus/prometheus.yaml",
            "--storage.tsdb.path=/prometheus",
            "--storage.tsdb.retention.time=15d",
            format!("--storage.tsdb.retention.size={}MB", volume_mib * 4 / 5),
        ]);
        Ok(objects)
    }
}

/// The size of the claim that exists. Retention follows it: by the flag's default, Prometheus would delete most of a larger volume's data.
fn size_mib(claim: &Value) -> anyhow::Result<i64> {
    if claim["metadata"]["deletionTimestamp"].is_string() {
        bail!("the claim kube-system/{NAME} is still being deleted: try again when it is gone");
    }
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str();
    let size = size.and_then(|size| size.parse::<Quantity>().ok());
    Ok(size.with_context(|| format!("the claim kube-system/{NAME} has no size"))?.units() >> 20)
}

/// The addresses of an Endpoints object, as peers of a NetworkPolicy. A server to which the node has no tunnel dials the pod itself.
fn address_blocks(endpoints: &Value) -> Vec<Value> {
    let subsets = endpoints["subsets"].as_array().into_iter().flatten();
    let addresses = subsets.filter_map(|subset| subset["addresses"].as_array()).flatten();
    let block =
        |ip: &str| json!({"ipBlock": {"cidr": format!("{ip}/{}", if ip.contains(':') { 128 } else { 32 })}});
    addresses.filter_map(|address| address["ip"].as_str()).map(block).collect()
}

fn read_rules(path: &Path) -> anyhow::Result<Value> {
    let file: Value = serde_saphyr::from_str(&std::fs::read_to_string(path)?)?;
    match file.pointer("/spec/groups").or_else(|| file.get("groups")) {
        Some(groups) if groups.is_array() => Ok(json!({"groups": groups})),
        _ => bail!("it has no list `groups`"),
    }
}

async fn disable(api: &Api, delete_data: bool) -> anyhow::Result<()> {
    for (kind, collection) in COLLECTIONS.into_iter().rev() {
        if collection != CLAIMS || delete_data {
            call(api, Method::DELETE, collection)
                .await
                .with_context(|| format!("cannot delete the {kind} {NAME}"))?;
        }
    }
    println!("Prometheus is disabled.");
    if !delete_data && call(api, Method::GET, CLAIMS).await?.is_some() {
        println!("Its data stays in the claim kube-system/{NAME}; --delete-data deletes it.");
    }
    Ok(())
}

async fn list(api: &Api) -> anyhow::Result<()> {
    let state = match call(api, Method::GET, DEPLOYMENTS).await? {
        None => "disabled",
        Some(one) => {
            let is_current = one["status"]["observedGeneration"] == one["metadata"]["generation"];
            let is_ready = one["status"]["updatedReplicas"] == 1 && one["status"]["readyReplicas"] == 1;
            if is_current && is_ready { "ready" } else { "not ready" }
        }
    };
    println!("NAME        STATE\nprometheus  {state}");
    Ok(())
}

/// Reads or deletes the add-on's object in a collection; `None` if there is none.
async fn call(api: &Api, method: Method, collection: &str) -> anyhow::Result<Option<Value>> {
    match api.json(method, &format!("{collection}/{NAME}"), None).await {
        Err(error) if error.downcast_ref::<api::Status>().is_some_and(|status| status.code == 404) => {
            Ok(None)
        }
        answer => answer.map(Some),
    }
}
