//! Untyped API access to any resource. Reads bypass the caches, so that stale data never causes a deletion.

use std::collections::BTreeSet;

use api::{
    GroupVersionResource, Reason, Status,
    discovery::Discovery,
    objects::{ListOptions, PatchType, Scope, Target, WriteOptions},
};
use client::{
    Client, Error, Informers,
    informer::{Change, PartialObject, Selection},
    typed::{self, DeleteParams, Propagation},
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::kinds::Resource;

/// The RBAC API group. Placements never copy its objects, because the hub cannot verify that their author has
/// the same permissions in a member cluster.
const RBAC: &str = "rbac.authorization.k8s.io";

/// An untyped client for one cluster.
pub(super) struct Access(pub(super) Client);

impl Access {
    pub(super) async fn discover(&self) -> Result<std::sync::Arc<Discovery>, Error> {
        let failed =
            |source| Error::Api { doing: "discover", what: "resources".into(), source: Box::new(source) };
        self.0.objects().discover().await.map_err(failed)
    }

    pub(super) async fn find<K: DeserializeOwned>(&self, target: &Target) -> Result<Option<K>, Error> {
        match self.0.objects().get(target).await {
            Ok(body) => typed::decode(&body).map(Some),
            Err(status) if status.is(Reason::NotFound) => Ok(None),
            Err(status) => Err(failed("get", target, status)),
        }
    }

    pub(super) async fn list<K: DeserializeOwned>(
        &self,
        resource: &GroupVersionResource,
        namespace: &str,
        labels: &str,
    ) -> Result<Vec<K>, Error> {
        let scope = Scope { resource: resource.clone(), namespace: namespace.to_owned() };
        let options = ListOptions { label_selector: labels.to_owned(), ..ListOptions::default() };
        let listed = typed::list_all(&**self.0.objects(), &scope, &options).await;
        let (items, _) =
            listed.map_err(|status| failed("list", &Target::new(resource.clone(), namespace, ""), status))?;
        items.iter().map(|body| typed::decode(body)).collect()
    }

    /// Lists matching objects. Fails without reading further if more than `max` match.
    pub(super) async fn list_at_most(
        &self,
        scope: &Scope,
        labels: &str,
        max: usize,
    ) -> Result<Vec<Value>, Error> {
        let limit = u32::try_from(max + 1).unwrap_or(u32::MAX);
        let mut options = ListOptions { label_selector: labels.to_owned(), limit, ..ListOptions::default() };
        let target = Target::new(scope.resource.clone(), &scope.namespace, "");
        let mut items = Vec::new();
        loop {
            let listed = self.0.objects().list(scope, &options).await;
            let page = listed.map_err(|status| failed("list", &target, status))?;
            items.extend(page.items);
            if items.len() > max {
                return Err(failed(
                    "list",
                    &target,
                    Status::bad_request("the selectors match too many objects"),
                ));
            }
            if page.continue_token.is_empty() {
                return items.iter().map(|body| typed::decode(body)).collect();
            }
            options.continue_token = page.continue_token;
        }
    }

    /// Lists up to `limit` matching objects, and ignores the rest.
    pub(super) async fn list_first(
        &self,
        scope: &Scope,
        labels: &str,
        limit: u32,
    ) -> Result<Vec<Value>, Error> {
        let options = ListOptions { label_selector: labels.to_owned(), limit, ..ListOptions::default() };
        let target = Target::new(scope.resource.clone(), &scope.namespace, "");
        let listed = self.0.objects().list(scope, &options).await;
        listed
            .map_err(|status| failed("list", &target, status))?
            .items
            .iter()
            .map(|body| typed::decode(body))
            .collect()
    }

    pub(super) async fn create(&self, target: &Target, object: &Value) -> Result<Value, Error> {
        let response = self.0.objects().create(target, typed::encode(object)?, self.0.write_options()).await;
        typed::decode(&response.map_err(|status| failed("create", target, status))?)
    }

    pub(super) async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        patch: &Value,
    ) -> Result<Value, Error> {
        let response =
            self.0.objects().patch(target, kind, typed::encode(patch)?, self.0.write_options()).await;
        typed::decode(&response.map_err(|status| failed("patch", target, status))?)
    }

    /// Returns whether the object could be created if its name were free.
    pub(super) async fn is_admitted(&self, target: &Target, object: &Value) -> bool {
        let options = WriteOptions { dry_run: true, ..self.0.write_options().clone() };
        match self.0.objects().create(target, object.to_string().into(), &options).await {
            Err(status) => status.is(Reason::AlreadyExists) && !status.is_from_webhook(),
            Ok(_) => true,
        }
    }

    pub(super) async fn delete(
        &self,
        target: &Target,
        uid: &str,
        version: Option<&str>,
        propagation: Propagation,
    ) -> Result<(), Error> {
        let deletion =
            DeleteParams::of_uid(uid).propagation(propagation).resource_version(version.map(str::to_owned));
        match self.0.objects().delete(target, deletion.body(), self.0.write_options()).await {
            Err(status) if !status.is(Reason::NotFound) => Err(failed("delete", target, status)),
            _ => Ok(()),
        }
    }
}

/// Metadata watches that start when a resource is first placed. They only trigger reconciles.
pub(super) struct Triggers {
    informers: Informers,
    labels: String,
    started: Mutex<BTreeSet<GroupVersionResource>>,
}

impl Triggers {
    pub(super) fn new(informers: &Informers, labels: &str) -> Self {
        Self { informers: informers.separate(), labels: labels.to_owned(), started: Mutex::default() }
    }

    /// Starts watching a resource. Later calls for the same resource are ignored.
    pub(super) fn follow(
        &self,
        resource: &GroupVersionResource,
        handler: impl Fn(&Change<PartialObject>) + Send + Sync + 'static,
    ) {
        if self.started.lock().insert(resource.clone()) {
            let selection = Selection::default().labels(&self.labels);
            self.informers.custom::<PartialObject>(resource, selection).on_change(handler);
        }
    }
}

/// Resolves a resource to its preferred version, or returns the reason that it cannot be placed.
pub(super) fn resolve(discovery: &Discovery, of: &Resource) -> Result<GroupVersionResource, String> {
    let mut all = discovery.resources.iter();
    match all.find(|one| one.resource.group == of.group && one.resource.resource == of.resource) {
        None => Err(format!("the resource {of} is not served")),
        Some(found) if !found.namespaced || of.group == RBAC => Err(format!("{of} cannot be placed")),
        Some(found) => Ok(found.resource.clone()),
    }
}

fn failed(doing: &'static str, target: &Target, source: Status) -> Error {
    let what =
        format!("{} {}/{}", target.scope.resource.group_resource(), target.scope.namespace, target.name);
    Error::Api { doing, what, source: Box::new(source) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_matches_count_towards_the_bound_of_a_list() {
        let api = Access(Client::new(std::sync::Arc::new(client::fake::Objects::new())));
        let resource = GroupVersionResource::new("", "v1", "configmaps");
        for (name, app) in [("a", "web"), ("b", "web"), ("c", "db")] {
            let object = json!({"metadata": {"name": name, "labels": {"app": app}}});
            api.create(&Target::new(resource.clone(), "shop", name), &object).await.unwrap();
        }
        let scope = Scope { resource, namespace: "shop".to_owned() };
        assert_eq!(api.list_at_most(&scope, "app=web", 2).await.unwrap().len(), 2);
        assert!(api.list_at_most(&scope, "", 2).await.is_err());
    }
}
