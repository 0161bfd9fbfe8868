//! Ownership across API versions whose fields differ.
//!
//! The paths of a `managedFields` entry refer to the version that its manager wrote. An object is therefore
//! converted to that version before it is compared with them.

use serde_json::Value;

use super::{
    Manager,
    managed::Managers,
    set::{Element, Set},
    walk::{self, Difference},
    without_managed_fields,
};
use crate::{
    schema::{Table, TypeId},
    status::Status,
};

/// The API versions of a kind.
pub trait Versions: Sync {
    /// Looks up a version other than the request's.
    fn find(&self, api_version: &str) -> Version<'_>;

    /// Converts an object from the version that it names to another one.
    fn convert(&self, object: Value, api_version: &str) -> Result<Value, Status>;
}

/// How an API version relates to the version of a request.
#[derive(Clone, Copy)]
pub enum Version<'a> {
    /// Its fields have the same paths.
    Same,
    /// Its fields may differ, and it has this schema.
    Other(&'a Table, TypeId),
    /// It no longer exists.
    Removed,
}

impl<'a> Manager<'a> {
    pub(super) fn version(&self, api_version: &str) -> Version<'a> {
        match self.versions {
            Some(versions) if api_version != self.api_version => versions.find(api_version),
            _ => Version::Same,
        }
    }
}

/// The entries whose paths refer to one API version.
pub(super) struct Group<'a> {
    pub(super) api_version: String,
    pub(super) table: &'a Table,
    pub(super) ty: TypeId,
    pub(super) managers: Managers,
}

impl Group<'_> {
    fn convert(&self, object: &Value, manager: &Manager<'_>) -> Result<Value, Status> {
        let object = without_managed_fields(object);
        match manager.versions {
            Some(versions) if object["apiVersion"] != self.api_version.as_str() => {
                versions.convert(object, &self.api_version)
            }
            _ => Ok(object),
        }
    }

    /// Compares two objects in this group's version.
    pub(super) fn compare(
        &self,
        old: &Value,
        new: &Value,
        manager: &Manager<'_>,
    ) -> Result<Difference, Status> {
        Ok(walk::compare(self.table, self.ty, &self.convert(old, manager)?, &self.convert(new, manager)?))
    }
}

/// Removes the `stale` fields from `merged`, unless they have an owner in any version or are in `applied`.
/// `stale` refers to the version of `groups[at]`. The other arguments and the result have the request's.
pub(super) fn prune(
    groups: &[Group<'_>],
    at: usize,
    mut stale: Set,
    applied: &Set,
    mut merged: Value,
    manager: &Manager<'_>,
) -> Result<Value, Status> {
    let owned = |index: usize| {
        let mut owned = groups[index].managers.union();
        if index == 0 {
            owned.add(applied.clone());
        }
        owned
    };
    let mut kept = owned(at);
    stale.subtract(&kept);
    if stale.is_empty() {
        return Ok(merged);
    }
    // The name has no owner, but must survive.
    kept.insert(Element::Field("metadata".to_owned()), Set::leaf());
    if let [only] = groups {
        walk::remove(only.table, only.ty, &mut merged, &stale, &kept);
        return Ok(merged);
    }
    let mut pruned = groups[at].convert(&merged, manager)?;
    walk::remove(groups[at].table, groups[at].ty, &mut pruned, &stale, &kept);
    // Repeat the removal in each version, sparing the fields that are owned there. The request's comes last.
    for (index, group) in groups.iter().enumerate().rev().filter(|(index, _)| *index != at || at == 0) {
        let rest = group.convert(&pruned, manager)?;
        pruned = group.convert(&merged, manager)?;
        let mut kept = owned(index);
        let removed = walk::compare(group.table, group.ty, &pruned, &rest).removed.minus(&kept);
        kept.add(walk::subtree_fields(group.table, Some(group.ty), &rest));
        walk::remove(group.table, group.ty, &mut pruned, &removed, &kept);
    }
    Ok(pruned)
}
