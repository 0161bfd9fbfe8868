//! JSON response types.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Identifies an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// API group; empty for the core group.
    pub group: String,
    /// Version within the group.
    pub version: String,
    /// Plural resource name, as used in URL paths.
    pub resource: String,
    /// Kind.
    pub kind: String,
    /// Namespace, or empty.
    pub namespace: String,
    /// Object name; empty in a step that applies to all objects of the kind.
    pub name: String,
}

/// One field that differs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// The field path, such as `spec.template.spec.containers[web].image`.
    pub path: String,
    /// The old value, if any. A long value is truncated to a string that ends in `…`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old: Option<Value>,
    /// The new value, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new: Option<Value>,
    /// Whether the values are omitted because they belong to a Secret.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
}

/// The fields in which two states of an object differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fields {
    /// The changed fields, up to a limit.
    pub changes: Vec<Field>,
    /// The number of changed fields beyond the limit.
    pub omitted: usize,
}

/// What happened to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The object was created.
    Created,
    /// The object was updated.
    Updated,
    /// The object was deleted. Finalizers may have delayed its removal.
    Deleted,
}

/// A history entry for one write.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The store's revision.
    pub revision: i64,
    /// The time of the write.
    pub time: Timestamp,
    /// The authenticated user; empty if that was not recorded.
    pub user: String,
    /// The user who impersonated `user`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub impersonator: String,
    /// The type of change.
    pub action: Action,
    /// The affected object.
    #[serde(flatten)]
    pub object: Object,
    /// The fields that an update changed.
    #[serde(flatten)]
    pub fields: Fields,
    /// The reason that the values are unavailable, such as a purge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A page of history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct History {
    /// The entries, newest first. A page may be short or empty even if another follows.
    pub items: Vec<Entry>,
    /// The value of the `before` parameter that requests the next page.
    pub next: Option<i64>,
    /// The oldest retained point in time.
    pub oldest: Timestamp,
    /// The parts of the requested period for which changes may be missing.
    pub gaps: Vec<Gap>,
}

/// A period for which changes are not retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The affected resources; empty for all.
    pub resources: Vec<String>,
    /// The end of the period; `None` if changes of these resources are never listed.
    pub until: Option<Timestamp>,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources =
            if self.resources.is_empty() { "all resources".to_owned() } else { self.resources.join(", ") };
        match self.until {
            Some(until) => write!(f, "Changes before {until:.0} are no longer kept for {resources}."),
            None => write!(f, "Changes are not recorded for {resources}."),
        }
    }
}

/// The net change to one object between two points in time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Difference {
    /// The net effect of all writes.
    pub action: Action,
    /// The users who wrote the object, most recent first.
    pub users: Vec<String>,
    /// The affected object.
    #[serde(flatten)]
    pub object: Object,
    /// The changed fields, if the object exists at both points in time.
    #[serde(flatten)]
    pub fields: Fields,
    /// The reason that the values are unavailable, such as a purge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The differences between two points in time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Diff {
    /// The start of the period.
    pub from: Timestamp,
    /// The end of the period; `None` means now.
    pub to: Option<Timestamp>,
    /// Whether `from` was clamped to the oldest retained point in time.
    pub clamped: bool,
    /// The changed objects, sorted by namespace, resource and name.
    pub items: Vec<Difference>,
    /// Whether the oldest changes were omitted because there were too many.
    pub truncated: bool,
    /// Resources whose history does not go back to `from`, so their older changes are missing.
    pub unread: Vec<String>,
}

/// The action that a restore takes on an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Recreates the object.
    Create,
    /// Reverts the object to its earlier content.
    Update,
    /// Deletes the object, because it was created after the restore point or its owner is deleted.
    Delete,
    /// Leaves the object unchanged. The step's note or error gives the reason.
    Skip,
}

/// One step of a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Step {
    /// The action taken or attempted.
    pub action: Verb,
    /// The affected object.
    #[serde(flatten)]
    pub object: Object,
    /// The fields that an update changes.
    #[serde(flatten)]
    pub fields: Fields,
    /// Explains how the result differs from the earlier state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why the step failed, or what it could not restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Whether the write succeeded despite `error`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// The result of an undelete or rollback, or of its dry run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The time of the restore point.
    pub time: Timestamp,
    /// The revision of the restore point.
    pub revision: i64,
    /// The current revision when the steps were planned. Pass the value from a dry run as `unchangedSince`.
    #[serde(default)]
    pub planned_at: i64,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// Whether no step failed.
    pub complete: bool,
    /// The steps in execution order.
    pub steps: Vec<Step>,
}

/// The result of a purge.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Purged {
    /// The number of old values removed.
    pub purged: usize,
    /// The number of cluster set Work objects whose copy of the Secret has different data. Such a copy may
    /// hold an old value.
    pub differing_copies: usize,
}
