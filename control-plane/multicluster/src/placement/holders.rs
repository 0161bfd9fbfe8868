//! Tracks the holders of an object in a member cluster: the Placements that require the object to exist
//! there. Performs no I/O.
//!
//! An annotation on the object lists its holders. A holder is removed from that list only if its Work exists
//! and no longer contains the object. A missing Work therefore never causes a deletion.
//!
//! A holder is named `PLACEMENT@ID`. The ID changes when the Work is recreated or restored from a backup, so
//! a Work can remove only objects that it has listed itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::Value;

use super::{kinds::Work, limits};

/// Annotation on a placed object that lists the names of its Placements.
pub(super) const HOLDERS: &str = "multicluster.kontiki.io/placements";
/// Work annotation that holds the revision at which the hub was last restored.
pub(super) const RESTORED: &str = "multicluster.kontiki.io/restored";
/// The holder ID on the objects of a cluster that has left its set.
const LEFT: &str = "left";

/// The objects requested by the Works of one namespace.
#[derive(Default, PartialEq)]
pub(super) struct Orders {
    /// The Placements that have a Work.
    present: BTreeSet<String>,
    /// The Placements that list each object, by object ID.
    naming: BTreeMap<String, BTreeSet<String>>,
}

impl Orders {
    pub(super) fn of(works: &[Arc<Work>]) -> Self {
        let mut orders = Self::default();
        for work in works {
            let name = holder(work);
            orders.present.insert(name.clone());
            for one in &work.spec.manifests {
                orders.naming.entry(one.id()).or_default().insert(name.clone());
            }
        }
        orders
    }

    /// Computes the new holders annotation from the current one.
    pub(super) fn holders(&self, id: &str, recorded: &str) -> String {
        let naming = self.naming.get(id).into_iter().flatten().map(String::as_str);
        let is_renamed = |name: &str| naming.clone().any(|new| placement_of(new) == placement_of(name));
        let vanished =
            recorded.split_terminator(',').filter(|name| !self.present.contains(*name) && !is_renamed(name));
        let all: BTreeSet<&str> = naming.clone().chain(vanished).take(limits::HOLDERS_MAX).collect();
        Vec::from_iter(all).join(",")
    }

    /// Returns whether a Placement that lists the object held it when this cluster left a set.
    pub(super) fn adopts(&self, id: &str, recorded: &str) -> bool {
        let mut naming = self.naming.get(id).into_iter().flatten();
        naming.any(|name| recorded.split(',').any(|one| one == released(name)))
    }
}

/// Returns the name under which a Work holds objects.
pub(super) fn holder(work: &Work) -> String {
    let id = work.metadata.uid.as_deref().and_then(|uid| uid.split('-').next()).unwrap_or("");
    let restored = work.metadata.annotations.as_ref().and_then(|all| all.get(RESTORED));
    format!("{}@{id}{}", work.placement().1, restored.map_or("", String::as_str))
}

/// Converts a holders annotation for a cluster that leaves its set. No Work can remove these holders.
pub(super) fn released(recorded: &str) -> String {
    let all = recorded.split_terminator(',').map(|name| format!("{}@{LEFT}", placement_of(name)));
    all.collect::<Vec<_>>().join(",")
}

fn placement_of(holder: &str) -> &str {
    holder.split_once('@').map_or(holder, |(placement, _)| placement)
}

/// Returns an object's current holders annotation.
pub(super) fn current_annotation(object: &Value) -> &str {
    api::meta::annotation(object, HOLDERS).unwrap_or("")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_its_own_work_takes_a_placement_off_an_object() {
        // Each case is (recorded holders, Works that list the object, other Works, expected holders).
        let rows = [
            ("", "web@1", "", "web@1"),
            ("web@1", "", "", "web@1"),
            ("web@1", "", "db@2", "web@1"),
            ("web@1", "", "web@1", ""),
            ("web@1", "db@2", "", "db@2,web@1"),
            ("db@2,web@1", "db@2", "web@1", "db@2"),
            ("db@2,web@1", "", "web@1", "db@2"),
            ("db@2,web@1", "", "db@2 web@1", ""),
            // The Work was recreated.
            ("web@1", "", "web@3", "web@1"),
            ("web@1", "web@3", "", "web@3"),
            // The hub was restored once and twice.
            ("web@1", "", "web@1+7", "web@1"),
            ("web@1", "web@1+7", "", "web@17"),
            ("web@17", "", "web@1+7", ""),
            ("web@17", "", "web@1+9", "web@17"),
            // Version 0.1.0 placed the object, or the cluster has rejoined.
            ("web", "web@1", "", "web@1"),
            ("web@left", "", "web@1", "web@left"),
            ("web@left", "web@1", "", "web@1"),
        ];
        let work = |holder: &str, manifests: Value| -> Arc<Work> {
            let (name, id) = holder.split_once('@').unwrap();
            let (uid, restored) = id.split_once('+').unwrap_or((id, ""));
            let metadata =
                json!({"name": format!("shop.{name}"), "uid": uid, "annotations": {RESTORED: restored}});
            let work = json!({"metadata": metadata, "spec": {"manifests": manifests}});
            Arc::new(serde_json::from_value(work).unwrap())
        };
        let named = json!([{"resource": "secrets", "object": {"metadata": {"name": "key"}}}]);
        for (before, naming, others, expected) in rows {
            let mut works: Vec<_> = naming.split_whitespace().map(|name| work(name, named.clone())).collect();
            works.extend(others.split_whitespace().map(|name| work(name, json!([]))));
            assert_eq!(
                Orders::of(&works).holders("secrets/key", before),
                expected,
                "{before} {naming} {others}"
            );
        }
        let orders = Orders::of(&[work("web@3", named)]);
        assert!(orders.adopts("secrets/key", &released("db@2,web@1")));
        assert!(!orders.adopts("secrets/key", &released("db@2")));
        // An administrator has taken ownership by removing the label.
        assert!(!orders.adopts("secrets/key", "web@3"));
    }
}
