//! What a transport hands to the registry, and what it gets back.

use std::{collections::BTreeMap, pin::Pin, sync::Arc};

use api::{Status, objects::Fence};
use bytes::Bytes;
use futures::Stream;
use serde_json::Value;

use crate::{AuditAnnotations, Json, strategy::Selectable};

/// The authenticated user. Authorization has already happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// User name, such as `system:node:n1`.
    pub user: String,
    /// Stable id of the user, or empty.
    pub uid: String,
    /// Groups the user belongs to.
    pub groups: Vec<String>,
    /// Further facts, such as the pod a token belongs to.
    pub extra: BTreeMap<String, Vec<String>>,
    /// The user who impersonates this one, or empty. It is recorded with writes, and decides nothing.
    pub impersonator: String,
}

impl Caller {
    /// A user who is in exactly these groups.
    pub fn new(user: &str, groups: &[&str]) -> Self {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        Self { user: user.into(), groups, ..Self::default() }
    }

    /// The server itself.
    pub(crate) fn server() -> Self {
        Self::new("system:apiserver", &["system:masters", "system:authenticated"])
    }

    /// Whether it is the server itself.
    pub(crate) fn is_server(&self) -> bool {
        self.user == "system:apiserver" && self.groups.iter().any(|group| group == "system:masters")
    }
}

/// One object as the watch cache holds it: the wire bytes and what many readers ask of it, parsed once.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The object as JSON in its storage version, resource version included.
    pub json: Json,
    /// The store's revision of its last change.
    pub revision: i64,
    /// `metadata.namespace`, or empty.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.labels`, sorted by key.
    pub labels: Arc<[(String, String)]>,
    /// Selectable fields of the kind, such as `spec.nodeName`, `status.phase`.
    pub fields: Fields,
}

/// Values of the selectable fields of one object. The names are shared by all objects of the resource.
#[derive(Clone, Debug, Default)]
pub struct Fields {
    selectable: Arc<[Selectable]>,
    /// All values, one after the other.
    values: Box<str>,
    /// Where each of them ends.
    ends: Box<[u32]>,
}

impl Fields {
    pub(crate) fn new(selectable: Arc<[Selectable]>, values: &[String]) -> Self {
        let mut end = 0;
        let ends = values.iter().map(|value| {
            end += value.len();
            u32::try_from(end).unwrap_or(u32::MAX)
        });
        Self { selectable, ends: ends.collect(), values: values.concat().into() }
    }

    /// The value of a field, empty or its default when the object has none; `None` for fields that are not selectable.
    pub fn get(&self, name: &str) -> Option<&str> {
        let at = self.selectable.iter().position(|field| field.name == name)?;
        let start = at.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.values.get(start as usize..*self.ends.get(at)? as usize)
    }
}

impl Encoded {
    /// An object that is not stored, and so has no revision, name or labels to be selected by.
    pub fn unstored(json: impl Into<Json>) -> Self {
        Self {
            json: json.into(),
            revision: 0,
            namespace: String::new(),
            name: String::new(),
            uid: String::new(),
            labels: Arc::default(),
            fields: Fields::default(),
        }
    }

    /// Parses the object. Unset fields of built-in kinds are absent, even if they are `null` in the JSON.
    pub fn tree(&self) -> Result<Value, Status> {
        let json = self.json.bytes();
        serde_json::from_str(std::str::from_utf8(&json).map_err(Status::internal)?)
            .map(crate::storage::without_nulls)
            .map_err(Status::internal)
    }

    /// The same object with another text.
    pub(crate) fn with_json(&self, json: Json) -> Self {
        Self {
            json,
            revision: self.revision,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            labels: Arc::clone(&self.labels),
            fields: self.fields.clone(),
        }
    }
}

/// How unknown and duplicate fields are met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Refuse the request.
    Strict,
    /// Drop and warn. The API's default.
    #[default]
    Warn,
    /// Drop silently.
    Ignore,
}

/// Options of the writing verbs.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Go through all rules, answer as if stored, store nothing.
    pub dry_run: bool,
    /// Owner of the fields written; empty lets the transport's user agent decide before it calls.
    pub field_manager: String,
    /// How unknown fields are met.
    pub field_validation: FieldValidation,
    /// Refuse unless the writer still leads (invariant C4).
    pub fence: Option<Fence>,
    /// Takes what webhooks and policies have to say to the audit log.
    pub audit: AuditAnnotations,
}

/// A patch, already parsed.
#[derive(Clone, Debug)]
pub enum PatchBody {
    /// RFC 6902.
    Json(Value),
    /// RFC 7396.
    Merge(Value),
    /// Kubernetes strategic merge.
    Strategic(Value),
    /// Server-side apply.
    Apply {
        /// The fields the manager wants.
        object: Value,
        /// Take over conflicting fields.
        force: bool,
    },
}

/// Options of a list.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Label selector as text.
    pub label_selector: String,
    /// Field selector as text.
    pub field_selector: String,
    /// At most this many; 0 for all.
    pub limit: usize,
    /// Where the last page ended.
    pub continue_token: String,
    /// Empty: newest, consistent. `"0"`: any. Else see `resource_version_match`.
    pub resource_version: String,
    /// Empty, `NotOlderThan` or `Exact`.
    pub resource_version_match: String,
}

/// A page of a list, taken from one snapshot.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Revision of the snapshot; goes into `metadata.resourceVersion`.
    pub revision: i64,
    /// Goes into `metadata.continue`.
    pub continue_token: String,
    /// Goes into `metadata.remainingItemCount`, when known.
    pub remaining: Option<usize>,
    /// The objects, shared with the cache.
    pub items: Vec<Arc<Encoded>>,
}

/// Options of a watch.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// Label selector as text.
    pub label_selector: String,
    /// Field selector as text.
    pub field_selector: String,
    /// Deliver what happened after this; empty or `"0"` begins with the present objects.
    pub resource_version: String,
    /// Send bookmarks about once a minute.
    pub bookmarks: bool,
    /// Send the present objects, then, with `bookmarks`, one that says they are complete.
    pub send_initial_events: bool,
    /// With `bookmarks`, send one as soon as a watch that resumes has caught up.
    pub starts_with_bookmark: bool,
    /// Watches with the same number get their bookmarks at the same moments, so that those of one client share a write.
    pub bookmark_phase: Option<u64>,
}

/// What happened to an object, as seen through the selectors of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// It appeared or began to match.
    Added,
    /// It changed.
    Modified,
    /// It went away or ceased to match; the object is the last state, at the revision of the change.
    Deleted,
    /// No object: everything up to `revision` was delivered.
    Bookmark,
    /// As `Bookmark`; the objects that existed at the start are complete.
    InitialEventsEnd,
}

/// One event of a watch.
#[derive(Clone, Debug)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The object, but for bookmarks.
    pub object: Option<Arc<Encoded>>,
    /// Revision of the change, or of the bookmark.
    pub revision: i64,
}

/// The stream of a watch; ends after an `Err`.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

/// What a write left behind.
#[derive(Clone, Debug)]
pub struct Written {
    /// The answer as JSON: the object, or what the subresource answers (Scale, Binding status, ...).
    pub json: Bytes,
    /// Goes into `Warning` headers.
    pub warnings: Vec<String>,
    /// Whether the object was created by this call (201, also for an apply).
    pub created: bool,
}

/// What a deletion left behind.
#[derive(Clone, Debug)]
pub struct Deletion {
    /// What became of the object.
    pub deleted: Deleted,
    /// Goes into `Warning` headers.
    pub warnings: Vec<String>,
}

/// What a deletion answered.
#[derive(Clone, Debug)]
pub enum Deleted {
    /// Gone: a `Status` of success.
    Gone(Status),
    /// Gone, and of a kind that is shown once more: the object as JSON.
    Removed(Bytes),
    /// Marked, waiting for finalizers or a grace period: the object as JSON.
    Terminating(Bytes),
}
