//! The garbage collector never deletes an object that has an owner or was orphaned.

use std::collections::BTreeSet;

use super::{Verdict, require};
use crate::workloads::object::Object;

#[derive(Default)]
pub(crate) struct Owners {
    /// UIDs of dependents that must not be deleted. A workload removes an entry before the request that
    /// allows the deletion.
    pub protected: BTreeSet<String>,
    /// The single ReplicaSet owned by the Deployment that is never updated.
    steady: Option<String>,
}

impl Owners {
    pub fn removed(&mut self, dependent: &Object) -> Verdict {
        require(!self.protected.remove(&dependent.metadata.uid), || {
            format!("{dependent} was collected, although its owner exists or has orphaned it")
        })
    }

    pub fn steady_pod_added(&mut self, pod: &Object) -> Verdict {
        let before = self.steady.replace(pod.owner().to_owned());
        require(before.as_deref().is_none_or(|before| before == pod.owner()), || {
            format!(
                "{pod} belongs to a new ReplicaSet: {before:?} was collected, although its Deployment exists"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    #[test]
    fn only_a_released_dependent_may_be_deleted() {
        let mut owners = Owners::default();
        owners.protected.insert("kept".into());
        assert!(owners.removed(&example("released", 1, json!({}))).is_ok());
        assert!(owners.removed(&example("kept", 1, json!({}))).is_err());
    }

    #[test]
    fn a_recreated_replica_set_is_detected() {
        let mut owners = Owners::default();
        let mut add = |set: &str| {
            owners.steady_pod_added(&example(
                "pod",
                1,
                json!({"metadata": {"ownerReferences": [{"uid": set}]}}),
            ))
        };
        assert_eq!(["a", "a", "b"].map(|set| add(set).is_ok()), [true, true, false]);
    }
}
