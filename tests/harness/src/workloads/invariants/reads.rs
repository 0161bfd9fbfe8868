//! No acknowledged write is lost, and a read reflects all writes acknowledged before it started.

use std::collections::VecDeque;

use super::{Verdict, require};
use crate::workloads::object::Object;

/// The name of the custom resource that all writers of the ledger workload increment.
pub(crate) const COUNTER: &str = "counter";

/// The acknowledged writes of one writer in the ledger workload. Only that writer deletes the objects it
/// creates, and it never reuses a name.
#[derive(Default)]
pub(crate) struct Acknowledged {
    /// The names of the objects that this writer created and has not tried to delete.
    pub present: VecDeque<String>,
    /// The last entry whose deletion was acknowledged.
    pub deleted: Option<String>,
    /// The revision of the last acknowledged write.
    pub revision: u64,
    /// The value of the last acknowledged increment.
    pub count: u64,
}

impl Acknowledged {
    /// Checks a list that is consistent, or was requested to be no older than [`Self::revision`].
    pub fn verify(&self, revision: u64, items: &[Object], is_consistent: bool) -> Verdict {
        require(revision >= self.revision, || {
            format!("is at revision {revision}, before {}", self.revision)
        })?;
        let find = |name: &str| items.iter().find(|item| item.metadata.name == name);
        for name in &self.present {
            require(find(name).is_some(), || format!("lacks {name} at revision {revision}"))?;
        }
        if let Some(item) = self.deleted.as_deref().filter(|_| is_consistent).and_then(find) {
            return Err(format!("has {item}, which was deleted"));
        }
        let count = find(COUNTER).map(|counter| counter.spec.count);
        require(count >= Some(self.count), || format!("has the counter at {count:?}, below {}", self.count))
    }
}

/// The counter values that acknowledged increments wrote. Each update has a resource version precondition, so
/// the values must be unique.
#[derive(Default)]
pub(crate) struct Increments(std::collections::BTreeSet<u64>);

impl Increments {
    pub fn acknowledged(&mut self, counter: &Object) -> Verdict {
        let count = counter.spec.count;
        require(self.0.insert(count), || format!("two updates of {counter} to {count} were acknowledged"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    #[test]
    fn a_list_must_show_all_that_was_acknowledged() {
        let acked =
            Acknowledged { present: ["b".into()].into(), deleted: Some("a".into()), revision: 5, count: 2 };
        let verify = |revision, names: &[&str], count: u64, is_consistent| {
            let items = names.iter().map(|name| example(name, 1, json!({"spec": {"count": count}})));
            acked.verify(revision, &items.collect::<Vec<_>>(), is_consistent).is_ok()
        };
        assert!(verify(5, &["b", "unknown", COUNTER], 3, true));
        assert!(verify(5, &["a", "b", COUNTER], 2, false));
        assert!(!verify(5, &["a", "b", COUNTER], 2, true));
        assert!(!verify(4, &["b", COUNTER], 2, false));
        assert!(!verify(5, &[COUNTER], 2, true));
        assert!(!verify(5, &["b", COUNTER], 1, true));
    }

    #[test]
    fn a_lost_update_is_found() {
        let mut increments = Increments::default();
        let counter = example(COUNTER, 1, json!({"spec": {"count": 1}}));
        increments.acknowledged(&counter).unwrap();
        assert!(increments.acknowledged(&counter).is_err());
    }
}
