//! Evictions never remove more ready pods than the disruption budget allows.
//!
//! The check counts only evictions, not pod failures, because a PodDisruptionBudget's status lags behind
//! failures.

use super::{Verdict, require};
use crate::workloads::{
    manifests::{GUARDED, GUARDED_AVAILABLE_MIN, GUARDED_REPLICAS},
    object::{Object, View},
};

#[derive(Default)]
pub(crate) struct Budget {
    /// The number of ready pods that may still be evicted. `None` after a relist, until all pods are ready
    /// again.
    allowance: Option<usize>,
}

impl Budget {
    /// Handles a change to a pod of the Deployment that has a PodDisruptionBudget. `pods` already includes
    /// the change.
    pub fn changed(&mut self, old: Option<&Object>, new: &Object, pods: &View) -> Verdict {
        let was_ready = old.is_some_and(Object::is_ready);
        let ready = pods.values().filter(|pod| pod.label("app") == GUARDED && pod.is_ready()).count();
        if new.is_ready() && !was_ready {
            self.allowance = match ready >= GUARDED_REPLICAS {
                true => Some(ready - GUARDED_AVAILABLE_MIN),
                false => self.allowance.map(|allowance| allowance + 1),
            };
        }
        let is_evicted =
            new.condition("DisruptionTarget").is_some_and(|why| why.reason == "EvictionByEvictionAPI");
        if let Some(allowance) = self.allowance.filter(|_| was_ready && is_evicted && new.is_terminating()) {
            self.allowance = allowance.checked_sub(1);
            require(allowance > 0, || {
                format!(
                    "the eviction of {new} left {ready} ready pods, but the budget requires \
                     {GUARDED_AVAILABLE_MIN}"
                )
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    /// Returns whether the invariant holds for `steps`, starting from three ready pods. Each step marks a pod
    /// ready or deletes it with the given reason.
    fn holds(steps: &[(&str, &str)]) -> bool {
        let (mut budget, mut pods) = (Budget::default(), View::new());
        [("a", ""), ("b", ""), ("c", "")].iter().chain(steps).all(|(name, reason)| {
            let conditions = json!([
                {"type": "Ready", "status": "True"},
                {"type": "DisruptionTarget", "status": "True", "reason": reason},
            ]);
            let metadata = json!({"labels": {"app": GUARDED}, "deletionTimestamp": (!reason.is_empty()).then_some("now")});
            let new = example(name, 1, json!({"metadata": metadata, "status": {"conditions": conditions}}));
            let old = pods.insert((*name).to_owned(), new.clone());
            budget.changed(old.as_ref(), &new, &pods).is_ok()
        })
    }

    #[test]
    fn a_second_eviction_must_wait_for_a_replacement() {
        const EVICTED: &str = "EvictionByEvictionAPI";
        assert!(!holds(&[("a", EVICTED), ("b", EVICTED)]));
        assert!(holds(&[("a", EVICTED), ("d", ""), ("b", EVICTED)]));
        assert!(holds(&[("a", "DeletionByTaintManager"), ("b", EVICTED)]));
    }
}
