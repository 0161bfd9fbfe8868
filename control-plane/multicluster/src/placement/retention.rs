//! Decides which copies members keep although their source object is deleted or no longer selected.
//!
//! The hub may first see a deletion after the object is gone, for example after a restart, so it cannot rely
//! on the `orphan` finalizer. It looks for the object's dependents instead: a cascading deletion removes
//! them, and an orphaning deletion leaves them. Other objects have no such evidence, so members keep them as
//! long as the Placement names them.

use api::{GroupVersionResource, discovery::Discovery, meta, objects::Target};
use client::{Error, error::chain, informer::PartialObject, labels, refs};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde_json::Value;

use super::{
    RESOURCES,
    access::{self, Access},
    kinds::{Manifest, ObjectSelector, Resource},
    manifest,
};

/// Each entry is (workload resource, resource in the same group that its controller creates).
const DEPENDENTS: [(&str, &str); 4] = [
    ("cronjobs.batch", "jobs"),
    ("daemonsets.apps", "controllerrevisions"),
    ("deployments.apps", "replicasets"),
    ("statefulsets.apps", "controllerrevisions"),
];

/// Why members keep their copies of an object unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    /// The workload has claims, whose data does not follow its pods to another cluster.
    Claims,
    /// The object was deleted, and its dependents remain or may remain. The text completes a sentence about
    /// the object.
    Orphaned(String),
    /// The object may not have been withdrawn on purpose, for this reason.
    Unknown(String),
}

/// Returns why members must keep `copy`, whose source was not among the selected objects. Returns `None` if
/// they may delete it. `mistake` describes an entry of `spec.objects` that may have been meant to select it.
pub(super) async fn check(
    api: &Access,
    discovery: &Discovery,
    copy: &Manifest,
    selectors: &[&ObjectSelector],
    mistake: Option<&str>,
) -> Option<Retention> {
    read(api, discovery, copy, selectors, mistake)
        .await
        .unwrap_or_else(|error| Some(Retention::Unknown(chain(&error))))
}

async fn read(
    api: &Access,
    discovery: &Discovery,
    copy: &Manifest,
    selectors: &[&ObjectSelector],
    mistake: Option<&str>,
) -> Result<Option<Retention>, Error> {
    let selects = |object: &Value| {
        let meta: ObjectMeta = api::json::from_value(object["metadata"].clone()).unwrap_or_default();
        selectors.iter().any(|one| one.of == copy.of && one.matches(&meta))
    };
    let unknown = |why: &str| Retention::Unknown(why.to_owned());
    let dependents = DEPENDENTS.iter().find(|(of, _)| Resource::parse(of) == copy.of).map(|(_, of)| *of);
    let (is_selected, has_claims) = (selects(&copy.object), manifest::has_claims(&copy.object));
    // If the spec still selects the copy, the change was made to the source.
    let mistake = mistake.filter(|_| !is_selected).map(unknown);
    if dependents.is_none() && !is_selected && !has_claims {
        return Ok(mistake);
    }
    let Ok(resource) = access::resolve(discovery, &copy.of) else { return Ok(mistake) };
    let namespace = meta::namespace(&copy.object);
    let source = api.find::<Value>(&Target::new(resource, namespace, copy.name())).await?;
    if let Some(source) = source.filter(|source| !meta::is_terminating(source)) {
        let unplaced = selects(&source).then(|| unknown("a controller owns it, or it was just recreated"));
        return Ok(unplaced.or(mistake).or(has_claims.then_some(Retention::Claims)));
    }
    if let Some(of) = dependents {
        let resource = GroupVersionResource::new(&copy.of.group, "v1", of);
        let candidates: Vec<PartialObject> = api.list(&resource, namespace, "").await?;
        if let Some(one) = candidates.into_iter().find(|one| is_dependent(&one.metadata, &copy.object)) {
            let name = one.metadata.name.unwrap_or_default();
            return Ok(Some(Retention::Orphaned(format!("{of}/{name} remains"))));
        }
        // These workloads always have dependents, so the deletion has cascaded. A CronJob may have had none.
        if copy.of.group == "apps" {
            return Ok(None);
        }
    }
    let is_named = selectors.iter().any(|one| one.of == copy.of && one.name.as_deref() == Some(copy.name()));
    // Any resource that an administrator has added may own pods or claims.
    let is_wanted = is_named || (is_selected && !is_default(&copy.of));
    Ok(is_wanted.then(|| Retention::Orphaned("spec.objects still selects it".to_owned())).or(mistake))
}

pub(super) fn is_default(of: &Resource) -> bool {
    RESOURCES.iter().any(|(group, resources)| *group == of.group && resources.contains(&of.resource.as_str()))
}

/// Returns whether `candidate` belongs or belonged to the workload. A dependent that still has an owner
/// counts too, because the garbage collector may not have orphaned it yet, or a successor may have adopted
/// it.
fn is_dependent(candidate: &ObjectMeta, workload: &Value) -> bool {
    let parts = candidate.name.as_deref().and_then(|name| name.rsplit_once('-'));
    // Users create Jobs with names such as `db-migrate`. Those of a CronJob end with the scheduled time.
    let is_generated = |suffix: &str| workload["kind"] != "CronJob" || suffix.parse::<u64>().is_ok();
    let is_named =
        parts.is_some_and(|(prefix, suffix)| prefix == meta::name(workload) && is_generated(suffix));
    match refs::controller_of(candidate) {
        Some(owner) => workload["kind"] == owner.kind && (is_named || owner.name == meta::name(workload)),
        None => {
            let selector = workload["spec"].get("selector").cloned();
            let selector = selector.and_then(|value| api::json::from_value::<LabelSelector>(value).ok());
            is_named || selector.is_some_and(|selector| labels::matches(&selector, candidate.labels.as_ref()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{Client, fake};
    use serde_json::json;

    use super::*;

    /// Checks the copy `web` against a hub that has these objects, each given as its resource and metadata.
    /// `name` is the name in `spec.objects`, or empty.
    async fn verdict(of: &str, spec: Value, name: &str, objects: &[(&str, Value)]) -> String {
        let api = Access(Client::new(Arc::new(fake::Objects::new())));
        for (of, metadata) in objects {
            let (of, name) = (Resource::parse(of), metadata["name"].as_str().unwrap());
            let target = Target::new(GroupVersionResource::new(&of.group, "v1", &of.resource), "shop", name);
            api.create(&target, &json!({"metadata": metadata})).await.unwrap();
            if metadata["finalizers"].is_array() {
                let options = json!({"propagationPolicy": "Orphan"}).to_string().into();
                api.0.objects().delete(&target, options, api.0.write_options()).await.unwrap();
            }
        }
        let kind = if of == "cronjobs.batch" { "CronJob" } else { "Deployment" };
        let object = json!({"kind": kind, "metadata": {"name": "web", "namespace": "shop"}, "spec": spec});
        let copy = Manifest::new(Resource::parse(of), object);
        let selector = ObjectSelector { of: copy.of.clone(), name: Some(name.to_owned()), selector: None };
        let selectors = Vec::from_iter((!name.is_empty()).then_some(&selector));
        let mistake = (!name.is_empty()).then_some("a name is not found");
        match check(&api, &api.discover().await.unwrap(), &copy, &selectors, mistake).await {
            Some(Retention::Claims) => "claims".to_owned(),
            Some(Retention::Orphaned(why) | Retention::Unknown(why)) => why,
            None => "delete".to_owned(),
        }
    }

    #[tokio::test]
    async fn members_keep_a_deleted_workload_while_the_hub_has_its_dependents() {
        let set = |name: &str, owner: Option<(&str, &str)>| {
            let owner = owner.map(|(kind, name)| {
                json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": true})
            });
            let labels = json!({"app": if name.starts_with("db") { "db" } else { "web" }});
            (
                "replicasets.apps",
                json!({"name": name, "labels": labels, "ownerReferences": Vec::from_iter(owner)}),
            )
        };
        let terminating = ("deployments.apps", json!({"name": "web", "finalizers": ["orphan"]}));
        let rows = [
            (vec![], "delete"),
            (vec![set("web-1", None)], "replicasets/web-1 remains"),
            (vec![set("old-1", None)], "replicasets/old-1 remains"),
            (
                vec![terminating.clone(), set("old-1", Some(("Deployment", "web")))],
                "replicasets/old-1 remains",
            ),
            (vec![terminating], "delete"),
            (vec![set("web-1", Some(("Deployment", "renamed")))], "replicasets/web-1 remains"),
            (vec![set("web-1", Some(("Rollout", "web")))], "delete"),
            (vec![set("db-1", None), set("web-canary-1", Some(("Deployment", "web-canary")))], "delete"),
        ];
        for (objects, expected) in rows {
            for name in ["web", ""] {
                let spec = json!({"selector": {"matchLabels": {"app": "web"}}});
                assert_eq!(verdict("deployments.apps", spec, name, &objects).await, expected, "{objects:?}");
            }
        }
    }

    #[tokio::test]
    async fn other_copies_are_deleted_only_after_a_withdrawal() {
        let (plain, claims) = (json!({}), json!({"volumeClaimTemplates": [{}]}));
        let one = |of, name: &str| vec![(of, json!({"name": name}))];
        let (sets, revisions) = ("statefulsets.apps", "controllerrevisions.apps");
        let (named, misspelled) = ("spec.objects still selects it", "a name is not found");
        // Each case is (resource, spec of the copy, name in the spec, objects on the hub, expected verdict).
        let rows = [
            (sets, &claims, "web", one(revisions, "web-1"), "controllerrevisions/web-1 remains"),
            (sets, &claims, "web", vec![], "delete"),
            (sets, &claims, "", one(sets, "web"), "claims"),
            (sets, &plain, "", one(sets, "web"), "delete"),
            (sets, &plain, "wbe", one(sets, "web"), misspelled),
            (sets, &plain, "web", one(sets, "web"), "a controller owns it, or it was just recreated"),
            ("cronjobs.batch", &plain, "", one("jobs.batch", "web-1"), "jobs/web-1 remains"),
            ("cronjobs.batch", &plain, "", one("jobs.batch", "db-1"), "delete"),
            ("cronjobs.batch", &plain, "", one("jobs.batch", "web-migrate"), "delete"),
            ("cronjobs.batch", &plain, "web", vec![], named),
            ("secrets", &plain, "web", vec![], named),
            ("secrets", &plain, "wbe", one("secrets", "web"), misspelled),
            ("secrets", &plain, "", one("secrets", "web"), "delete"),
            ("jobs.batch", &plain, "web", vec![], named),
            ("jobs.batch", &plain, "", vec![], "delete"),
        ];
        for (of, spec, name, objects, expected) in rows {
            assert_eq!(verdict(of, spec.clone(), name, &objects).await, expected, "{of} {name} {objects:?}");
        }
    }
}
