//! Computes a terminating namespace's status from its remaining content. Performs no I/O.

use std::{collections::BTreeMap, time::Duration};

use client::clock::whole_seconds;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};

use crate::limits;

/// The finalizer this controller clears.
const FINALIZER: &str = "kubernetes";

/// The content that remains after a deletion attempt.
#[derive(Debug, Default, PartialEq)]
pub(super) struct RemainingContent {
    /// The number of remaining objects per resource.
    pub(super) objects: BTreeMap<String, usize>,
    /// The number of remaining objects blocked by each finalizer.
    pub(super) finalizers: BTreeMap<String, usize>,
    /// The deletion errors, one per resource.
    pub(super) failures: Vec<String>,
    /// The group versions that could not be discovered, and why.
    pub(super) undiscovered: Vec<String>,
}

impl RemainingContent {
    pub(super) fn is_nothing(&self) -> bool {
        self.objects.is_empty() && self.failures.is_empty() && self.undiscovered.is_empty()
    }
}

/// Returns whether the namespace has any finalizer in its spec. Its content is deleted until it has none.
pub(super) fn has_finalizers(namespace: &Namespace) -> bool {
    namespace.spec.iter().flat_map(|spec| &spec.finalizers).any(|finalizers| !finalizers.is_empty())
}

/// Returns the namespace without the `kubernetes` finalizer.
pub(super) fn without_finalizer(namespace: &Namespace) -> Namespace {
    let mut namespace = namespace.clone();
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|s| s.finalizers.as_mut()) {
        finalizers.retain(|f| f != FINALIZER);
    }
    namespace
}

/// Returns the delay before the next deletion attempt: a tenth of the time spent so far. Each attempt lists
/// every resource, and a finalizer or an unavailable APIService can block a namespace for months.
pub(super) fn recheck_delay(namespace: &Namespace, now: Timestamp) -> Duration {
    let deleted = namespace.metadata.deletion_timestamp.as_ref().map_or(now, |time| time.0);
    let spent = Duration::try_from(now.duration_since(deleted)).unwrap_or_default();
    (spent / 10).clamp(limits::NAMESPACE_RECHECK_MIN, limits::NAMESPACE_RECHECK_MAX)
}

/// Returns the namespace with conditions that describe its remaining content.
pub(super) fn with_status(namespace: &Namespace, remains: &RemainingContent, now: Timestamp) -> Namespace {
    let mut namespace = namespace.clone();
    let status = namespace.status.get_or_insert_default();
    status.phase = Some("Terminating".to_owned());
    let conditions = status.conditions.get_or_insert_default();
    for (kind, value, reason, message) in conditions_of(remains) {
        let known = conditions.iter().position(|c| c.type_ == kind);
        let since = known.filter(|i| conditions[*i].status == value);
        let condition = NamespaceCondition {
            type_: kind.to_owned(),
            status: value.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: match since {
                Some(i) => conditions[i].last_transition_time.clone(),
                None => Some(whole_seconds(now)),
            },
        };
        match known {
            Some(i) => conditions[i] = condition,
            None => conditions.push(condition),
        }
    }
    namespace
}

fn conditions_of(remains: &RemainingContent) -> [(&'static str, &'static str, &'static str, String); 5] {
    let discovered = if remains.undiscovered.is_empty() {
        ("False", "ResourcesDiscovered", "All resources successfully discovered".to_owned())
    } else {
        let (count, list) = (remains.undiscovered.len(), remains.undiscovered.join(", "));
        ("True", "DiscoveryFailed", format!("Discovery failed for some groups, {count} failing: {list}"))
    };
    let failed = if remains.failures.is_empty() {
        (
            "False",
            "ContentDeleted",
            "All content successfully deleted, may be waiting on finalization".to_owned(),
        )
    } else {
        let message = format!(
            "Failed to delete all resource types, {} remaining: {}",
            remains.failures.len(),
            remains.failures.join(", ")
        );
        ("True", "ContentDeletionFailed", message)
    };
    let left = if remains.objects.is_empty() {
        ("False", "ContentRemoved", "All content successfully removed".to_owned())
    } else {
        let list =
            format_counts(&remains.objects, |resource, n| format!("{resource} has {n} resource instances"));
        ("True", "SomeResourcesRemain", format!("Some resources are remaining: {list}"))
    };
    let held = if remains.finalizers.is_empty() {
        ("False", "ContentHasNoFinalizers", "All content-preserving finalizers finished".to_owned())
    } else {
        let list = format_counts(&remains.finalizers, |finalizer, n| {
            format!("{finalizer} in {n} resource instances")
        });
        (
            "True",
            "SomeFinalizersRemain",
            format!("Some content in the namespace has finalizers remaining: {list}"),
        )
    };
    [
        ("NamespaceDeletionDiscoveryFailure", discovered.0, discovered.1, discovered.2),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            "False",
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed".to_owned(),
        ),
        ("NamespaceDeletionContentFailure", failed.0, failed.1, failed.2),
        ("NamespaceContentRemaining", left.0, left.1, left.2),
        ("NamespaceFinalizersRemaining", held.0, held.1, held.2),
    ]
}

fn format_counts(counts: &BTreeMap<String, usize>, show: fn(&str, usize) -> String) -> String {
    counts.iter().map(|(what, n)| show(what, *n)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_namespace_is_checked_less_and_less_often() {
        let mut namespace = Namespace::default();
        namespace.metadata.deletion_timestamp = Some(whole_seconds(Timestamp::UNIX_EPOCH));
        for (now, expected) in [(-3600, 1), (2, 1), (60, 6), (86_400, 20)] {
            let delay = recheck_delay(&namespace, Timestamp::from_second(now).unwrap());
            assert_eq!(delay, Duration::from_secs(expected), "after {now} s");
        }
    }

    #[test]
    fn status_reports_remaining_content() {
        let remains = RemainingContent {
            objects: [("pods.".to_owned(), 2)].into(),
            finalizers: [("example.com/hold".to_owned(), 1)].into(),
            ..RemainingContent::default()
        };
        let now = Timestamp::from_second(1000).unwrap();
        let namespace = with_status(&Namespace::default(), &remains, now);
        let conditions = namespace.status.clone().unwrap().conditions.unwrap();
        let true_ones: Vec<&str> =
            conditions.iter().filter(|c| c.status == "True").map(|c| c.type_.as_str()).collect();
        assert_eq!(true_ones, ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]);
        assert_eq!(
            conditions[3].message.as_deref(),
            Some("Some resources are remaining: pods. has 2 resource instances")
        );
        let later = with_status(&namespace, &remains, Timestamp::from_second(2000).unwrap());
        assert_eq!(later, namespace);
    }
}
