//! Reads, applies and deletes manifests.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use api::meta;
use chaos::Failure;
use kube::{
    Api,
    api::{DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams},
    discovery::{Scope, pinned_kind},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Error, limits::RETRY};

/// The objects in one file.
#[derive(Clone)]
pub(super) struct Manifest {
    pub(super) path: PathBuf,
    pub(super) objects: Vec<Value>,
}

impl Manifest {
    /// Reads a file, or the files of a directory in name order. Kustomize's own files are skipped.
    pub(super) fn read(path: &Path) -> Result<Vec<Self>, Error> {
        let mut manifests = Vec::new();
        for path in
            kontiki::testing::manifest_files(path).map_err(|why| Error::File(path.into(), why.into()))?
        {
            if path.file_stem().is_some_and(|stem| stem == "kustomization" || stem == "kustomizeconfig") {
                continue;
            }
            let mut objects =
                operations::manifests::documents(&path).map_err(|why| Error::File(path.clone(), why))?;
            objects.retain(|object| !object.is_null());
            if objects.iter().any(|object| kind(object).is_none() || meta::name(object).is_empty()) {
                return Err(Error::File(path, "every object needs an apiVersion, a kind and a name".into()));
            }
            // Kubebuilder's samples have only a comment below `spec`, which their schema requires.
            for spec in
                objects.iter_mut().filter_map(|object| object.get_mut("spec")).filter(|it| it.is_null())
            {
                *spec = json!({});
            }
            manifests.extend((!objects.is_empty()).then_some(Self { path, objects }));
        }
        match manifests.is_empty() {
            // Kubebuilder generates its CRDs in config/crd/bases.
            true if path.join("bases").is_dir() => Self::read(&path.join("bases")),
            true => Err(Error::File(path.into(), "it contains no manifests".into())),
            false => Ok(manifests),
        }
    }

    /// Whether an object is this service account, or has it as a subject.
    pub(super) fn has_service_account(&self, namespace: &str, name: &str) -> bool {
        self.objects.iter().any(|object| {
            let own_namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
            let is_account = |kind: &Value, names: &Value| {
                kind == "ServiceAccount"
                    && names["name"] == name
                    && names["namespace"].as_str().unwrap_or(own_namespace) == namespace
            };
            let mut subjects = object["subjects"].as_array().into_iter().flatten();
            is_account(&object["kind"], &object["metadata"])
                || subjects.any(|subject| is_account(&subject["kind"], subject))
        })
    }

    /// Applies or deletes the objects. Errors that a fault or a starting webhook can cause are retried.
    pub(super) async fn submit(&self, client: &kube::Client, timeout: Duration) -> Result<(), Failure> {
        let deletes = self.path.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with("-delete"));
        for object in &self.objects {
            let start = Instant::now();
            while let Err(error) = submit(client, object, deletes).await {
                let (is_transient, why) = match &error {
                    kube::Error::Api(status) => (matches!(status.code, 429 | 500..), status.message.clone()),
                    other => (!matches!(other, kube::Error::Discovery(_)), other.to_string()),
                };
                if !is_transient || start.elapsed() > timeout {
                    let (path, kind) = (self.path.display(), object["kind"].as_str().unwrap_or_default());
                    return Err(Failure::new(
                        "workload",
                        format!("{path}: {kind} {}: {why}", meta::name(object)),
                    ));
                }
                sleep(RETRY).await;
            }
        }
        Ok(())
    }
}

/// Returns false only if the cluster responds that it does not know the object's kind.
pub(super) async fn is_served(client: &kube::Client, object: &Value) -> bool {
    match pinned_kind(client, &kind(object).expect("`read` checked the kind")).await {
        Err(kube::Error::Api(status)) => status.code != 404,
        found => !matches!(found, Err(kube::Error::Discovery(_))),
    }
}

/// The namespace to which a namespaced object is applied.
pub(super) fn namespace(object: &Value) -> &str {
    Some(meta::namespace(object)).filter(|name| !name.is_empty()).unwrap_or("default")
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

async fn submit(client: &kube::Client, object: &Value, deletes: bool) -> kube::Result<()> {
    let (resource, served) = pinned_kind(client, &kind(object).expect("`read` checked the kind")).await?;
    let api: Api<DynamicObject> = match (served.scope, meta::namespace(object)) {
        (Scope::Cluster, _) => Api::all_with(client.clone(), &resource),
        (Scope::Namespaced, "") => Api::default_namespaced_with(client.clone(), &resource),
        (Scope::Namespaced, namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
    };
    if !deletes {
        let parameters = PatchParams::apply("workload").force();
        return api.patch(meta::name(object), &parameters, &Patch::Apply(object)).await.map(drop);
    }
    match api.delete(meta::name(object), &DeleteParams::background()).await {
        // An earlier attempt may have succeeded.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop),
    }
}

fn kind(object: &Value) -> Option<GroupVersionKind> {
    let version: kube::core::GroupVersion = object["apiVersion"].as_str()?.parse().ok()?;
    Some(version.with_kind(object["kind"].as_str()?))
}
