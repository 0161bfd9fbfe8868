//! Applies a ReplicaSet plan: creates and deletes pods, and writes the status.

use std::{collections::HashMap, sync::Arc};

use client::{Error, clock, driver::After, refs};
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};

use super::{
    Controller,
    kind::Replicated,
    plan::{Action, plan, recheck, status},
};
use crate::{
    podcontrol::{error_message, from_template},
    pods::{self, Pod},
};

/// The condition type that reports a failure to create or delete pods.
const REPLICA_FAILURE: &str = "ReplicaFailure";

impl<S: Replicated> Controller<S> {
    /// Scales a ReplicaSet or ReplicationController and updates its status. `view` is `set` converted to a
    /// ReplicaSet.
    pub(super) async fn apply(&self, set: &S, view: &ReplicaSet, pods: &[Arc<Pod>]) -> Result<After, Error> {
        let now = clock::now();
        let mut delay = recheck(view, pods, now);
        let managed = match plan(view, pods, || self.neighbors(set), now) {
            Action::Keep => Ok(()),
            Action::BackOff(wait) => {
                delay = Some(delay.map_or(wait, |delay| delay.min(wait)));
                Ok(())
            }
            Action::Create(count) => self.create(set, view, count).await.map_err(|e| ("FailedCreate", e)),
            Action::Delete(doomed) => {
                self.control.delete(set, &doomed).await.map_err(|e| ("FailedDelete", e))
            }
        };
        let mut status = status(view, pods, now);
        set_failure(
            &mut status,
            managed.as_ref().err().map(|(reason, error)| (*reason, error_message(error))),
        );
        if let Some(changed) = set.changed(status) {
            self.client.send_status(&changed).await?;
        }
        managed.map_err(|(_, error)| error)?;
        Ok(delay.map_or(After::Change, After::Delay))
    }

    async fn create(&self, set: &S, view: &ReplicaSet, count: usize) -> Result<(), Error> {
        let Some(template) = view.spec.template.as_ref() else { return Ok(()) };
        self.control.create(set, count, &|_| from_template(set, template)).await.map(|_| ())
    }

    /// Counts pods per node across all sets that have the same owner as `set`.
    fn neighbors(&self, set: &S) -> HashMap<String, usize> {
        let mut nodes = HashMap::new();
        let related = match refs::controller_of(set.metadata()) {
            Some(owner) => self.sets.owned_by(&owner.uid),
            None => Vec::new(),
        };
        let uids = related.iter().filter_map(|s| s.metadata.uid.as_deref()).chain([refs::uid(set)]);
        for uid in uids.collect::<std::collections::BTreeSet<_>>() {
            for pod in self.pods.owned_by(uid).iter().filter(|p| pods::is_active(p)) {
                *nodes.entry(pods::node_name(pod).to_owned()).or_insert(0) += 1;
            }
        }
        nodes
    }
}

fn set_failure(status: &mut ReplicaSetStatus, failure: Option<(&str, String)>) {
    let mut conditions = status.conditions.take().unwrap_or_default();
    let known = conditions.iter().position(|c| c.type_.as_deref() == Some(REPLICA_FAILURE));
    match (failure, known) {
        (None, Some(index)) => {
            conditions.remove(index);
        }
        // An existing failure condition is not updated, matching upstream.
        (Some(_), Some(_)) | (None, None) => {}
        (Some((reason, message)), None) => conditions.push(ReplicaSetCondition {
            type_: Some(REPLICA_FAILURE.to_owned()),
            status: Some("True".to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(clock::time()),
        }),
    }
    status.conditions = Some(conditions).filter(|c| !c.is_empty());
}
