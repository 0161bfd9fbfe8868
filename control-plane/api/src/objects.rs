//! The interface between plugins and the API server: API verbs on encoded objects.
//!
//! [`Objects`] is implemented by the gRPC client that plugins use and by an in-memory
//! fake for tests. Bodies are JSON, and errors are [`Status`] values.

use std::{pin::Pin, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;

use crate::{discovery::Discovery, resource::GroupVersionResource, status::Status};

/// Identifies a collection by resource and namespace. An empty namespace means all namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scope {
    /// The resource.
    pub resource: GroupVersionResource,
    /// The namespace. Empty for all namespaces or for a cluster-scoped resource.
    pub namespace: String,
}

/// Identifies an object or one of its subresources.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// The resource and namespace.
    pub scope: Scope,
    /// The object name. Empty for a create that generates the name or takes it from the body.
    pub name: String,
    /// The subresource, such as `status`, `scale` or `binding`. Empty for the main resource.
    pub subresource: String,
}

impl Target {
    /// Targets an object, without a subresource.
    pub fn new(resource: GroupVersionResource, namespace: &str, name: &str) -> Self {
        let scope = Scope { resource, namespace: namespace.into() };
        Self { scope, name: name.into(), subresource: String::new() }
    }

    /// Targets a subresource of the object.
    pub fn subresource(mut self, subresource: &str) -> Self {
        self.subresource = subresource.into();
        self
    }
}

/// Options for a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// A label selector, as in `kubectl -l`.
    pub label_selector: String,
    /// A field selector, as in `kubectl --field-selector`.
    pub field_selector: String,
    /// Maximum number of items, or 0 for no limit.
    pub limit: u32,
    /// The continue token from the previous page.
    pub continue_token: String,
    /// Empty for a consistent read, or `"0"` for any resource version.
    pub resource_version: String,
    /// Only the metadata is needed, so the server may send `PartialObjectMetadata`.
    pub metadata_only: bool,
}

/// One page of a list.
#[derive(Clone, Debug, Default)]
pub struct List {
    /// The list's resource version, from which a watch can start.
    pub resource_version: String,
    /// The token for the next page, or empty on the last page.
    pub continue_token: String,
    /// The objects, encoded.
    pub items: Vec<Bytes>,
}

/// Options for a watch request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// A label selector, as in `kubectl -l`.
    pub label_selector: String,
    /// A field selector, as in `kubectl --field-selector`.
    pub field_selector: String,
    /// Deliver events after this resource version. If empty or `"0"`, the watch starts with the existing
    /// objects.
    pub resource_version: String,
    /// Send bookmarks.
    pub bookmarks: bool,
    /// Send the existing objects first, then [`WatchEvent::Bookmark`] with `initial_events_end`.
    pub send_initial_events: bool,
    /// Only the metadata is needed, so the server may send `PartialObjectMetadata`.
    pub metadata_only: bool,
}

/// An event delivered by a watch.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// The object was created or started matching the selectors.
    Added(Bytes),
    /// The object was modified.
    Modified(Bytes),
    /// The object was deleted or stopped matching the selectors. Contains its last matching state.
    Deleted(Bytes),
    /// All events up to this resource version have been delivered.
    Bookmark {
        /// The resource version.
        resource_version: String,
        /// Whether this bookmark marks the end of the initial events.
        initial_events_end: bool,
    },
}

/// A stream of watch events that ends after an `Err`. After `Expired` or `Gone`, the client must relist.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

/// A leader's fencing token. A write fails with `Conflict` unless the Lease `name` in `namespace` still has
/// this holder and this `leaseTransitions` value (invariant C4).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// Namespace of the Lease.
    pub namespace: String,
    /// Name of the Lease.
    pub name: String,
    /// `spec.holderIdentity`.
    pub holder: String,
    /// `spec.leaseTransitions`.
    pub transitions: i64,
}

impl Fence {
    /// The HTTP header that carries the fencing token in a REST request.
    #[doc(hidden)]
    pub const HEADER: &str = "kontiki-fence";

    /// The value of [`Fence::HEADER`]: `NAMESPACE/NAME/TRANSITIONS/HOLDER`. The holder is last because it may
    /// contain slashes.
    #[doc(hidden)]
    pub fn to_header(&self) -> String {
        format!("{}/{}/{}/{}", self.namespace, self.name, self.transitions, self.holder)
    }

    /// Parses the output of [`Fence::to_header`], or returns `None` if it is malformed.
    #[doc(hidden)]
    pub fn from_header(value: &[u8]) -> Option<Self> {
        let mut parts = std::str::from_utf8(value).ok()?.splitn(4, '/');
        let (namespace, name) = (parts.next()?.to_owned(), parts.next()?.to_owned());
        let transitions = parts.next()?.parse().ok()?;
        Some(Self { namespace, name, transitions, holder: parts.next()?.to_owned() })
    }
}

/// Options common to all writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Run admission and validation without persisting the result.
    pub dry_run: bool,
    /// The manager that owns the written fields.
    pub field_manager: String,
    /// If set, the write is rejected unless the leadership term that this fencing token identifies is still
    /// current.
    pub fence: Option<Fence>,
}

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// JSON Patch (RFC 6902).
    Json,
    /// JSON Merge Patch (RFC 7396).
    Merge,
    /// Kubernetes strategic merge.
    Strategic,
    /// Server-side apply; `force` takes fields over from other managers.
    Apply {
        /// Take over conflicting fields.
        force: bool,
    },
}

/// A single write operation in a batch.
#[derive(Clone, Debug)]
pub enum Write {
    /// See [`Objects::create`].
    Create(Target, Bytes),
    /// See [`Objects::update`].
    Update(Target, Bytes),
    /// See [`Objects::patch`].
    Patch(Target, PatchType, Bytes),
    /// See [`Objects::delete`]; the bytes are `DeleteOptions`, or empty.
    Delete(Target, Bytes),
}

/// A connection to an API server. Reads without a resource version are consistent.
///
/// Prefer the typed `Client`, unless the resource is known only at run time. Do not implement this trait: any
/// release can add methods.
#[async_trait]
pub trait Objects: Send + Sync + 'static {
    /// All served resources, and the groups that could not be discovered.
    ///
    /// Polling discovery is cheap: compare [`Discovery::tag`] to detect changes. An older server that lacks
    /// this method returns `MethodNotAllowed`.
    async fn discover(&self) -> Result<Arc<Discovery>, Status>;

    /// Reads one object, or one of its subresources.
    async fn get(&self, target: &Target) -> Result<Bytes, Status>;

    /// Sends a GET request for a path and query. Used for data outside the store, such as metrics and
    /// aggregated APIs.
    async fn read(&self, path: &str) -> Result<Bytes, Status>;

    /// Lists one consistent page of objects.
    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status>;

    /// Watches a collection.
    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status>;

    /// Creates an object, or posts to a subresource (binding, eviction, token).
    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;

    /// Replaces an object or a subresource. Honors `metadata.resourceVersion` and `metadata.uid` in the body.
    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;

    /// Patches an object or a subresource.
    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status>;

    /// Deletes an object. `body` is `DeleteOptions` as JSON, or empty. Returns the object or a `Status`.
    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;

    /// Deletes all objects that match the selectors.
    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status>;

    /// Performs several writes in one call and returns one result per write, in order.
    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status>;
}
