//! A typed client that maps Rust types to resources and handles encoding and decoding.
//!
//! Types come from k8s-openapi or `kube::CustomResource`. They drop unknown fields, so a controller that
//! modifies a user's object should [`Api::merge`] its own fields instead of replacing the object.

mod params;
mod scoped;

use std::sync::Arc;

use api::{
    GroupVersionResource, Status,
    objects::{Fence, ListOptions, Objects, PatchType, Scope, Target, Write, WriteOptions},
};
use bytes::Bytes;
use serde_json::Value;

pub use self::{
    params::{DeleteParams, ListParams, Propagation},
    scoped::Api,
};
pub use crate::object::{Object, decode, encode, resource_of};
use crate::{
    Error,
    informer::{PartialObject, managed_fields},
    limits, refs,
};

/// A typed API client. Cheap to clone. Every write carries the configured fencing token and field manager.
///
/// The client writes whole objects. To address objects by name, select a scope with [`all`](Self::all) or
/// [`namespaced`](Self::namespaced). A write that fails or is canceled may still take effect: see [`Error`].
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::ConfigMap;
/// # let client = kontiki_client::Client::new(std::sync::Arc::new(kontiki_client::fake::Objects::new()));
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// let mut map = client.create(&map).await?;
/// map.data = Some([("tea".into(), "3".into())].into());
/// client.update(&map).await?;
/// // `map` still has the resource version from before the update.
/// assert!(client.update(&map).await.is_err_and(|error| error.is_conflict() && !error.is_outcome_unknown()));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    objects: Arc<dyn Objects>,
    options: WriteOptions,
}

impl Client {
    /// Creates a client on a [`Remote`](crate::grpc::Remote) connection or a [fake](crate::fake) server.
    pub fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects, options: WriteOptions::default() }
    }

    /// Sets the fencing token, so that writes are rejected once the leadership term that it identifies has
    /// ended.
    pub fn fenced(mut self, fence: Option<Fence>) -> Self {
        self.options.fence = fence;
        self
    }

    /// Sets the field manager for writes.
    pub fn managed_by(mut self, manager: &str) -> Self {
        self.options.field_manager = manager.to_owned();
        self
    }

    /// Returns the connection, for example to pass it to a [`Supervisor`](crate::Supervisor).
    pub fn objects(&self) -> &Arc<dyn Objects> {
        &self.objects
    }

    /// Returns the options sent with every write.
    pub fn write_options(&self) -> &WriteOptions {
        &self.options
    }

    /// Waits until `resource` is served. Resources added by a new Kubernetes version are served once the
    /// upgrade is finalized. Requires the `list` permission. Cancel-safe.
    pub async fn until_served(&self, resource: &GroupVersionResource) {
        let scope = Scope { resource: resource.clone(), namespace: String::new() };
        let options = ListOptions { limit: 1, metadata_only: true, ..ListOptions::default() };
        while self.objects.list(&scope, &options).await.is_err() {
            tokio::time::sleep(limits::SERVED_POLL).await;
        }
    }

    /// Creates an object in its `metadata.namespace`. Fails if it [already exists](Error::is_already_exists).
    pub async fn create<K: Object>(&self, object: &K) -> Result<K, Error> {
        let target = target_of(object);
        let body = self.objects.create(&target, encode(object)?, &self.options).await;
        decode(&body.map_err(|s| failed("create", &target, s))?)
    }

    /// Replaces an object. Fails with a conflict if its resourceVersion is stale.
    pub async fn update<K: Object>(&self, object: &K) -> Result<K, Error> {
        self.replace(object, "").await
    }

    /// Replaces an object's status. Fails with a conflict if its resourceVersion is stale.
    pub async fn update_status<K: Object>(&self, object: &K) -> Result<K, Error> {
        self.replace(object, "status").await
    }

    /// Replaces a subresource whose body is the object itself, such as `status` or `finalize`.
    pub async fn replace<K: Object>(&self, object: &K, subresource: &str) -> Result<K, Error> {
        let target = target_of(object).subresource(subresource);
        let body = self.objects.update(&target, encode(object)?, &self.options).await;
        decode(&body.map_err(|s| failed("update", &target, s))?)
    }

    /// Applies a JSON merge patch, with the UID and resource version of `seen` as preconditions.
    pub async fn merge_if_unchanged<K: Object>(&self, seen: &K, mut patch: Value) -> Result<K, Error> {
        let meta = seen.metadata();
        patch["metadata"]["uid"] = Value::from(meta.uid.clone());
        patch["metadata"]["resourceVersion"] = Value::from(meta.resource_version.clone());
        self.scoped(refs::namespace(seen)).merge(refs::name(seen), &patch).await
    }

    /// Deletes an object that was read earlier. Fails with a conflict if another object has taken its name.
    pub async fn delete_seen<K: Object>(&self, seen: &K) -> Result<(), Error> {
        self.delete_seen_with(seen, DeleteParams::default()).await
    }

    /// Like [`Self::delete_seen`], with options.
    pub async fn delete_seen_with<K: Object>(&self, seen: &K, mut params: DeleteParams) -> Result<(), Error> {
        params.uid = Some(refs::uid(seen).to_owned());
        self.scoped::<K>(refs::namespace(seen)).delete_with(refs::name(seen), &params).await
    }

    /// Like [`Self::update_status`], but does not decode the response.
    pub async fn send_status<K: Object>(&self, object: &K) -> Result<(), Error> {
        let target = target_of(object).subresource("status");
        let body = self.objects.update(&target, encode(object)?, &self.options).await;
        body.map(drop).map_err(|s| failed("update", &target, s))
    }

    /// Sends a JSON merge patch for an object, or a subresource of it, and does not decode the response.
    pub async fn send_merge<K: Object>(
        &self,
        object: &K,
        subresource: &str,
        patch: &Value,
    ) -> Result<(), Error> {
        let target = target_of(object).subresource(subresource);
        let body = self
            .objects
            .patch(&target, PatchType::Merge, Bytes::from(patch.to_string()), &self.options)
            .await;
        body.map(drop).map_err(|s| failed("patch", &target, s))
    }

    /// Creates several objects in one call and returns one result per object, in order.
    pub async fn create_many<K: Object>(&self, objects: &[K]) -> Result<Vec<Result<K, Error>>, Error> {
        let mut writes = Vec::with_capacity(objects.len());
        for object in objects {
            writes.push(Write::Create(target_of(object), encode(object)?));
        }
        let outcomes = self.batch::<K>("create", writes).await?;
        Ok(outcomes.into_iter().map(|outcome| outcome.and_then(|body| decode(&body))).collect())
    }

    /// Like [`Self::create_many`], for objects that are already encoded. Returns only their metadata, without
    /// managed fields.
    pub async fn create_encoded<K: Object>(
        &self,
        objects: Vec<(Target, Bytes)>,
    ) -> Result<Vec<Result<PartialObject, Error>>, Error> {
        let writes: Vec<Write> =
            objects.into_iter().map(|(target, body)| Write::Create(target, body)).collect();
        let outcomes = self.batch::<K>("create", writes).await?;
        Ok(outcomes
            .into_iter()
            .map(|outcome| outcome.and_then(|body| decode(&managed_fields::cut(&body))))
            .collect())
    }

    /// Deletes several objects in one namespace, given as `(name, UID)` pairs, and returns one result per
    /// object.
    pub async fn delete_many<K: Object>(
        &self,
        namespace: &str,
        to_delete: &[(String, String)],
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let target = |name: &str| Target::new(resource_of::<K>(), namespace, name);
        let delete =
            |(name, uid): &(String, String)| Write::Delete(target(name), DeleteParams::of_uid(uid).body());
        let outcomes = self.batch::<K>("delete", to_delete.iter().map(delete).collect()).await?;
        Ok(outcomes.into_iter().map(|outcome| outcome.map(|_| ())).collect())
    }

    /// Patches several objects, or a subresource of each, in one call and returns one result per object, in
    /// order.
    pub async fn patch_many<K: Object>(
        &self,
        subresource: &str,
        kind: PatchType,
        patches: &[(&K, Value)],
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let write = |(object, patch): &(&K, Value)| {
            Write::Patch(target_of(*object).subresource(subresource), kind, Bytes::from(patch.to_string()))
        };
        let writes: Vec<Write> = patches.iter().map(write).collect();
        let outcomes = self.batch::<K>("patch", writes).await?;
        Ok(outcomes.into_iter().map(|outcome| outcome.map(|_| ())).collect())
    }

    async fn batch<K: Object>(
        &self,
        doing: &'static str,
        writes: Vec<Write>,
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        let targets: Vec<Target> = writes.iter().map(|w| written(w).clone()).collect();
        let all = Target::new(resource_of::<K>(), "", "");
        let outcomes = self.objects.batch(writes, &self.options).await.map_err(|s| failed(doing, &all, s))?;
        if outcomes.len() != targets.len() {
            return Err(failed(
                doing,
                &all,
                Status::internal("batch response has the wrong number of results"),
            ));
        }
        let pairs = outcomes.into_iter().zip(targets);
        Ok(pairs.map(|(outcome, target)| outcome.map_err(|s| failed(doing, &target, s))).collect())
    }
}

/// Returns the request target for an object.
pub fn target_of<K: Object>(object: &K) -> Target {
    let meta = object.metadata();
    let (namespace, name) = (meta.namespace.as_deref().unwrap_or(""), meta.name.as_deref().unwrap_or(""));
    Target::new(resource_of::<K>(), namespace, name)
}

/// Reads all pages of a list. Returns the objects and the resource version to watch from.
pub async fn list_all(
    objects: &dyn Objects,
    scope: &Scope,
    options: &ListOptions,
) -> Result<(Vec<Bytes>, String), Status> {
    let mut options = ListOptions { limit: limits::LIST_PAGE, ..options.clone() };
    let mut items = Vec::new();
    loop {
        let page = objects.list(scope, &options).await?;
        items.extend(page.items);
        if page.continue_token.is_empty() {
            return Ok((items, page.resource_version));
        }
        options.continue_token = page.continue_token;
        options.resource_version.clear();
    }
}

fn written(write: &Write) -> &Target {
    match write {
        Write::Create(target, _)
        | Write::Update(target, _)
        | Write::Patch(target, _, _)
        | Write::Delete(target, _) => target,
    }
}

fn failed(doing: &'static str, target: &Target, source: Status) -> Error {
    let mut what = target.scope.resource.group_resource().to_string();
    if !target.subresource.is_empty() {
        what = format!("{what}/{}", target.subresource);
    }
    for part in [&target.scope.namespace, &target.name] {
        if !part.is_empty() {
            what = format!("{what} {part}");
        }
    }
    Error::Api { doing, what, source: Box::new(source) }
}
