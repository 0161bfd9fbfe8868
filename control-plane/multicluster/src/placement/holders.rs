//! Tracks the holders of an object in a member cluster: the Placements that require the object to exist
//! there. Performs no I/O.
//!
//! An annotation on the object lists the Placements that hold it. A Placement is removed from that list only
//! if its Work exists and no longer contains the object. A missing Work therefore never causes a deletion.
//!
//! A Work restored from a backup uses a new holder name, `PLACEMENT@REVISION`. It can therefore remove only
//! objects that it has listed since the restore, and not those placed after the backup.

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
            let name = match work.metadata.annotations.as_ref().and_then(|all| all.get(RESTORED)) {
                Some(revision) => format!("{}@{revision}", work.placement().1),
                None => work.placement().1.to_owned(),
            };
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
        let is_renamed =
            |name: &str| naming.clone().any(|new| new.split('@').next() == name.split('@').next());
        let vanished =
            recorded.split_terminator(',').filter(|name| !self.present.contains(*name) && !is_renamed(name));
        let all: BTreeSet<&str> = naming.clone().chain(vanished).take(limits::HOLDERS_MAX).collect();
        Vec::from_iter(all).join(",")
    }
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
            ("", "web", "", "web"),
            ("web", "", "", "web"),
            ("web", "", "db", "web"),
            ("web", "", "web", ""),
            ("web", "db", "", "db,web"),
            ("db,web", "db", "web", "db"),
            ("db,web", "", "web", "db"),
            ("db,web", "", "db web", ""),
            // Cases after a first and a second hub restore.
            ("web", "", "web@7", "web"),
            ("web", "web@7", "", "web@7"),
            ("web@7", "", "web@7", ""),
            ("web@7", "", "web@9", "web@7"),
        ];
        let work = |name: &str, manifests: Value| -> Arc<Work> {
            let metadata = match name.split_once('@') {
                Some((name, at)) => json!({"name": format!("shop.{name}"), "annotations": {RESTORED: at}}),
                None => json!({"name": format!("shop.{name}")}),
            };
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
    }
}
