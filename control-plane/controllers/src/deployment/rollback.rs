//! Rolls a Deployment back on request of an annotation, which older clients set. Performs no I/O.

use client::events::EventType::{self, Normal, Warning};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::revision::{HASH_LABEL, NOT_INHERITED, ROLLBACK_TO, has_template, number, revision};

/// Returns the requested revision, unless the rollback must wait.
pub(super) fn requested(deployment: &Deployment) -> Option<i64> {
    let waits = deployment.spec.paused == Some(true) || deployment.metadata.deletion_timestamp.is_some();
    number(deployment.metadata.annotations.as_ref(), ROLLBACK_TO).filter(|_| !waits)
}

/// Removes the request, and restores the template and annotations of the `wanted` revision. Returns the type,
/// reason and message of the event that reports the outcome.
pub(super) fn roll_back(
    deployment: &mut Deployment,
    sets: &[ReplicaSet],
    wanted: i64,
) -> (EventType, &'static str, String) {
    let (annotations, current) =
        (deployment.metadata.annotations.get_or_insert_default(), &mut deployment.spec.template);
    annotations.remove(ROLLBACK_TO);
    let found = if wanted == 0 {
        sets.iter()
            .filter(|set| revision(set) > 0 && !has_template(set, current))
            .max_by_key(|set| revision(set))
    } else {
        sets.iter().find(|set| revision(set) == wanted)
    };
    let Some(set) = found else {
        return (
            Warning,
            "DeploymentRollbackRevisionNotFound",
            "The revision to roll back to does not exist".into(),
        );
    };
    if has_template(set, current) {
        return (
            Warning,
            "DeploymentRollbackTemplateUnchanged",
            "The revision has the current template".into(),
        );
    }
    *current = set.spec.template.clone().unwrap_or_default();
    current.metadata.get_or_insert_default().labels.get_or_insert_default().remove(HASH_LABEL);
    annotations.retain(|key, _| NOT_INHERITED.contains(&key.as_str()));
    let inherited = set.metadata.annotations.clone().into_iter().flatten();
    annotations.extend(inherited.filter(|(key, _)| !NOT_INHERITED.contains(&key.as_str())));
    (Normal, "DeploymentRollback", format!("Rolled back to revision {}", revision(set)))
}
