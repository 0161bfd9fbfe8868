//! Abstracts over ReplicaSet and its predecessor, ReplicationController. The latter is converted to a
//! ReplicaSet for planning, and the status is converted back.

use std::borrow::Cow;

use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus},
        core::v1::{
            ReplicationController, ReplicationControllerCondition, ReplicationControllerSpec,
            ReplicationControllerStatus,
        },
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};

use crate::packed::Workload;

/// A kind that maintains a number of identical pods.
pub(super) trait Replicated: Workload {
    /// The controller name in logs.
    const NAME: &'static str;
    /// The source component in the events that the controller records.
    const COMPONENT: &'static str;

    /// Returns the object as a ReplicaSet.
    fn view(&self) -> Cow<'_, ReplicaSet>;

    /// Returns the object with this status, or `None` if the status is unchanged.
    fn changed(&self, status: ReplicaSetStatus) -> Option<Self>;
}

impl Replicated for ReplicaSet {
    const NAME: &'static str = "replicaset";
    const COMPONENT: &'static str = "replicaset-controller";

    fn view(&self) -> Cow<'_, ReplicaSet> {
        Cow::Borrowed(self)
    }

    fn changed(&self, status: ReplicaSetStatus) -> Option<Self> {
        let status = Some(status);
        (self.status != status).then(|| Self { status, ..self.clone() })
    }
}

impl Replicated for ReplicationController {
    const NAME: &'static str = "replicationcontroller";
    const COMPONENT: &'static str = "replication-controller";

    fn view(&self) -> Cow<'_, ReplicaSet> {
        Cow::Owned(ReplicaSet {
            metadata: self.metadata.clone(),
            spec: self.spec.as_ref().map(spec).unwrap_or_default(),
            status: self.status.as_ref().map(status),
        })
    }

    fn changed(&self, status: ReplicaSetStatus) -> Option<Self> {
        let conditions = status.conditions.map(|all| all.into_iter().map(own_condition).collect());
        let status = Some(ReplicationControllerStatus {
            available_replicas: status.available_replicas,
            conditions,
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
        });
        (self.status != status).then(|| Self { status, ..self.clone() })
    }
}

fn spec(spec: &ReplicationControllerSpec) -> ReplicaSetSpec {
    ReplicaSetSpec {
        min_ready_seconds: spec.min_ready_seconds,
        replicas: spec.replicas,
        selector: LabelSelector { match_labels: spec.selector.clone(), match_expressions: None },
        template: spec.template.clone(),
    }
}

fn status(status: &ReplicationControllerStatus) -> ReplicaSetStatus {
    let condition = |c: &ReplicationControllerCondition| ReplicaSetCondition {
        last_transition_time: c.last_transition_time.clone(),
        message: c.message.clone(),
        reason: c.reason.clone(),
        status: Some(c.status.clone()),
        type_: Some(c.type_.clone()),
    };
    ReplicaSetStatus {
        available_replicas: status.available_replicas,
        conditions: status.conditions.as_ref().map(|all| all.iter().map(condition).collect()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
        terminating_replicas: None,
    }
}

fn own_condition(c: ReplicaSetCondition) -> ReplicationControllerCondition {
    ReplicationControllerCondition {
        last_transition_time: c.last_transition_time,
        message: c.message,
        reason: c.reason,
        status: c.status.unwrap_or_default(),
        type_: c.type_.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_replication_controller_is_seen_as_a_replica_set_and_keeps_its_status() {
        let status = json!({"replicas": 2, "readyReplicas": 1, "conditions": [
            {"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "no"}]});
        let controller: ReplicationController = serde_json::from_value(json!({
            "metadata": {"name": "rc", "uid": "u"},
            "spec": {"replicas": 2, "selector": {"a": "b"}, "template": {"metadata": {"labels": {"a": "b"}}}},
            "status": status
        }))
        .unwrap();
        let view = controller.view().into_owned();
        assert_eq!(view.spec.replicas, Some(2));
        let seen = view.status.unwrap();
        assert!(controller.changed(seen.clone()).is_none());
        let changed = controller.changed(ReplicaSetStatus { replicas: 3, ..seen }).unwrap();
        assert_eq!(changed.status.unwrap().replicas, 3);
    }
}
