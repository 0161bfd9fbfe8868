//! Maintains a local APIService for each group version that a CustomResourceDefinition serves.

use std::collections::BTreeMap;

use api::{Status, objects::Target};
use registry::{Encoded, Registry};
use serde_json::{Value, json};

use super::{Priority, api_services};
use crate::reconcile;

/// The label that is `true` on the APIServices of CRDs. Removing it takes an APIService out of this control.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

pub(super) fn is_managed(api_service: &Encoded) -> bool {
    api_service.labels.iter().any(|(key, value)| key == MANAGED && value == "true")
}

fn parse(api_service: &Encoded) -> Option<Value> {
    api::json::trusted::from_slice(&api_service.json.bytes()).ok()
}

/// Returns the group and version of an APIService.
pub(super) fn key(api_service: &Value) -> (String, String) {
    let text = |field: &str| api_service["spec"][field].as_str().unwrap_or_default().to_owned();
    (text("group"), text("version"))
}

/// Returns all other APIServices with their revisions, or `None` if they are not loaded yet.
pub(super) fn unmanaged(registry: &Registry) -> Option<Vec<(Value, i64)>> {
    let all = registry.cached(&api_services())?;
    Some(
        all.iter()
            .filter(|one| !is_managed(one))
            .filter_map(|one| Some((parse(one)?, one.revision)))
            .collect(),
    )
}

enum Write {
    Create(Value),
    Update(Value),
    Delete(Value),
}

/// Creates, corrects and deletes the APIServices of CRDs. Returns the first failure.
pub(super) async fn reconcile_definitions(registry: &Registry) -> Result<(), Status> {
    let Some(stored) = registry.cached(&api_services()) else { return Ok(()) };
    if plan(&stored, &registry.catalog()).is_empty() {
        return Ok(());
    }
    // Another server may have registered a CRD that this server has not observed yet.
    registry.definitions_current().await?;
    let writes = plan(&stored, &registry.catalog());
    let (caller, options) = (reconcile::caller(), reconcile::managed_by("kube-apiserver"));
    let mut outcome = Ok(());
    for write in writes {
        let (Write::Create(object) | Write::Update(object) | Write::Delete(object)) = &write;
        let target = Target::new(api_services(), "", api::meta::name(object));
        let written = match write {
            Write::Create(object) => registry.create(&caller, &target, object, &options).await.map(drop),
            Write::Update(object) => registry.update(&caller, &target, object, &options).await.map(drop),
            Write::Delete(object) => {
                let deletion =
                    json!({"preconditions": {"resourceVersion": api::meta::resource_version(&object)}});
                registry.delete(&caller, &target, deletion, &options).await.map(drop)
            }
        };
        outcome = outcome.and(written);
    }
    outcome
}

fn plan(stored: &registry::Snapshot, catalog: &registry::Catalog) -> Vec<Write> {
    let mut desired = BTreeMap::new();
    for row in catalog.rows().iter().filter(|row| row.is_custom()) {
        let spec = json!({"group": row.group, "version": row.version,
            "groupPriorityMinimum": Priority::CUSTOM.group, "versionPriority": Priority::CUSTOM.version});
        desired.insert(format!("{}.{}", row.version, row.group), spec);
    }
    let mut writes = Vec::new();
    for one in stored.iter() {
        let spec = desired.remove(&one.name);
        let Some(mut object) = is_managed(one).then(|| parse(one)).flatten() else { continue };
        match spec {
            None => writes.push(Write::Delete(object)),
            Some(spec) if object["spec"] != spec => {
                object["spec"] = spec;
                writes.push(Write::Update(object));
            }
            Some(_) => {}
        }
    }
    writes.extend(desired.into_iter().map(|(name, spec)| {
        Write::Create(json!({"metadata": {"name": name, "labels": {MANAGED: "true"}}, "spec": spec}))
    }));
    writes
}
