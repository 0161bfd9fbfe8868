//! Audit annotations added by admission to a request's audit event.
//!
//! The number of annotations is bounded, and so is the size of each value other than a webhook's patch.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::limits;

/// The annotations of one request's audit event. The default value discards them at no cost. Clones share
/// their contents.
#[derive(Clone, Debug, Default)]
pub struct AuditAnnotations(Option<Arc<Recorded>>);

#[derive(Debug)]
struct Recorded {
    with_contents: bool,
    annotations: Mutex<BTreeMap<String, String>>,
}

impl AuditAnnotations {
    /// Creates a collector for an audited request. If `with_contents` is set, annotations may include object
    /// contents, such as a webhook's patch.
    pub fn recorded(with_contents: bool) -> Self {
        Self(Some(Arc::new(Recorded { with_contents, annotations: Mutex::default() })))
    }

    /// Returns all annotations added so far.
    pub fn all(&self) -> BTreeMap<String, String> {
        self.0.as_ref().map(|recorded| recorded.annotations.lock().clone()).unwrap_or_default()
    }

    /// Whether annotations may include object contents.
    pub fn includes_contents(&self) -> bool {
        self.0.as_ref().is_some_and(|recorded| recorded.with_contents)
    }

    /// Adds an annotation. As upstream, the first value for a key wins, and keys that are not prefixed
    /// qualified names are ignored.
    pub fn add(&self, key: &str, value: impl FnOnce() -> String) {
        self.add_whole(key, || {
            let mut value = value();
            value.truncate(value.floor_char_boundary(limits::AUDIT_ANNOTATION_BYTES_MAX));
            value
        });
    }

    /// Like [`add`](Self::add), for JSON that truncation would make invalid.
    pub(crate) fn add_whole(&self, key: &str, value: impl FnOnce() -> String) {
        let Some(recorded) = &self.0 else { return };
        let mut annotations = recorded.annotations.lock();
        let is_key = key.contains('/') && api::names::is_qualified_name(key);
        if is_key && annotations.len() < limits::AUDIT_ANNOTATIONS_MAX && !annotations.contains_key(key) {
            annotations.insert(key.to_owned(), value());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_are_bounded_and_never_replaced() {
        let audit = AuditAnnotations::recorded(false);
        audit.add("a.io/first", || "1".into());
        audit.add("a.io/first", || "2".into());
        audit.add("a.io/no name", String::new);
        audit.add("a.io/long", || "x".repeat(2 * limits::AUDIT_ANNOTATION_BYTES_MAX));
        let all = audit.all();
        assert_eq!((all.len(), all["a.io/first"].as_str()), (2, "1"));
        assert_eq!(all["a.io/long"].len(), limits::AUDIT_ANNOTATION_BYTES_MAX);
        (0..limits::AUDIT_ANNOTATIONS_MAX).for_each(|n| audit.add(&format!("a.io/{n}"), String::new));
        assert_eq!(audit.all().len(), limits::AUDIT_ANNOTATIONS_MAX);
    }
}
