//! A request as admission plugins see it, and what they can ask of the cluster.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use api::{GroupVersionResource, Status, objects::Target};
use async_recursion::async_recursion as boxed;
use expressions::{Authorizer as _, Check};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Lookup, Warnings, policies, webhooks};
use crate::{
    Options, Resource,
    contract::{Caller, Encoded, WriteOptions},
    outbound::{Authorization, Webhooks},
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
    pub(crate) fn word(self) -> &'static str {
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
    pub(super) policies: Mutex<Option<policies::Mutation>>,
    pub(super) webhooks: Mutex<Option<webhooks::Mutation>>,
}

impl Rounds {
    /// Asks for a second round, because the object was changed after the built-in plugins saw it.
    pub(super) fn want_second(&self) {
        self.is_second_wanted.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_second_wanted(&self) -> bool {
        self.is_second_wanted.load(Ordering::Relaxed)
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

    /// For expressions that ask what the caller may do.
    pub(super) fn authorizer(&self) -> CallersRights<'_> {
        CallersRights { caller: self.caller, by: self.authorizer }
    }
}

/// Answers expressions that ask what somebody may do.
pub(crate) struct CallersRights<'a> {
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
