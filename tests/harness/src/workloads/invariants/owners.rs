//! Nothing is collected while it has an owner, or after it was orphaned.

use std::collections::BTreeSet;

use super::{Verdict, require};
use crate::workloads::object::Object;

#[derive(Default)]
pub(crate) struct Owners {
    /// UIDs of dependents that must stay. A workload takes one out before it sends the call that lets it go.
    pub protected: BTreeSet<String>,
    /// The only ReplicaSet of the Deployment that never changes.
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
    fn only_a_released_dependent_may_go() {
        let mut owners = Owners::default();
        owners.protected.insert("kept".into());
        assert!(owners.removed(&example("released", 1, json!({}))).is_ok());
        assert!(owners.removed(&example("kept", 1, json!({}))).is_err());
    }

    #[test]
    fn a_replica_set_that_was_made_again_is_found() {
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
