//! ControllerRevisions, which store the template history of DaemonSets and StatefulSets for
//! `kubectl rollout undo`.

use std::{collections::BTreeSet, sync::Arc};

use client::{Client, Error, Informer, Informers, Object, refs};
use k8s_openapi::{
    api::{apps::v1::ControllerRevision, core::v1::PodTemplateSpec},
    apimachinery::pkg::runtime::RawExtension,
};
use serde_json::{Value, json};

use crate::{
    claim::{self, Claimant},
    template::{hash_label, is_same, is_same_with_defaults, template_hash},
    writes::if_found,
};

/// The label on pods and ControllerRevisions that identifies the revision.
pub(crate) const HASH_LABEL: &str = "controller-revision-hash";
/// The maximum number of names to try on hash collisions.
const COLLISIONS_MAX: i32 = 8;

/// The revisions of one owner.
pub(crate) struct History {
    /// The revision of the current template.
    pub(crate) newest: Arc<ControllerRevision>,
    /// All other revisions, oldest first.
    pub(crate) older: Vec<Arc<ControllerRevision>>,
    /// The owner's new `status.collisionCount`.
    pub(crate) collisions: i32,
}

impl History {
    /// Looks up a revision by name.
    pub(crate) fn find(&self, name: &str) -> Option<&Arc<ControllerRevision>> {
        std::iter::once(&self.newest).chain(&self.older).find(|r| refs::name(&***r) == name)
    }
}

/// Returns the informer that [`sync`] reads.
pub(crate) fn follow(informers: &Informers) -> Informer<ControllerRevision> {
    let revisions = informers.get::<ControllerRevision>();
    revisions.add_index(claim::ORPHANS, claim::orphan_entries);
    revisions
}

/// Returns the pod template stored in a ControllerRevision.
pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.pointer("/spec/template")?.clone();
    template.as_object_mut()?.remove("$patch");
    api::json::from_value(template).ok()
}

/// Returns whether a ControllerRevision stores this template.
pub(crate) fn records(revision: &ControllerRevision, wanted: &PodTemplateSpec) -> bool {
    template(revision)
        .is_some_and(|stored| hash_label(&stored) == hash_label(wanted) && is_same(&stored, wanted))
}

/// The hash in a revision's label, or the name of an adopted revision that has no such label.
pub(crate) fn hash(revision: &ControllerRevision) -> &str {
    let labels = revision.metadata.labels.as_ref();
    labels.and_then(|l| l.get(HASH_LABEL)).map_or(refs::name(revision), String::as_str)
}

/// Finds or creates the revision for the current template, and ensures that it has the highest number.
/// `collisions` is the owner's `status.collisionCount`.
pub(crate) async fn sync<O: Object>(
    client: &Client,
    revisions: &Informer<ControllerRevision>,
    claimant: Claimant<'_, O, ControllerRevision>,
    wanted: &PodTemplateSpec,
    collisions: Option<i32>,
) -> Result<History, Error> {
    let (owner, mut known) = (claimant.owner, claimant.claim(client, revisions).await?);
    known.sort_by_key(|r| (r.revision, r.metadata.creation_timestamp.clone(), refs::name(&**r).to_owned()));
    let highest = known.last().and_then(|r| r.revision).unwrap_or(0);
    let mut collisions = collisions.unwrap_or(0);
    // An upgrade can add defaults to the owner's template, but not to the opaque copy in its revision.
    let predates_defaults = || {
        let latest = template(known.last()?)?;
        (hash_label(&latest) == hash_label(wanted) && is_same_with_defaults(&latest, wanted))
            .then(|| known.len() - 1)
    };
    let index = known.iter().rposition(|revision| records(revision, wanted)).or_else(predates_defaults);
    let newest = match index {
        Some(index) => {
            let found = known.remove(index);
            if known.last().is_some_and(|other| other.revision >= found.revision) {
                let name = refs::name(&*found).to_owned();
                let patch = json!({"revision": highest.saturating_add(1)});
                Arc::new(
                    client
                        .namespaced::<ControllerRevision>(refs::namespace(owner))
                        .merge(&name, &patch)
                        .await?,
                )
            } else {
                found
            }
        }
        None => Arc::new(create(client, owner, wanted, highest.saturating_add(1), &mut collisions).await?),
    };
    Ok(History { newest, older: known, collisions })
}

async fn create<O: Object>(
    client: &Client,
    owner: &O,
    wanted: &PodTemplateSpec,
    number: i64,
    collisions: &mut i32,
) -> Result<ControllerRevision, Error> {
    let mut refused = None;
    for _ in 0..COLLISIONS_MAX {
        let revision = new_revision(owner, wanted, number, *collisions);
        match client.create(&revision).await {
            Err(error) if error.is_already_exists() => {
                let found: ControllerRevision =
                    client.namespaced(refs::namespace(owner)).get(refs::name(&revision)).await?;
                // The owner is irrelevant: another name would replace every pod with an identical one.
                if records(&found, wanted) {
                    return Ok(found);
                }
                *collisions = collisions.saturating_add(1);
                refused = Some(error);
            }
            other => return other,
        }
    }
    Err(refused.unwrap_or_else(|| {
        Error::internal("name a revision of", refs::name(owner), "too many hash collisions")
    }))
}

fn new_revision<O: Object>(
    owner: &O,
    wanted: &PodTemplateSpec,
    number: i64,
    collisions: i32,
) -> ControllerRevision {
    let hash = template_hash(wanted, Some(collisions));
    let mut tree = serde_json::to_value(wanted).expect("a decoded template encodes");
    // `kubectl rollout undo` applies the data as a strategic merge patch, which must replace the whole
    // template.
    tree["$patch"] = Value::from("replace");
    let mut revision = ControllerRevision { revision: Some(number), ..ControllerRevision::default() };
    revision.data = RawExtension(json!({"spec": {"template": tree}}));
    let mut labels = wanted.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    revision.metadata.labels = Some(labels);
    revision.metadata.annotations.clone_from(&owner.metadata().annotations);
    if let Some(annotations) = &mut revision.metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    revision.metadata.name = Some(format!("{}-{hash}", refs::name(owner)));
    revision.metadata.namespace.clone_from(&owner.metadata().namespace);
    revision.metadata.owner_references = Some(vec![refs::controller_reference(owner)]);
    revision
}

/// Deletes the oldest unused revisions beyond the limit.
pub(crate) async fn prune(
    client: &Client,
    history: &History,
    live: &BTreeSet<String>,
    limit: Option<i32>,
) -> Result<(), Error> {
    // A negative limit retains all revisions.
    let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let is_live = |r: &Arc<ControllerRevision>| live.contains(hash(r)) || live.contains(refs::name(&**r));
    let idle: Vec<_> = history.older.iter().filter(|r| !is_live(r)).collect();
    for revision in idle.iter().take(idle.len().saturating_sub(limit)) {
        if_found(client.delete_seen(&***revision).await)?;
    }
    Ok(())
}
