//! The request and response types exchanged between the transport layer and the registry.

use std::{collections::BTreeMap, pin::Pin, sync::Arc};

use api::{Status, objects::Fence};
use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use serde_json::Value;

use crate::{AuditAnnotations, Json, outbound::WriteGuard, strategy::Selectable};

/// The authenticated user. Authorization has already happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// User name, such as `system:node:n1`.
    pub user: String,
    /// Stable id of the user, or empty.
    pub uid: String,
    /// Groups the user belongs to.
    pub groups: Vec<String>,
    /// Extra user attributes, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
    /// The impersonating user, or empty. Recorded with writes, but not used for authorization.
    pub impersonator: String,
    /// Whether the API server itself makes the request, which then skips admission webhooks, policies and
    /// registered plugins. No credential sets this, not even one for the user `system:apiserver`.
    pub is_server: bool,
}

impl Caller {
    /// A user who is in exactly these groups.
    pub fn new(user: &str, groups: &[&str]) -> Self {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        Self { user: user.into(), groups, ..Self::default() }
    }

    /// The API server's own identity, `system:apiserver`.
    #[doc(hidden)]
    pub fn server() -> Self {
        Self { is_server: true, ..Self::new("system:apiserver", &["system:masters", "system:authenticated"]) }
    }
}

/// An object in the watch cache: its JSON and the commonly read fields, parsed once.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The object as JSON in its storage version, resource version included.
    pub json: Json,
    /// The store revision at which the object was last modified.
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
    /// All values, concatenated.
    values: Box<str>,
    /// The end offset of each field's value in the concatenated string of all values.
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

    /// Returns a field's value, or `None` if the field is not selectable. An unset field yields its default
    /// or an empty string.
    pub fn get(&self, name: &str) -> Option<&str> {
        let at = self.selectable.iter().position(|field| field.name == name)?;
        let start = at.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.values.get(start as usize..*self.ends.get(at)? as usize)
    }
}

impl Encoded {
    /// Wraps an object that is not stored. The result has no revision, and no name or labels for selectors to
    /// match.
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
        api::json::trusted::from_str(std::str::from_utf8(&json).map_err(Status::internal)?)
            .map(crate::storage::without_nulls)
            .map_err(Status::internal)
    }

    /// Returns a copy with different JSON.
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

/// How unknown and duplicate fields are handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Reject the request.
    Strict,
    /// Drop the fields and return a warning. This is the API default.
    #[default]
    Warn,
    /// Drop silently.
    Ignore,
}

/// Options for write requests.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Runs admission and validation and returns the usual response, without persisting anything.
    pub dry_run: bool,
    /// The field manager. If the client omits it, the transport layer derives it from the user agent.
    pub field_manager: String,
    /// How unknown fields are handled.
    pub field_validation: FieldValidation,
    /// The faults of a patch that parsing hides, such as duplicate fields. They count like unknown fields.
    #[doc(hidden)]
    pub patch_errors: Vec<String>,
    /// Rejects the write unless the writer is still the leader (invariant C4).
    pub fence: Option<Fence>,
    /// Collects audit annotations from webhooks and policies.
    pub audit: AuditAnnotations,
    /// Checks the final object of a create, update or patch before it is validated.
    pub guard: Option<Arc<dyn WriteGuard>>,
    /// Collects the warnings of decoding and admission, which a failed write cannot return.
    #[doc(hidden)]
    pub warnings: Option<Arc<Mutex<Vec<String>>>>,
}

impl WriteOptions {
    /// Keeps a warning in case the write fails.
    pub(crate) fn warn(&self, warning: &str) {
        let Some(all) = &self.warnings else { return };
        let mut all = all.lock();
        if all.len() < crate::limits::WARNINGS_MAX && !all.iter().any(|known| known == warning) {
            all.push(warning.to_owned());
        }
    }
}

/// A patch, already parsed.
#[derive(Clone, Debug)]
pub enum PatchBody {
    /// RFC 6902.
    Json(Value),
    /// RFC 7396.
    Merge(Value),
    /// A strategic merge patch.
    Strategic(Value),
    /// Server-side apply.
    Apply {
        /// The apply configuration.
        object: Value,
        /// Whether to take ownership of conflicting fields.
        force: bool,
    },
}

impl PatchBody {
    /// Returns the patch document.
    pub fn value(&self) -> &Value {
        let (Self::Json(value)
        | Self::Merge(value)
        | Self::Strategic(value)
        | Self::Apply { object: value, .. }) = self;
        value
    }
}

/// Options for list requests.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Label selector as text.
    pub label_selector: String,
    /// Field selector as text.
    pub field_selector: String,
    /// The maximum number of items, or 0 for no limit.
    pub limit: usize,
    /// The continue token from the previous page.
    pub continue_token: String,
    /// An empty string requests a consistent read, and `"0"` accepts any version. For other values, see
    /// `resource_version_match`.
    pub resource_version: String,
    /// Empty, `NotOlderThan` or `Exact`.
    pub resource_version_match: String,
}

/// A page of a list, taken from one snapshot.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The snapshot's revision, returned as `metadata.resourceVersion`.
    pub revision: i64,
    /// The token for the next page, returned as `metadata.continue`.
    pub continue_token: String,
    /// The value of `metadata.remainingItemCount`, if known.
    pub remaining: Option<usize>,
    /// The objects, shared with the cache.
    pub items: Vec<Arc<Encoded>>,
}

/// Options for watch requests.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// Label selector as text.
    pub label_selector: String,
    /// Field selector as text.
    pub field_selector: String,
    /// Start after this resource version. Empty or `"0"` starts with the existing objects.
    pub resource_version: String,
    /// Send bookmarks about once a minute.
    pub bookmarks: bool,
    /// Send the existing objects first. With `bookmarks`, a bookmark marks their end.
    pub send_initial_events: bool,
    /// With `bookmarks`, send a bookmark as soon as a resumed watch has caught up.
    pub starts_with_bookmark: bool,
    /// Determines when this watch receives its periodic bookmarks. Watches with the same value receive them
    /// at the same time, so one client's bookmarks can be batched in a single network write.
    pub bookmark_phase: Option<u64>,
    /// When the caller will end the watch. With `bookmarks`, a bookmark is sent shortly before, so that the
    /// client resumes from a recent resource version.
    pub timeout: Option<std::time::Duration>,
}

/// The type of a watch event, relative to the watch's selectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The object was created or started matching the selectors.
    Added,
    /// The object was modified.
    Modified,
    /// The object was deleted or stopped matching. The event carries its last state, at the revision of the
    /// change.
    Deleted,
    /// Signals that all events up to `revision` were delivered. Carries no object.
    Bookmark,
    /// A bookmark that marks the end of the initial events.
    InitialEventsEnd,
}

/// A watch event.
#[derive(Clone, Debug)]
pub struct Event {
    /// The event type.
    pub kind: EventKind,
    /// The object, or `None` for bookmarks.
    pub object: Option<Arc<Encoded>>,
    /// Revision of the change, or of the bookmark.
    pub revision: i64,
}

/// A stream of watch events. It ends after an `Err`.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<Event, Status>> + Send>>;

/// The result of a write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The JSON response body: the object, or the subresource's response, such as a Scale or a binding's
    /// Status.
    pub json: Bytes,
    /// Warnings to return in `Warning` headers.
    pub warnings: Vec<String>,
    /// Whether this request created the object (HTTP 201). A server-side apply can also create it.
    pub created: bool,
}

/// The result of a deletion, with warnings.
#[derive(Clone, Debug)]
pub struct Deletion {
    /// Whether the object was removed or is terminating.
    pub deleted: Deleted,
    /// Warnings to return in `Warning` headers.
    pub warnings: Vec<String>,
}

/// The response to a deletion.
#[derive(Clone, Debug)]
pub enum Deleted {
    /// The object was removed, and the response is a success `Status`.
    Gone(Status),
    /// The object was removed, and its kind returns the deleted object as JSON.
    Removed(Bytes),
    /// The object is waiting for finalizers or a grace period. Contains the object as JSON.
    Terminating(Bytes),
}
