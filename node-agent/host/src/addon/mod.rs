//! Installs and removes the Prometheus add-on, using the credentials of a kubeconfig.

use std::path::{Path, PathBuf};

use api::quantity::Quantity;
use async_recursion::async_recursion as boxed;
use http::Method;
use operations::files::failed;
use serde_json::{Value, json};

use crate::kubeconfig::{self, Api};

/// The name shared by all objects of the Prometheus add-on. Servers look up its Service by this name.
pub const NAME: &str = "kontiki-prometheus";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const CLAIMS: &str = "/api/v1/namespaces/kube-system/persistentvolumeclaims";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";

/// The API collection path of each kind, in installation order.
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

/// An error from enabling or disabling the add-on.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Api(#[from] kubeconfig::Error),
    #[error("cannot apply the {0} {NAME}")]
    Apply(&'static str, #[source] kubeconfig::Error),
    #[error("cannot delete the {0} {NAME}")]
    Delete(&'static str, #[source] kubeconfig::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error("cannot use the rules in {0}")]
    Rules(PathBuf, #[source] Box<serde_saphyr::Error>),
    #[error("cannot use the rules in {0}: the file has no `groups` list")]
    NoGroups(PathBuf),
    #[error("the claim kube-system/{NAME} is still being deleted: try again when it is gone")]
    ClaimTerminating,
    #[error("the claim kube-system/{NAME} has no size")]
    ClaimWithoutSize,
}

/// The settings of the add-on.
pub struct Prometheus {
    /// The container image.
    pub image: String,
    /// Additional rule files or PrometheusRule manifests.
    pub rules: Vec<PathBuf>,
    /// Seconds between scrapes.
    pub interval: u32,
    /// Size of a new volume, in GiB.
    pub storage: u32,
    /// Host and port of each Alertmanager.
    pub alertmanager: Vec<String>,
}

impl Prometheus {
    /// Installs the add-on, or updates it to these settings.
    #[boxed]
    pub async fn enable(&self, api: &Api) -> Result<(), Error> {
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
            // Leave an existing claim unchanged: volumes cannot shrink, and not all of them can be expanded.
            if collection == CLAIMS && claim.is_some() {
                continue;
            }
            let object = &mut objects[kind];
            object["kind"] = kind.into();
            object["metadata"] = json!({"name": NAME, "labels": {"app.kubernetes.io/name": NAME}});
            if collection == DEPLOYMENTS {
                // Prometheus reads its configuration at startup, so a configuration change must replace the
                // pod.
                object["spec"]["template"]["metadata"]["annotations"] =
                    json!({"kontiki.io/configuration": configuration});
            }
            let path = format!("{collection}/{NAME}?fieldManager=kontiki-addon&force=true");
            let body = object.to_string().into_bytes();
            let applied = api.send(Method::PATCH, &path, "application/apply-patch+yaml", body).await;
            applied.map_err(|why| Error::Apply(kind, why))?;
            if collection == CONFIG_MAPS {
                configuration = call(api, Method::GET, collection).await?.unwrap_or_default()["metadata"]["resourceVersion"].clone();
            }
        }
        Ok(())
    }

    /// Returns the add-on's objects, keyed by kind. Their `kind` and `metadata` fields are omitted.
    fn objects(&self, volume_mib: i64) -> Result<Value, Error> {
        let mut objects: Value =
            api::yaml::from_str(include_str!("prometheus/objects.yaml")).expect("the embedded YAML is valid");
        let alertmanagers = json!([{"static_configs": [{"targets": self.alertmanager}]}]);
        let configuration = include_str!("prometheus/prometheus.yaml")
            .replace("INTERVAL", &format!("{}s", self.interval))
            .replace("ALERTMANAGERS", &alertmanagers.to_string());
        let files = &mut objects["ConfigMap"]["data"];
        *files = json!({"prometheus.yaml": configuration, "kontiki.rules.yaml": include_str!("prometheus/rules.yaml")});
        for (number, path) in self.rules.iter().enumerate() {
            let rules = read_rules(path)?;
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

/// Returns the size of the existing claim in MiB. Prometheus retention is based on this size. If it were
/// based on the default size instead, Prometheus would delete most of the data on a larger volume.
fn size_mib(claim: &Value) -> Result<i64, Error> {
    if claim["metadata"]["deletionTimestamp"].is_string() {
        return Err(Error::ClaimTerminating);
    }
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str();
    let size = size.and_then(|size| size.parse::<Quantity>().ok());
    Ok(size.ok_or(Error::ClaimWithoutSize)?.units() >> 20)
}

/// Converts the addresses of an Endpoints object to NetworkPolicy peers. The policy must allow the API
/// servers' addresses, because a server that has no tunnel from the pod's node connects to the pod directly.
fn address_blocks(endpoints: &Value) -> Vec<Value> {
    let subsets = endpoints["subsets"].as_array().into_iter().flatten();
    let addresses = subsets.filter_map(|subset| subset["addresses"].as_array()).flatten();
    let block =
        |ip: &str| json!({"ipBlock": {"cidr": format!("{ip}/{}", if ip.contains(':') { 128 } else { 32 })}});
    addresses.filter_map(|address| address["ip"].as_str()).map(block).collect()
}

fn read_rules(path: &Path) -> Result<Value, Error> {
    let text = std::fs::read_to_string(path).map_err(failed("use the rules in", path))?;
    let file: Value = api::yaml::from_str(&text).map_err(|why| Error::Rules(path.to_owned(), why.into()))?;
    match file.pointer("/spec/groups").or_else(|| file.get("groups")) {
        Some(groups) if groups.is_array() => Ok(json!({"groups": groups})),
        _ => Err(Error::NoGroups(path.to_owned())),
    }
}

/// Removes the add-on. Returns whether its PersistentVolumeClaim remains.
#[boxed]
pub async fn disable(api: &Api, delete_data: bool) -> Result<bool, Error> {
    for (kind, collection) in COLLECTIONS.into_iter().rev() {
        if collection != CLAIMS || delete_data {
            call(api, Method::DELETE, collection).await.map_err(|why| Error::Delete(kind, why))?;
        }
    }
    Ok(!delete_data && call(api, Method::GET, CLAIMS).await?.is_some())
}

/// Whether the add-on is ready; `None` if it is disabled.
#[boxed]
pub async fn is_ready(api: &Api) -> Result<Option<bool>, Error> {
    Ok(call(api, Method::GET, DEPLOYMENTS).await?.map(|one| {
        let is_current = one["status"]["observedGeneration"] == one["metadata"]["generation"];
        let is_ready = one["status"]["updatedReplicas"] == 1 && one["status"]["readyReplicas"] == 1;
        is_current && is_ready
    }))
}

/// Reads or deletes the add-on's object in a collection; `None` if there is none.
async fn call(api: &Api, method: Method, collection: &str) -> Result<Option<Value>, kubeconfig::Error> {
    match api.json(method, &format!("{collection}/{NAME}"), None).await {
        Err(kubeconfig::Error::Status(status)) if status.code == 404 => Ok(None),
        response => response.map(Some),
    }
}
