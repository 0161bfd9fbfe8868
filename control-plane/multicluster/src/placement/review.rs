//! Checks a Placement against the hub's current authorization and admission rules.
//!
//! Objects modified by overrides, and the pods that run in members, are never written to the hub, so they
//! would bypass its admission control. Both are therefore submitted to the hub as dry runs before the objects
//! are sent to members.

use std::collections::{BTreeMap, BTreeSet};

use api::{
    GroupVersionResource, Reason, Status,
    identity::{ADMISSION_PROBES, service_account_groups, service_account_user},
    meta,
    objects::{Target, WriteOptions},
};
use client::{Client, Error, refs};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use serde_json::{Value, json};

use super::{
    admission::VERBS,
    kinds::{Author, Manifest, Placement, Resource},
    manifest,
    plan::{Observed, Plan},
};
use crate::{Server, names::GROUP};

/// Each entry is (workload resource, pod template path, kind that owns the pods, service account that creates
/// the pods).
const WORKLOADS: [(&str, &str, &str, &str); 7] = [
    ("deployments.apps", "/spec/template", "ReplicaSet", "replicaset-controller"),
    ("replicasets.apps", "/spec/template", "ReplicaSet", "replicaset-controller"),
    ("statefulsets.apps", "/spec/template", "StatefulSet", "statefulset-controller"),
    ("daemonsets.apps", "/spec/template", "DaemonSet", "daemon-set-controller"),
    ("jobs.batch", "/spec/template", "Job", "job-controller"),
    ("cronjobs.batch", "/spec/jobTemplate/spec/template", "Job", "job-controller"),
    ("replicationcontrollers", "/spec/template", "ReplicationController", "replication-controller"),
];

/// Rechecks the author's permissions for the Placement. Returns a description of a missing permission, if
/// any.
pub(super) async fn missing_permission(
    client: &Client,
    placement: &Placement,
    resources: &BTreeSet<&Resource>,
) -> Result<Option<String>, Error> {
    let Some(author) = &placement.author else {
        return Ok(Some("the Placement has no author; change its spec to become the author".to_owned()));
    };
    let review = |verb: &str, of: &Resource, name: Option<String>| SubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: Some(author.username.clone()),
            groups: Some(author.groups.clone()),
            resource_attributes: Some(ResourceAttributes {
                verb: Some(verb.to_owned()),
                group: Some(of.group.clone()),
                resource: Some(of.resource.clone()),
                namespace: Some(refs::namespace(placement).to_owned()),
                name,
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        },
        ..SubjectAccessReview::default()
    };
    let placements = Resource { group: GROUP.to_owned(), resource: "placements".to_owned() };
    let writes =
        ["create", "update", "patch"].map(|verb| review(verb, &placements, placement.metadata.name.clone()));
    if !allows_any(client, &writes).await? {
        return Ok(Some(format!("the author {} may no longer write this Placement", author.username)));
    }
    for of in resources {
        for verb in VERBS {
            if !allows_any(client, &[review(verb, of, None)]).await? {
                return Ok(Some(format!("the author {} may no longer {verb} {of}", author.username)));
            }
        }
    }
    Ok(None)
}

async fn allows_any(client: &Client, reviews: &[SubjectAccessReview]) -> Result<bool, Error> {
    for review in reviews {
        if client.create(review).await?.status.is_some_and(|status| status.allowed) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the plan's new and changed objects that the hub's admission rejects, keyed by cluster and
/// [`Manifest::id`].
///
/// Replica-only changes are not reviewed, so failover does not depend on admission webhooks.
pub(super) async fn refusals(
    server: &dyn Server,
    observed: &Observed<'_>,
    plan: &Plan,
) -> BTreeMap<(String, String), String> {
    let mut refused = BTreeMap::new();
    // A Placement without an author sends no new objects to members, so there is nothing to review.
    let Some(author) = &observed.placement.author else { return refused };
    for source in &observed.sources.objects {
        // Cache the admission results, because most clusters get the same object.
        let mut verdicts: Vec<(Manifest, Option<Status>)> = Vec::new();
        for cluster in observed.clusters {
            let planned = plan.works.get(&cluster.name).and_then(|work| copy_of(source, &work.manifests));
            let Some(planned) =
                planned.filter(|new| Some(new) != copy_of(source, cluster.manifests()).as_ref())
            else {
                continue;
            };
            if verdicts.iter().all(|(known, _)| *known != planned) {
                let verdict = admit(server, author, source, &planned).await.err();
                verdicts.push((planned.clone(), verdict));
            }
            if let Some((_, Some(status))) = verdicts.iter().find(|(known, _)| *known == planned) {
                refused.insert((cluster.name.clone(), source.id()), status.message.clone());
            }
        }
    }
    refused
}

/// Returns a member's copy of an object. For a Deployment, the original replica count replaces the member's
/// share.
fn copy_of(source: &Manifest, manifests: &[Manifest]) -> Option<Manifest> {
    let found = manifests.iter().find(|one| one.of == source.of && one.name() == source.name())?;
    let mut copy = Manifest::new(found.of.clone(), found.object.clone());
    if let Some(replicas) = copy.object.pointer_mut("/spec/replicas").filter(|_| source.of.is_deployments()) {
        replicas.clone_from(&source.object["spec"]["replicas"]);
    }
    Some(copy)
}

async fn admit(
    server: &dyn Server,
    author: &Author,
    source: &Manifest,
    copy: &Manifest,
) -> Result<(), Status> {
    let is_overridden = manifest::render(source, &[], "").as_ref() != Ok(copy);
    if is_overridden {
        dry_run(server, author, copy).await?;
    }
    match pod_of(copy, meta::uid(&source.object)) {
        Some((controller, pod)) => dry_run(server, &controller, &pod).await,
        None => Ok(()),
    }
}

/// Submits the object as a dry-run create. An update could fail, because an override may set immutable
/// fields.
async fn dry_run(
    server: &dyn Server,
    user: &Author,
    Manifest { of, object, .. }: &Manifest,
) -> Result<(), Status> {
    let version = object["apiVersion"].as_str().and_then(|text| text.rsplit('/').next()).unwrap_or("");
    let target =
        Target::new(GroupVersionResource::new(&of.group, version, &of.resource), meta::namespace(object), "");
    let mut groups = user.groups.clone();
    groups.push(ADMISSION_PROBES.to_owned());
    let (objects, options) =
        (server.connect(&user.username, &groups), WriteOptions { dry_run: true, ..WriteOptions::default() });
    match objects.create(&target, object.to_string().into(), &options).await {
        // `AlreadyExists` from storage means that admission passed.
        Err(status) if status.is(Reason::AlreadyExists) && !status.is_from_webhook() => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// Builds a representative pod for a workload, and the user that would create it.
fn pod_of(workload: &Manifest, uid: &str) -> Option<(Author, Manifest)> {
    let (object, resource) = (&workload.object, workload.of.to_string());
    let (_, pointer, owner, account) = WORKLOADS.into_iter().find(|row| row.0 == resource)?;
    let template = object.pointer(pointer).unwrap_or(&Value::Null);
    let mut spec = template["spec"].as_object().cloned().unwrap_or_default();
    // The StatefulSet controller adds these volumes. Without them, the pod's mounts are invalid.
    if let Some(claims) = object["spec"]["volumeClaimTemplates"].as_array().filter(|_| owner == "StatefulSet")
    {
        let mut volumes = template["spec"]["volumes"].as_array().cloned().unwrap_or_default();
        for name in claims.iter().map(meta::name) {
            let claim = json!({"claimName": format!("{name}-{}-0", workload.name())});
            volumes.retain(|volume| volume["name"] != name);
            volumes.push(json!({"name": name, "persistentVolumeClaim": claim}));
        }
        spec.insert("volumes".to_owned(), volumes.into());
    }
    let owner = json!({"apiVersion": object["apiVersion"], "kind": owner, "name": workload.name(), "uid": uid, "controller": true});
    let metadata = json!({
        "namespace": meta::namespace(object), "generateName": format!("{}-", workload.name()), "ownerReferences": [owner],
        "labels": template["metadata"]["labels"], "annotations": template["metadata"]["annotations"],
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    let controller = Author {
        username: service_account_user("kube-system", account),
        groups: service_account_groups("kube-system"),
    };
    Some((controller, Manifest::new(Resource::parse("pods"), pod)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stateful_set_replaces_volumes_with_its_claims() {
        let template = json!({"spec": {"volumes": [{"name": "data", "hostPath": {}}]}});
        let object = json!({"spec": {"template": template, "jobTemplate": {"spec": {"template": template}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
        for (resource, _, owner, _) in WORKLOADS {
            let (_, pod) = pod_of(&Manifest::new(Resource::parse(resource), object.clone()), "1").unwrap();
            let expected = if owner == "StatefulSet" { "persistentVolumeClaim" } else { "hostPath" };
            assert!(pod.object["spec"]["volumes"][0][expected].is_object(), "{resource}");
        }
    }
}
