//! Decides whether to collect an object, given its owners and dependents. Performs no I/O.

use client::typed::Propagation;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

pub(super) const FOREGROUND: &str = "foregroundDeletion";
pub(super) const ORPHAN: &str = "orphan";

/// The state of one owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The owner exists.
    Solid,
    /// No object has the referenced UID.
    Absent,
    /// The owner is being deleted and waits for its dependents.
    Waiting,
}

/// The action for an object.
#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    /// Leave the object unchanged.
    Keep,
    /// Remove the owner references with these UIDs.
    Unlink(Vec<String>),
    /// Delete the object with this propagation policy.
    Delete(Propagation),
}

/// Identifies an owner.
#[derive(Clone, Copy)]
pub(super) struct OwnerKey<'a> {
    pub(super) api_version: &'a str,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) uid: &'a str,
}

pub(super) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|f| f == finalizer)
}

/// Returns whether the object is being deleted with the Foreground policy.
pub(super) fn waits_for_dependents(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, FOREGROUND)
}

/// Returns whether the object is being deleted with the Orphan policy.
pub(super) fn orphans_dependents(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, ORPHAN)
}

/// Returns the metadata fields that affect garbage collection.
pub(super) fn ownership(meta: &ObjectMeta) -> impl PartialEq + '_ {
    (&meta.uid, &meta.owner_references, &meta.finalizers, meta.deletion_timestamp.is_some())
}

pub(super) fn needs_attention(meta: &ObjectMeta) -> bool {
    meta.owner_references.iter().flatten().next().is_some()
        || waits_for_dependents(meta)
        || orphans_dependents(meta)
}

/// Returns the owners whose deletion the object blocks.
pub(super) fn owners_that_may_wait(meta: &ObjectMeta) -> impl Iterator<Item = OwnerKey<'_>> {
    let namespace = meta.namespace.as_deref().unwrap_or("");
    let owners = meta.owner_references.iter().flatten().filter(|o| o.block_owner_deletion == Some(true));
    owners.map(move |o| OwnerKey { api_version: &o.api_version, namespace, name: &o.name, uid: &o.uid })
}

/// Returns whether the object blocks the deletion of the owner with this UID.
pub(super) fn blocks(meta: &ObjectMeta, owner_uid: &str) -> bool {
    owners_that_may_wait(meta).any(|owner| owner.uid == owner_uid)
}

/// Returns the owners that a change may unblock: the object was deleted, is terminating, or no longer blocks
/// them.
pub(super) fn freed_owners<'a>(old: Option<&'a ObjectMeta>, new: Option<&ObjectMeta>) -> Vec<OwnerKey<'a>> {
    let still = |owner: &OwnerKey<'_>| {
        new.is_some_and(|new| new.deletion_timestamp.is_none() && blocks(new, owner.uid))
    };
    old.into_iter().flat_map(owners_that_may_wait).filter(|owner| !still(owner)).collect()
}

/// Decides the action for a non-terminating object from the state of its owners.
pub(super) fn decide(
    meta: &ObjectMeta,
    owners: &[(&OwnerReference, Owner)],
    has_dependents: bool,
) -> Verdict {
    if owners.is_empty() {
        return Verdict::Keep;
    }
    let of = |state: Owner| owners.iter().filter(move |(_, s)| *s == state);
    if of(Owner::Solid).next().is_some() {
        let others: Vec<String> =
            owners.iter().filter(|(_, state)| *state != Owner::Solid).map(|(o, _)| o.uid.clone()).collect();
        return if others.is_empty() { Verdict::Keep } else { Verdict::Unlink(others) };
    }
    if of(Owner::Waiting).next().is_some() && has_dependents {
        return Verdict::Delete(Propagation::Foreground);
    }
    // If the object already has a finalizer that requests a propagation policy, use that policy.
    Verdict::Delete(if has_finalizer(meta, ORPHAN) {
        Propagation::Orphan
    } else if has_finalizer(meta, FOREGROUND) {
        Propagation::Foreground
    } else {
        Propagation::Background
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_deleted_when_all_owners_are_gone() {
        use Owner::{Absent, Solid, Waiting};
        let reference = |uid: &str| OwnerReference { uid: uid.to_owned(), ..OwnerReference::default() };
        let cases: [(&[Owner], bool, Verdict); 7] = [
            (&[], false, Verdict::Keep),
            (&[Solid], false, Verdict::Keep),
            (&[Solid, Absent, Waiting], false, Verdict::Unlink(vec!["1".into(), "2".into()])),
            (&[Absent], true, Verdict::Delete(Propagation::Background)),
            (&[Absent, Waiting], false, Verdict::Delete(Propagation::Background)),
            (&[Waiting], true, Verdict::Delete(Propagation::Foreground)),
            (&[Waiting], false, Verdict::Delete(Propagation::Background)),
        ];
        for (states, has_dependents, expect) in cases {
            let references: Vec<_> = (0..states.len()).map(|i| reference(&i.to_string())).collect();
            let owners: Vec<_> = references.iter().zip(states.iter().copied()).collect();
            assert_eq!(decide(&ObjectMeta::default(), &owners, has_dependents), expect, "{states:?}");
        }
    }

    #[test]
    fn owner_is_requeued_when_unblocked() {
        let meta = |owners: &[(&str, bool)], ends: bool| ObjectMeta {
            owner_references: Some(
                owners
                    .iter()
                    .map(|(uid, blocks)| OwnerReference {
                        uid: (*uid).to_owned(),
                        block_owner_deletion: Some(*blocks),
                        ..OwnerReference::default()
                    })
                    .collect(),
            ),
            deletion_timestamp: ends.then(client::clock::time),
            ..ObjectMeta::default()
        };
        let old = meta(&[("a", true), ("b", true), ("c", false)], false);
        let cases = [
            (None, vec!["a", "b"]),
            (Some(meta(&[("a", true), ("b", true)], false)), vec![]),
            (Some(meta(&[("a", true), ("b", false)], false)), vec!["b"]),
            (Some(meta(&[("b", true)], false)), vec!["a"]),
            (Some(meta(&[("a", true), ("b", true)], true)), vec!["a", "b"]),
        ];
        for (new, expect) in cases {
            let freed = freed_owners(Some(&old), new.as_ref());
            assert_eq!(freed.iter().map(|o| o.uid).collect::<Vec<_>>(), expect, "{new:?}");
        }
        assert!(freed_owners(None, Some(&old)).is_empty());
    }
}
