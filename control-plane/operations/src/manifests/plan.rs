//! Decides what one server applies and deletes, from its directory and the inventories of all servers.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// Identifies an object independently of its API version: group, kind, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Key(pub(super) String, pub(super) String, pub(super) String, pub(super) String);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(_, kind, namespace, name) = self;
        if namespace.is_empty() { write!(f, "{kind} {name}") } else { write!(f, "{kind} {namespace}/{name}") }
    }
}

/// One server's version of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// Hash of the manifest; `None` once it is removed from the directory.
    pub(super) hash: Option<String>,
    /// A logical clock that orders the servers' manifests for this object. When a server's manifest changes,
    /// it picks a generation above those of all other servers.
    pub(super) generation: u64,
}

/// The objects that are or were in one server's directory.
pub(super) type Inventory = BTreeMap<Key, Entry>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// This server's updated inventory. It must be stored before the manifests are applied, so that a crash
    /// leaves no object untracked.
    pub(super) inventory: Inventory,
    /// Objects that are not applied, each with the server that has a newer manifest.
    pub(super) overruled: BTreeMap<Key, String>,
    /// Objects marked as removed in an earlier pass. Each is paired with a server that still has its
    /// manifest, if any.
    ///
    /// An object is marked in the inventory one pass before it is deleted. If two servers lose its manifest
    /// concurrently, at least one then sees the other's mark and deletes the object.
    pub(super) removed: Vec<(Key, Option<String>)>,
}

/// Plans one pass. `desired` maps each object to its manifest hash. Missing objects are removed only if
/// `is_complete` is set.
pub(super) fn plan(
    server: &str,
    desired: &BTreeMap<Key, String>,
    is_complete: bool,
    inventories: &BTreeMap<String, Inventory>,
) -> Plan {
    let mut plan =
        Plan { inventory: inventories.get(server).cloned().unwrap_or_default(), ..Plan::default() };
    let newest_of_others = |key: &Key| {
        let others = inventories.iter().filter(|(name, _)| *name != server);
        let versions = others.filter_map(|(name, inventory)| {
            let entry = inventory.get(key)?;
            Some((entry.generation, name.clone(), entry.hash.clone()?))
        });
        versions.max()
    };
    for (key, hash) in desired {
        let newest = newest_of_others(key);
        let unchanged = plan.inventory.get(key).filter(|entry| entry.hash.as_ref() == Some(hash));
        let next = newest.as_ref().map_or(0, |newest| newest.0).saturating_add(1);
        let generation = unchanged.map_or(next, |entry| entry.generation);
        plan.inventory.insert(key.clone(), Entry { hash: Some(hash.clone()), generation });
        if let Some((theirs, other, their_hash)) = newest
            && (theirs, other.as_str()) > (generation, server)
            && their_hash != *hash
        {
            plan.overruled.insert(key.clone(), other);
        }
    }
    for (key, entry) in &mut plan.inventory {
        if is_complete && !desired.contains_key(key) && entry.hash.take().is_none() {
            plan.removed.push((key.clone(), newest_of_others(key).map(|newest| newest.1)));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Key {
        Key(String::new(), "ConfigMap".into(), "default".into(), "a".into())
    }

    /// Runs one pass for `server`. `hash` is the server's version of the manifest, or `None` if it has no
    /// manifest.
    fn pass(
        all: &mut BTreeMap<String, Inventory>,
        server: &str,
        hash: Option<&str>,
        is_complete: bool,
    ) -> Plan {
        let desired = hash.map(|hash| (key(), hash.to_owned())).into_iter().collect();
        let plan = plan(server, &desired, is_complete, all);
        all.insert(server.to_owned(), plan.inventory.clone());
        plan
    }

    #[test]
    fn an_object_is_deleted_when_the_last_server_that_had_it_removes_it() {
        let all = &mut BTreeMap::new();
        pass(all, "s1", Some("1"), true);
        pass(all, "s2", Some("1"), true);
        for _ in 0..2 {
            assert_eq!(pass(all, "empty", None, true), Plan::default());
            assert_eq!(pass(all, "s1", None, false).removed, []);
        }
        assert_eq!(pass(all, "s1", None, true).removed, []);
        assert_eq!(pass(all, "s1", None, true).removed, [(key(), Some("s2".to_owned()))]);
        assert_eq!(pass(all, "s2", None, true).removed, []);
        assert_eq!(pass(all, "s2", None, true).removed, [(key(), None)]);
        assert_eq!(pass(all, "s2", Some("1"), true).removed, []);
    }

    #[test]
    fn of_two_versions_the_one_that_changed_last_is_applied() {
        let all = &mut BTreeMap::new();
        for (server, hash, overruled_by) in [
            ("s1", "old", None),
            ("s2", "old", None),
            ("s1", "old", None),
            ("s1", "new", None),
            ("s2", "old", Some("s1")),
            ("s1", "new", None),
            ("s2", "newer", None),
            ("s1", "new", Some("s2")),
        ] {
            let plan = pass(all, server, Some(hash), true);
            assert_eq!(plan.overruled.get(&key()).map(String::as_str), overruled_by, "{server} {hash}");
        }
    }
}
