//! Authorization checks for reading history, cached for the duration of one request.

use std::collections::HashMap;

use api::{GroupResource, Reason, Status};
use apiserver::endpoint::{Access, Action};
use registry::{Caller, past};

use crate::selection::{is_namespaces, is_secret};

pub struct Permissions<'a> {
    access: &'a Access,
    caller: &'a Caller,
    decisions: HashMap<(&'static str, GroupResource, String, String), Result<(), Status>>,
    /// The revisions at which namespaces were created.
    created: HashMap<String, Option<i64>>,
}

impl<'a> Permissions<'a> {
    pub fn new(access: &'a Access, caller: &'a Caller) -> Self {
        Self { access, caller, decisions: HashMap::new(), created: HashMap::new() }
    }

    /// Requires permission to read the history of one object, or of all objects in the namespace if `name` is
    /// empty.
    pub async fn read(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        self.require(if name.is_empty() { "list" } else { "get" }, resource, namespace, name).await?;
        self.require(past::VERB, resource, namespace, name).await
    }

    /// Like [`Permissions::read`], but for the state at `revision`.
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

    /// Whether the caller's permissions cover `revision`. Namespaced permissions extend back only to the
    /// creation of the current namespace, because an earlier namespace of that name may have belonged to
    /// another tenant.
    pub async fn reaches(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
        revision: i64,
    ) -> Result<bool, Status> {
        let namespace = scope(resource, namespace, name);
        if namespace.is_empty()
            || (self
                .authorize(if name.is_empty() { "list" } else { "get" }, resource, "", name)
                .await
                .is_ok()
                && self.authorize(past::VERB, resource, "", name).await.is_ok())
        {
            return Ok(true);
        }
        if !self.created.contains_key(namespace) {
            let created = self.access.registry().namespace_created(namespace).await?;
            self.created.insert(namespace.to_owned(), created);
        }
        Ok(self.created[namespace].is_some_and(|created| created <= revision))
    }

    /// Requires permission to see who changed which field. For a Secret, read access is enough, because this
    /// reveals no old values.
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

    /// Requires permission to purge a Secret. A purge cannot spare an earlier namespace's values of the
    /// Secret, or the Works that hold copies of its other Secrets, so it needs cluster-wide permissions while
    /// any are retained.
    pub async fn purge(
        &mut self,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        let mut is_cluster_wide = true;
        for verb in ["delete", past::VERB] {
            self.require(verb, resource, namespace, name).await?;
            is_cluster_wide &= self.authorize(verb, resource, "", name).await.is_ok();
        }
        if is_cluster_wide || !self.may_retain_earlier(resource, namespace).await? {
            return Ok(());
        }
        let why = format!(
            "the history may contain Secrets of an earlier namespace named {namespace:?}, so a purge requires \
             cluster-wide permissions"
        );
        Err(Status::failure(Reason::Forbidden, why))
    }

    /// Whether the history may contain objects from before the creation of the current namespace.
    async fn may_retain_earlier(&self, resource: &GroupResource, namespace: &str) -> Result<bool, Status> {
        let registry = self.access.registry();
        let Some(created) = registry.namespace_created(namespace).await? else { return Ok(true) };
        let mut query = past::Changes {
            resource: Some(resource.clone()),
            namespace: namespace.to_owned(),
            until: created,
            limit: 1,
            without_objects: true,
            ..past::Changes::default()
        };
        while registry.lists_changes(resource) {
            let page = match registry.changes(&query).await {
                // An external store has no change log.
                Err(status) if status.is(Reason::NotFound) => break,
                page => page?,
            };
            match page.next {
                Some(next) if page.changes.is_empty() => query.until = next,
                _ => return Ok(!page.changes.is_empty()),
            }
        }
        Ok(registry.oldest_in(resource, namespace).await?.revision < created)
    }

    pub async fn require(
        &mut self,
        verb: &'static str,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        self.authorize(verb, resource, scope(resource, namespace, name), name).await
    }

    async fn authorize(
        &mut self,
        verb: &'static str,
        resource: &GroupResource,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        let key = (verb, resource.clone(), namespace.to_owned(), name.to_owned());
        if let Some(decisions) = self.decisions.get(&key) {
            return decisions.clone();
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
        self.decisions.insert(key, decision.clone());
        decision
    }
}

/// Returns the namespace in which access to an object is authorized.
fn scope<'a>(resource: &GroupResource, namespace: &'a str, name: &'a str) -> &'a str {
    if is_namespaces(resource) { name } else { namespace }
}
