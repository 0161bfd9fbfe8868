//! Whose past a caller may read, remembered for one request.

use std::collections::HashMap;

use api::{GroupResource, Status};
use apiserver::endpoint::{Access, Action};
use registry::{Caller, past};

use crate::selection::{is_namespaces, is_secrets};

pub struct Rights<'a> {
    access: &'a Access,
    caller: &'a Caller,
    known: HashMap<(&'static str, GroupResource, String, String), Result<(), Status>>,
}

impl<'a> Rights<'a> {
    pub fn new(access: &'a Access, caller: &'a Caller) -> Self {
        Self { access, caller, known: HashMap::new() }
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

    /// Requires the right to learn who changed which field. Of a Secret that is less than its old values, and every reader has it.
    pub async fn follow(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        if is_secrets(resource) {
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
        let namespace = if is_namespaces(resource) { name } else { namespace };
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
