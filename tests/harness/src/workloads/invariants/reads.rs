//! Nothing acknowledged is lost, and a read is no older than what was acknowledged before it began.

use std::collections::VecDeque;

use super::{Verdict, require};
use crate::workloads::object::Object;

/// The entry of the ledger that all writers increment.
pub(crate) const COUNTER: &str = "counter";

/// What one writer of the ledger was told. Only it deletes its entries, and it uses no name twice.
#[derive(Default)]
pub(crate) struct Acknowledged {
    /// Created, and never asked to be deleted.
    pub present: VecDeque<String>,
    /// The last entry whose deletion was acknowledged.
    pub deleted: Option<String>,
    /// The revision of the last acknowledged write.
    pub revision: u64,
    /// The value of the last acknowledged increment.
    pub count: u64,
}

impl Acknowledged {
    /// Judges a list that is consistent, or was asked to be no older than [`Self::revision`].
    pub fn judge(&self, revision: u64, items: &[Object], is_consistent: bool) -> Verdict {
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

/// The values that acknowledged increments wrote. Each compared the resource version, so no two wrote the same.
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
        let told =
            Acknowledged { present: ["b".into()].into(), deleted: Some("a".into()), revision: 5, count: 2 };
        let judge = |revision, names: &[&str], count: u64, is_consistent| {
            let items = names.iter().map(|name| example(name, 1, json!({"spec": {"count": count}})));
            told.judge(revision, &items.collect::<Vec<_>>(), is_consistent).is_ok()
        };
        assert!(judge(5, &["b", "unknown", COUNTER], 3, true));
        assert!(judge(5, &["a", "b", COUNTER], 2, false));
        assert!(!judge(5, &["a", "b", COUNTER], 2, true));
        assert!(!judge(4, &["b", COUNTER], 2, false));
        assert!(!judge(5, &[COUNTER], 2, true));
        assert!(!judge(5, &["b", COUNTER], 1, true));
    }

    #[test]
    fn a_lost_update_is_found() {
        let mut increments = Increments::default();
        let counter = example(COUNTER, 1, json!({"spec": {"count": 1}}));
        increments.acknowledged(&counter).unwrap();
        assert!(increments.acknowledged(&counter).is_err());
    }
}
