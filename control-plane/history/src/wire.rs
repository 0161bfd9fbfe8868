//! The answers, as JSON.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Which object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// API group; empty for the core group.
    pub group: String,
    /// Version within the group.
    pub version: String,
    /// Plural name in paths.
    pub resource: String,
    /// Kind.
    pub kind: String,
    /// Namespace, or empty.
    pub namespace: String,
    /// Name; empty in a step that is about all objects of the kind.
    pub name: String,
}

/// One field that differs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Such as `spec.template.spec.containers[web].image`.
    pub path: String,
    /// The value before, if there was one. A long one is cut to a string that ends in `…`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old: Option<Value>,
    /// The value after, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new: Option<Value>,
    /// Whether the values are left out because they are a Secret's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
}

/// The fields in which two states of an object differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fields {
    /// The first of them.
    pub changes: Vec<Field>,
    /// How many more there are.
    pub omitted: usize,
}

/// What happened to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// It was made.
    Created,
    /// It was changed.
    Updated,
    /// It was deleted. Finalizers may have kept it for a while.
    Deleted,
}

/// One write.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The store's revision.
    pub revision: i64,
    /// When.
    pub time: Timestamp,
    /// The authenticated user; empty if that was not recorded.
    pub user: String,
    /// Who acted as that user, if anybody did.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub impersonator: String,
    /// What happened.
    pub action: Action,
    /// To what.
    #[serde(flatten)]
    pub object: Object,
    /// What an update changed.
    #[serde(flatten)]
    pub fields: Fields,
    /// Why the values cannot be read, such as a purge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A page of history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct History {
    /// Newest first. There may be few or none although there is a next page.
    pub items: Vec<Entry>,
    /// The parameter `before` of the next page.
    pub next: Option<i64>,
    /// The oldest moment that is kept.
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

/// How one object differs between two moments.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Difference {
    /// What happened in sum.
    pub action: Action,
    /// Who had a part in it, the latest first.
    pub users: Vec<String>,
    /// To what.
    #[serde(flatten)]
    pub object: Object,
    /// What differs, if it is there at both moments.
    #[serde(flatten)]
    pub fields: Fields,
    /// Why the values cannot be read, such as a purge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// How two moments differ.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Diff {
    /// The first moment.
    pub from: Timestamp,
    /// The second; `None` for now.
    pub to: Option<Timestamp>,
    /// Whether an earlier moment was asked for, and `from` is the oldest that is kept.
    pub clamped: bool,
    /// By namespace, resource and name.
    pub items: Vec<Difference>,
    /// Whether there were too many changes, and the oldest are missing.
    pub truncated: bool,
    /// Resources whose past is not kept back to `from`: their older changes are missing.
    pub unread: Vec<String>,
}

/// What a restore does with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Makes it again.
    Create,
    /// Gives it its earlier content.
    Update,
    /// Deletes it, because it was made since or its owner is deleted.
    Delete,
    /// Nothing; the note or the error says why.
    Skip,
}

/// One step of a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Step {
    /// What was done or tried.
    pub action: Verb,
    /// To what.
    #[serde(flatten)]
    pub object: Object,
    /// What an update changes.
    #[serde(flatten)]
    pub fields: Fields,
    /// What is not as it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why it failed, or what it could not restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Whether the write succeeded despite `error`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// What an undelete or a rollback did, or would do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The moment that was restored.
    pub time: Timestamp,
    /// Its revision.
    pub revision: i64,
    /// The revision of the present that the steps were planned for. Give that of a dry run as `unchangedSince`.
    #[serde(default)]
    pub planned_at: i64,
    /// Whether nothing was stored.
    pub dry_run: bool,
    /// Whether no step failed.
    pub complete: bool,
    /// In the order in which they were taken.
    pub steps: Vec<Step>,
}

/// What a purge did.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Purged {
    /// The number of old values that are gone.
    pub purged: usize,
    /// The number of Works whose current copy of the Secret has other data, which may be an old value.
    pub differing_copies: usize,
}
