//! The admission request, and the cluster access that it gives to plugins.

use std::{
    any::Any,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use api::{GroupVersionKind, GroupVersionResource, Status, objects::Target};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use expressions::{Authorizer as _, Check};
use serde_json::Value;

use super::{Lookup, Warnings};
use crate::{
    Options, Resource, Snapshot,
    contract::{Caller, Encoded, WriteOptions},
    offload,
    outbound::{Authorization, CallError, Webhooks},
};

/// The operation being admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates an object, or posts to a subresource such as `eviction`.
    Create,
    /// Updates or patches an object or one of its subresources.
    Update,
    /// Deletes an object.
    Delete,
    /// Opens a connection through a subresource such as `exec`.
    Connect,
}

impl Operation {
    /// Returns the name used in webhook and policy rules, such as `CREATE`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// A request that was authenticated and authorized. See the [module](super) for an example.
pub struct Request<'a> {
    pub(crate) cluster: &'a dyn Lookup,
    pub(crate) options: &'a Options,
    pub(crate) caller: &'a Caller,
    pub(crate) row: &'a Resource,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) submitted_name: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) operation: Operation,
    pub(crate) old: Option<&'a Value>,
    /// The write options, such as dry run and field manager.
    pub(crate) write: &'a WriteOptions,
    /// The `DeleteOptions` of a deletion.
    pub(crate) deletion: Option<&'a Value>,
    /// Whether the object is deleted as part of a collection.
    pub(crate) is_collection: bool,
    /// Whether this write results from an already admitted request, such as the pod update caused by a
    /// binding.
    pub(crate) is_admitted: bool,
    /// Whether the request sends a body to a subresource without storing that body, as for a binding, an
    /// eviction, a token request or connect options.
    pub(crate) is_posted: bool,
    /// Whether parts of the old and new object's spec were left unparsed. This is done only if no webhook or
    /// policy matched the request when the request started.
    pub(crate) has_partial_spec: bool,
    pub(crate) rounds: Rounds,
    /// The webhook client. `None` until the API server has provided it.
    pub(crate) webhooks: Option<&'a dyn Webhooks>,
    pub(crate) warnings: &'a Warnings,
    /// The authorizer. `None` until the API server has provided it.
    pub(crate) authorizer: Option<&'a dyn Authorization>,
}

/// State carried from the first round of the mutating phase to the second.
#[derive(Default)]
pub(crate) struct Rounds {
    is_second_wanted: AtomicBool,
    states: States,
}

impl Rounds {
    pub(super) fn is_second_wanted(&self) -> bool {
        self.is_second_wanted.load(Ordering::Relaxed)
    }
}

/// A map with one lazily created value per type. It is append-only, so reads need no lock.
#[derive(Default)]
pub(crate) struct States(OnceLock<Box<(Box<dyn Any + Send + Sync>, States)>>);

impl States {
    pub(crate) fn of_type<T: Any + Default + Send + Sync>(&self) -> &T {
        let (value, rest) = &**self.0.get_or_init(|| {
            let value: Box<dyn Any + Send + Sync> = Box::new(T::default());
            Box::new((value, Self::default()))
        });
        value.downcast_ref::<T>().unwrap_or_else(|| rest.of_type())
    }
}

impl<'a> Request<'a> {
    /// The authenticated user.
    pub fn user(&self) -> &'a Caller {
        self.caller
    }

    /// The operation being admitted.
    pub fn operation(&self) -> Operation {
        self.operation
    }

    /// Whether the request targets this resource or one of its subresources, in any version. The core group
    /// is `""`.
    pub fn is_for(&self, group: &str, resource: &str) -> bool {
        self.row.group == group && self.row.plural == resource
    }

    /// Whether the request performs this operation on the resource itself, not on a subresource.
    pub fn is(&self, group: &str, resource: &str, operation: Operation) -> bool {
        self.is_for(group, resource) && self.subresource.is_empty() && self.operation == operation
    }

    /// Returns the resource in the requested API version.
    pub fn resource(&self) -> &'a Resource {
        self.row
    }

    /// The subresource, such as `status`, or empty.
    pub fn subresource(&self) -> &'a str {
        self.subresource
    }

    /// The namespace; empty for cluster-scoped resources.
    pub fn namespace(&self) -> &'a str {
        self.namespace
    }

    /// The object's name, or its `generateName` prefix if the name has not been generated yet.
    pub fn name(&self) -> &'a str {
        self.name
    }

    /// The name that the client sent, even if admission has renamed the object. If it sent none, this is empty
    /// in the mutating phase, and the object's name in the validating phase.
    #[doc(hidden)]
    pub fn submitted_name(&self) -> &'a str {
        self.submitted_name
    }

    /// The stored object that is being updated or deleted.
    pub fn old_object(&self) -> Option<&'a Value> {
        self.old
    }

    /// Whether the request creates or updates a stored object. Deletions, bindings, evictions, token requests
    /// and connections do not.
    pub fn stores_object(&self) -> bool {
        !self.is_posted && matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// Whether the request sends a body to a subresource without storing that body, as for a binding, an
    /// eviction, a token request or connect options.
    pub fn is_posted(&self) -> bool {
        self.is_posted
    }

    /// Whether this is a dry run, in which a plugin must have no side effects.
    pub fn is_dry_run(&self) -> bool {
        self.write.dry_run
    }

    /// Whether the object is deleted as part of a collection.
    pub fn is_collection(&self) -> bool {
        self.is_collection
    }

    /// The `DeleteOptions` of a deletion.
    pub fn delete_options(&self) -> Option<&'a Value> {
        self.deletion
    }

    /// The write options, including the field manager and the audit annotations.
    #[doc(hidden)]
    pub fn write_options(&self) -> &'a WriteOptions {
        self.write
    }

    /// Returns state scoped to this admission attempt, shared by both mutating rounds. There is one value per
    /// type, so use a private type.
    pub fn state<T: Any + Default + Send + Sync>(&self) -> &T {
        self.rounds.states.of_type()
    }

    /// Like [`state`](Self::state), but the value lives as long as the server. Keep per-server state here
    /// rather than in the plugin, because one plugin instance may be shared by several servers and clusters.
    pub fn server_state<T: Any + Default + Send + Sync>(&self) -> &'a T {
        self.cluster.states().of_type()
    }

    /// Requests a second mutating round. This happens automatically when a registered plugin changes the
    /// object.
    pub fn reinvoke(&self) {
        self.rounds.is_second_wanted.store(true, Ordering::Relaxed);
    }

    /// Marks the error that the plugin is about to return as final, so admission is not retried on the same
    /// version of the object. Errors from registered plugins are always final.
    #[doc(hidden)]
    pub fn mark_refused(&self) {
        self.warnings.refuse();
    }

    /// The options of the server.
    #[doc(hidden)]
    pub fn server_options(&self) -> &'a Options {
        self.options
    }

    /// Gets another object without checking the user's permissions. `namespace` is empty for cluster-scoped
    /// resources. A returned object may be slightly stale, but `None` always means that the object does not
    /// exist.
    #[boxed]
    pub async fn get(
        &self,
        resource: &GroupVersionResource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status> {
        self.cluster.object(&Target::new(resource.clone(), namespace, name)).await
    }

    /// Lists objects without checking the user's permissions. An empty `namespace` means all namespaces. The
    /// result may be slightly stale.
    #[boxed]
    pub async fn list(&self, resource: &GroupVersionResource, namespace: &str) -> Result<Vec<Value>, Status> {
        let row = self.cluster.row_named(resource).ok_or_else(Status::no_such_resource)?;
        self.cluster.objects(&row, namespace).await
    }

    /// Like [`get`](Self::get), for a built-in resource of version `v1`, but it neither copies nor parses the
    /// object.
    #[doc(hidden)]
    pub async fn find(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        self.cluster.find(group, resource, namespace, name).await
    }

    /// Like [`find`](Self::find), but reads only this server's cache and may therefore miss an existing
    /// object.
    #[doc(hidden)]
    pub fn find_cached(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Encoded>> {
        self.cluster.cached(group, resource, namespace, name)
    }

    /// Like [`list`](Self::list), for a built-in resource of version `v1`, but it neither parses the objects
    /// nor waits for this server's cache to be filled.
    #[doc(hidden)]
    pub fn list_cached(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Encoded>> {
        self.cluster.list(group, resource, namespace)
    }

    /// Returns a zero-copy snapshot of a built-in `v1` resource, with the revision of its last change.
    /// Returns `None` if the resource is not served, or if its cache is still loading and `wait` is false.
    #[doc(hidden)]
    pub async fn snapshot(
        &self,
        group: &str,
        resource: &str,
        wait: bool,
    ) -> Result<Option<Snapshot>, Status> {
        self.cluster.present(group, resource, wait).await
    }

    /// Waits until this server's caches reflect all acknowledged writes. Costs a round trip to the store.
    #[doc(hidden)]
    pub async fn catch_up(&self) -> Result<(), Status> {
        self.cluster.catch_up().await
    }

    /// The resource that serves a kind.
    #[doc(hidden)]
    pub fn resource_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>> {
        self.cluster.row_of(kind)
    }

    /// Returns the other groups and versions that serve the request's resource and subresource.
    pub fn equivalent_resources(&self) -> Vec<Arc<Resource>> {
        self.cluster.equivalents(self.row, self.subresource)
    }

    /// Converts an object to the version of `to`, which is the request's resource or an
    /// [equivalent](Self::equivalent_resources) one. For a subresource request, the result has the
    /// subresource's kind.
    pub async fn convert(&self, to: &Resource, object: &Value) -> Result<Value, Status> {
        self.cluster.view(self, to, object).await
    }

    /// Reverses [`convert`](Self::convert): applies the modified representation `changed` to the object
    /// `before`.
    pub async fn convert_back(
        &self,
        from: &Resource,
        before: &Value,
        changed: Value,
    ) -> Result<Value, Status> {
        self.cluster.merge_view(self, from, before, changed).await
    }

    /// Whether the server is ready to [call webhooks](Self::call_webhook).
    #[doc(hidden)]
    pub fn can_call_webhooks(&self) -> bool {
        self.webhooks.is_some()
    }

    /// Posts JSON to the URL or Service of a `WebhookClientConfig`, over the server's connections, and
    /// returns the response's body.
    #[doc(hidden)]
    pub async fn call_webhook(
        &self,
        config: &Value,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let webhooks =
            self.webhooks.ok_or_else(|| CallError::Refused("no webhook client is available".into()))?;
        offload::before_webhook();
        webhooks.call(config, body, timeout).await
    }

    /// Checks whether the user is authorized for another action. `resource` may include a subresource, as in
    /// `pods/exec`.
    pub fn is_allowed(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        let authorizer = self.authorizer();
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let mut check = Check::resource(&authorizer, group, resource);
        (check.namespace, check.name) = (namespace.to_owned(), name.to_owned());
        check.subresource = subresource.to_owned();
        authorizer.authorize(&check, verb).allowed
    }

    /// Sends a warning to the client with the response.
    pub fn warn(&self, warning: &str) {
        self.warnings.record(warning);
        self.write.warn(warning);
    }

    /// Adds an annotation to the audit event. The key needs a prefix, as in `example.com/reason`.
    pub fn annotate(&self, key: &str, value: &str) {
        self.write.audit.add(key, || value.to_owned());
    }

    /// Builds a 403 Forbidden error with the given reason.
    pub fn forbid(&self, why: &str) -> Status {
        Status::forbidden(&self.row.group_resource(), self.name, why)
    }

    /// Returns the CEL `authorizer`, which checks the requesting user's permissions.
    #[doc(hidden)]
    pub fn authorizer(&self) -> impl expressions::Authorizer + Send {
        CelAuthorizer { caller: self.caller, by: self.authorizer }
    }
}

/// Performs the authorization checks of CEL expressions.
struct CelAuthorizer<'a> {
    caller: &'a Caller,
    by: Option<&'a dyn Authorization>,
}

impl expressions::Authorizer for CelAuthorizer<'_> {
    fn authorize(&self, check: &Check<'_>, verb: &str) -> expressions::Decision {
        match self.by {
            Some(by) => by.decide(self.caller, check, verb),
            // Without an authorizer, allow only `system:masters`, which bypasses authorization.
            None => expressions::Decision {
                allowed: self.caller.groups.iter().any(|group| group == "system:masters"),
                ..expressions::Decision::default()
            },
        }
    }
}
