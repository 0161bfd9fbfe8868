//! A request as admission plugins see it, and what they can ask of the cluster.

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

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It creates an object, or posts to a subresource such as `eviction`.
    Create,
    /// It replaces or patches an object or one of its subresources.
    Update,
    /// It deletes an object.
    Delete,
    /// It opens a connection through an object, such as `exec`.
    Connect,
}

impl Operation {
    /// As rules of webhooks and policies write it.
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
    pub(crate) subresource: &'a str,
    pub(crate) operation: Operation,
    pub(crate) old: Option<&'a Value>,
    /// What the caller wants of the write: a dry run, a field manager.
    pub(crate) write: &'a WriteOptions,
    /// The `DeleteOptions` of a deletion.
    pub(crate) deletion: Option<&'a Value>,
    /// Whether it follows from a request that was admitted already: a pod changes because of a binding.
    pub(crate) is_judged: bool,
    /// Whether its body is posted to an object and not stored: a binding, an eviction, the options of a connection.
    pub(crate) is_posted: bool,
    /// Whether the objects lack parts of their spec. No webhook or policy matched the request when it started.
    pub(crate) has_partial_spec: bool,
    pub(crate) rounds: Rounds,
    /// The means to call webhooks, once a transport has lent them.
    pub(crate) webhooks: Option<&'a dyn Webhooks>,
    pub(crate) warnings: &'a Warnings,
    /// The authorizer, once a transport has lent it.
    pub(crate) authorizer: Option<&'a dyn Authorization>,
}

/// What the first round of the mutating phase leaves for the second.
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

/// One value of each type that was asked for. The list only grows, so reading takes no lock.
#[derive(Default)]
pub(crate) struct States(OnceLock<Box<(Box<dyn Any + Send + Sync>, States)>>);

impl States {
    fn of_type<T: Any + Default + Send + Sync>(&self) -> &T {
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

    /// What it does.
    pub fn operation(&self) -> Operation {
        self.operation
    }

    /// Whether it is for this resource or one of its subresources, in any version. The core group is `""`.
    pub fn is_for(&self, group: &str, resource: &str) -> bool {
        self.row.group == group && self.row.plural == resource
    }

    /// Whether it is this operation on the resource itself, not on a subresource.
    pub fn is(&self, group: &str, resource: &str, operation: Operation) -> bool {
        self.is_for(group, resource) && self.subresource.is_empty() && self.operation == operation
    }

    /// The resource, in the version of the request.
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

    /// The name of the object. While a name is yet to be generated, this is its prefix.
    pub fn name(&self) -> &'a str {
        self.name
    }

    /// The stored object that is being updated or deleted.
    pub fn old_object(&self) -> Option<&'a Value> {
        self.old
    }

    /// Whether it creates or updates a stored object. Deletions, bindings, evictions and connections do not.
    pub fn stores_object(&self) -> bool {
        !self.is_posted && matches!(self.operation, Operation::Create | Operation::Update)
    }

    /// Whether its body is posted to an object and not stored: a binding, an eviction, the options of a connection.
    pub fn is_posted(&self) -> bool {
        self.is_posted
    }

    /// Whether nothing will be stored. A plugin must then have no side effects.
    pub fn is_dry_run(&self) -> bool {
        self.write.dry_run
    }

    /// The `DeleteOptions` of a deletion.
    pub fn delete_options(&self) -> Option<&'a Value> {
        self.deletion
    }

    /// The field manager and the other options of the write, and the annotations of its audit event.
    pub fn write_options(&self) -> &'a WriteOptions {
        self.write
    }

    /// A value that lives as long as this admission of the request, through both rounds of the mutating phase. There is one of each
    /// type, so use a type of your own.
    pub fn state<T: Any + Default + Send + Sync>(&self) -> &T {
        self.rounds.states.of_type()
    }

    /// Like [`state`](Self::state), but it lives as long as the server. One plugin may serve several servers and clusters.
    pub fn server_state<T: Any + Default + Send + Sync>(&self) -> &'a T {
        self.cluster.states().of_type()
    }

    /// Asks for the second round of the mutating phase. A registered plugin that changes the object gets it without asking.
    pub fn reinvoke(&self) {
        self.rounds.is_second_wanted.store(true, Ordering::Relaxed);
    }

    /// Keeps the server from admitting the same state of the object again after the error that the plugin is about to return. The
    /// errors of registered plugins always count so.
    pub fn mark_refused(&self) {
        self.warnings.refuse();
    }

    /// The options of the server.
    pub fn server_options(&self) -> &'a Options {
        self.options
    }

    /// Reads another object, whatever the user's rights; `namespace` is empty for cluster-scoped resources. The object may be a moment
    /// old, but `None` is certain.
    #[boxed]
    pub async fn get(
        &self,
        resource: &GroupVersionResource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status> {
        self.cluster.object(&Target::new(resource.clone(), namespace, name)).await
    }

    /// Lists the objects of a namespace, or of all if it is empty, whatever the user's rights. The list may be a moment old.
    #[boxed]
    pub async fn list(&self, resource: &GroupVersionResource, namespace: &str) -> Result<Vec<Value>, Status> {
        let row = self.cluster.row_named(resource).ok_or_else(Status::no_such_resource)?;
        self.cluster.objects(&row, namespace).await
    }

    /// Like [`get`](Self::get), for a built-in resource of version `v1`, but it neither copies nor parses the object.
    pub async fn find(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status> {
        self.cluster.find(group, resource, namespace, name).await
    }

    /// Like [`find`](Self::find), but it reads only this server's cache, which may lack an object that exists.
    pub fn find_cached(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Option<Arc<Encoded>> {
        self.cluster.cached(group, resource, namespace, name)
    }

    /// Like [`list`](Self::list), for a built-in resource of version `v1`, but it neither parses the objects nor waits for this
    /// server's cache to be filled.
    pub fn list_cached(&self, group: &str, resource: &str, namespace: &str) -> Vec<Arc<Encoded>> {
        self.cluster.list(group, resource, namespace)
    }

    /// All objects of a built-in resource of version `v1`, with the revision of their last change, without a copy. `None` if the
    /// resource is not served, or if this server's cache is being filled and `wait` is false.
    pub async fn snapshot(
        &self,
        group: &str,
        resource: &str,
        wait: bool,
    ) -> Result<Option<Snapshot>, Status> {
        self.cluster.present(group, resource, wait).await
    }

    /// The resource that serves a kind.
    pub fn resource_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>> {
        self.cluster.row_of(kind)
    }

    /// The other versions and groups in which the objects of the request are served, with its subresource.
    pub fn equivalent_resources(&self) -> Vec<Arc<Resource>> {
        self.cluster.equivalents(self.row, self.subresource)
    }

    /// An object as a client of this or an [equivalent](Self::equivalent_resources) resource sees it: in that version, and as the
    /// subresource shows it.
    pub async fn convert(&self, to: &Resource, object: &Value) -> Result<Value, Status> {
        self.cluster.view(self, to, object).await
    }

    /// What becomes of the object `before` when its [converted](Self::convert) form is replaced by `changed`.
    pub async fn convert_back(
        &self,
        from: &Resource,
        before: &Value,
        changed: Value,
    ) -> Result<Value, Status> {
        self.cluster.take_back(self, from, before, changed).await
    }

    /// Whether the server has the means to [call webhooks](Self::call_webhook) yet.
    pub fn can_call_webhooks(&self) -> bool {
        self.webhooks.is_some()
    }

    /// Posts JSON to the URL or Service of a `WebhookClientConfig`, over the server's connections, and returns the response's body.
    pub async fn call_webhook(
        &self,
        config: &Value,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let webhooks =
            self.webhooks.ok_or_else(|| CallError::Refused("there is no way to call it".into()))?;
        offload::before_webhook();
        webhooks.call(config, body, timeout).await
    }

    /// Asks the authorizer whether the user may also do something else. `resource` may name a subresource, as in `pods/exec`.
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
        self.warnings.say(warning);
    }

    /// Adds an annotation to the audit event. The key needs a prefix, as in `example.com/reason`.
    pub fn annotate(&self, key: &str, value: &str) {
        self.write.audit.add(key, || value.to_owned());
    }

    /// The error with which a plugin refuses the request: 403 Forbidden, with the reason.
    pub fn forbid(&self, why: &str) -> Status {
        Status::forbidden(&self.row.group_resource(), self.name, why)
    }

    /// The `authorizer` of CEL expressions: it answers what the user may do.
    pub fn authorizer(&self) -> impl expressions::Authorizer + Send {
        CallersRights { caller: self.caller, by: self.authorizer }
    }
}

/// Answers expressions that ask what somebody may do.
struct CallersRights<'a> {
    caller: &'a Caller,
    by: Option<&'a dyn Authorization>,
}

impl expressions::Authorizer for CallersRights<'_> {
    fn authorize(&self, check: &Check<'_>, verb: &str) -> expressions::Decision {
        match self.by {
            Some(by) => by.decide(self.caller, check, verb),
            // Without an authorizer only those are allowed who need none.
            None => expressions::Decision {
                allowed: self.caller.groups.iter().any(|group| group == "system:masters"),
                ..expressions::Decision::default()
            },
        }
    }
}
