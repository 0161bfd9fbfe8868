//! Whose past a caller may read, remembered for one request.

use std::collections::HashMap;

use api::{GroupResource, Status};
use apiserver::endpoint::{Access, Action};
use registry::{Caller, past};

use crate::selection::{is_namespaces, is_secret};

pub struct Rights<'a> {
    access: &'a Access,
    caller: &'a Caller,
    known: HashMap<(&'static str, GroupResource, String, String), Result<(), Status>>,
    /// The revisions at which namespaces were created.
    created: HashMap<String, Option<i64>>,
}

impl<'a> Rights<'a> {
    pub fn new(access: &'a Access, caller: &'a Caller) -> Self {
        Self { access, caller, known: HashMap::new(), created: HashMap::new() }
    }

    /// Requires the right to read the past of one object or, without a name, of all in the namespace.
    pub async fn read(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        self.require(if name.is_empty() { "list" } else { "get" }, resource, namespace, name).await?;
        self.require(past::VERB, resource, namespace, name).await
    }

    /// As [`Rights::read`], for the state at a revision.
    pub async fn read_at(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
        revision: i64,
    ) -> Result<(), Status> {
        self.read(resource, namespace, name).await?;
        if self.reaches(resource, namespace, name, revision).await? {
            return Ok(());
        }
        self.access.registry().check_same_namespace(scope(resource, namespace, name), revision).await
    }

    /// Whether the caller's rights reach back to a revision. Those in a namespace end where the present namespace of that name was
    /// created: an earlier one may have been another tenant's.
    pub async fn reaches(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
        revision: i64,
    ) -> Result<bool, Status> {
        let namespace = scope(resource, namespace, name);
        if namespace.is_empty()
            || (self.ask(if name.is_empty() { "list" } else { "get" }, resource, "", name).await.is_ok()
                && self.ask(past::VERB, resource, "", name).await.is_ok())
        {
            return Ok(true);
        }
        if !self.created.contains_key(namespace) {
            let created = self.access.registry().namespace_created(namespace).await?;
            self.created.insert(namespace.to_owned(), created);
        }
        Ok(self.created[namespace].is_some_and(|created| created <= revision))
    }

    /// Requires the right to learn who changed which field. Of a Secret that is less than its old values, and every reader has it.
    pub async fn follow(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        if is_secret(resource) {
            return self
                .require(if name.is_empty() { "list" } else { "get" }, resource, namespace, name)
                .await;
        }
        self.read(resource, namespace, name).await
    }

    pub async fn require(
        &mut self,
        verb: &'static str,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        self.ask(verb, resource, scope(resource, namespace, name), name).await
    }

    async fn ask(
        &mut self,
        verb: &'static str,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        let key = (verb, resource.clone(), namespace.to_owned(), name.to_owned());
        if let Some(known) = self.known.get(&key) {
            return known.clone();
        }
        let action = Action {
            verb,
            group: &resource.group,
            resource: &resource.resource,
            subresource: "",
            namespace,
            name,
        };
        let decision = self.access.require(self.caller, action).await;
        self.known.insert(key, decision.clone());
        decision
    }
}

/// The namespace in which the rules for an object are looked up.
fn scope<'a>(resource: &GroupResource, namespace: &'a str, name: &'a str) -> &'a str {
    if is_namespaces(resource) { name } else { namespace }
}
