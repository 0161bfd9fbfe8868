//! Typed access: which resource a Rust type is, and the verbs with encoding and decoding around them.
//!
//! The types are k8s-openapi's, or made with `kube::CustomResource`. They drop fields they do not know, so whoever changes an object that users
//! write should [`Client::patch`] the fields it owns rather than replace the whole.

use std::sync::Arc;

use api::{
    GroupVersionResource, Status,
    objects::{Fence, ListOptions, Objects, PatchType, Scope, Target, Write, WriteOptions},
};
use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::Resource;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    Error,
    informer::{PartialObject, managed_fields},
    limits, refs, repair,
};

/// The Rust type of a resource: a type of k8s-openapi, or one made with `#[derive(kube::CustomResource)]`.
pub trait Object:
    Resource<DynamicType = ()> + Serialize + DeserializeOwned + Clone + std::fmt::Debug + Send + Sync + 'static
{
    /// Its metadata.
    fn metadata(&self) -> &ObjectMeta {
        Resource::meta(self)
    }

    /// Its metadata, to change it.
    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        Resource::meta_mut(self)
    }
}

impl<K> Object for K where
    K: Resource<DynamicType = ()>
        + Serialize
        + DeserializeOwned
        + Clone
        + std::fmt::Debug
        + Send
        + Sync
        + 'static
{
}

/// The resource of a type.
pub fn resource_of<K: Object>() -> GroupVersionResource {
    GroupVersionResource::new(&K::group(&()), &K::version(&()), &K::plural(&()))
}

/// Decodes an object. Zero values that the API leaves out and the type needs are filled in.
pub fn decode<K: DeserializeOwned>(body: &[u8]) -> Result<K, Error> {
    let what = || std::any::type_name::<K>().rsplit("::").next().unwrap_or("object").to_owned();
    // Checking the whole text once costs less than checking each of its strings.
    let parse = |json: &[u8]| -> Result<K, serde_json::Error> {
        serde_json::from_str(
            std::str::from_utf8(json).map_err(<serde_json::Error as serde::de::Error>::custom)?,
        )
    };
    let decoded = parse(body).or_else(|failure| match repair::repaired(body) {
        Some(repaired) => parse(&repaired),
        None => Err(failure),
    });
    decoded.map_err(|source| Error::Shape { doing: "decode", what: what(), source })
}

/// Encodes an object with its kind and apiVersion.
pub fn encode<K: Serialize>(object: &K) -> Result<Bytes, Error> {
    let what = || std::any::type_name::<K>().rsplit("::").next().unwrap_or("object").to_owned();
    serde_json::to_vec(object).map(Bytes::from).map_err(|source| Error::Shape {
        doing: "encode",
        what: what(),
        source,
    })
}

/// What happens to the objects that are owned by a deleted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// They are deleted afterwards.
    Background,
    /// They are deleted first.
    Foreground,
    /// They are left alone.
    Orphan,
}

impl Propagation {
    /// As `DeleteOptions` spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Background => "Background",
            Self::Foreground => "Foreground",
            Self::Orphan => "Orphan",
        }
    }
}

/// Conditions and manner of a deletion.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    /// Refuse unless the object still has this UID.
    pub uid: Option<String>,
    /// Refuse unless the object still has this resource version.
    pub resource_version: Option<String>,
    /// `None` leaves it to the resource's default.
    pub propagation: Option<Propagation>,
    /// Seconds until it is gone; `Some(0)` for at once.
    pub grace_seconds: Option<i64>,
}

impl Deletion {
    /// Requires the object to have this UID.
    pub fn of_uid(uid: &str) -> Self {
        Self { uid: Some(uid.to_owned()), ..Self::default() }
    }

    /// `DeleteOptions` as JSON.
    pub fn body(&self) -> Bytes {
        let mut options = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
        if self.uid.is_some() || self.resource_version.is_some() {
            options["preconditions"] = json!({});
        }
        if let Some(uid) = &self.uid {
            options["preconditions"]["uid"] = json!(uid);
        }
        if let Some(version) = &self.resource_version {
            options["preconditions"]["resourceVersion"] = json!(version);
        }
        if let Some(propagation) = self.propagation {
            options["propagationPolicy"] = json!(propagation.as_str());
        }
        if let Some(seconds) = self.grace_seconds {
            options["gracePeriodSeconds"] = json!(seconds);
        }
        Bytes::from(options.to_string())
    }
}

/// The verbs on typed objects. Cheap to clone. Every write carries the fence and field manager it was given.
#[derive(Clone)]
pub struct Client {
    objects: Arc<dyn Objects>,
    options: WriteOptions,
}

impl Client {
    /// Over any implementation of the verbs.
    pub fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects, options: WriteOptions::default() }
    }

    /// Writes are refused once this leadership is lost.
    pub fn fenced(mut self, fence: Option<Fence>) -> Self {
        self.options.fence = fence;
        self
    }

    /// Names who owns the fields written.
    pub fn managed_by(mut self, manager: &str) -> Self {
        self.options.field_manager = manager.to_owned();
        self
    }

    /// The verbs on encoded objects.
    pub fn objects(&self) -> &Arc<dyn Objects> {
        &self.objects
    }

    /// What every write is sent with.
    pub fn write_options(&self) -> &WriteOptions {
        &self.options
    }

    /// Reads one object.
    pub async fn get<K: Object>(&self, namespace: &str, name: &str) -> Result<K, Error> {
        let target = Target::new(resource_of::<K>(), namespace, name);
        decode(&self.objects.get(&target).await.map_err(|s| failed("get", &target, s))?)
    }

    /// Reads one object, or `None` if there is no such object.
    pub async fn find<K: Object>(&self, namespace: &str, name: &str) -> Result<Option<K>, Error> {
        match self.get(namespace, name).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads all objects of a namespace (empty: of the cluster) that match a label selector (empty: all).
    pub async fn list<K: Object>(&self, namespace: &str, label_selector: &str) -> Result<Vec<K>, Error> {
        let options = ListOptions { label_selector: label_selector.to_owned(), ..ListOptions::default() };
        self.list_with(namespace, &options).await
    }

    /// The same with further options, such as a field selector.
    pub async fn list_with<K: Object>(
        &self,
        namespace: &str,
        options: &ListOptions,
    ) -> Result<Vec<K>, Error> {
        let scope = Scope { resource: resource_of::<K>(), namespace: namespace.to_owned() };
        let (items, _) = list_all(&*self.objects, &scope, options).await.map_err(|s| {
            let target = Target { scope: scope.clone(), name: String::new(), subresource: String::new() };
            failed("list", &target, s)
        })?;
        items.iter().map(|body| decode(body)).collect()
    }

    /// Waits until the server has this resource. One that came with a new version of Kubernetes is served once the upgrade is
    /// finalized. The caller needs the right to list it. Cancel-safe.
    pub async fn until_served(&self, resource: &GroupVersionResource) {
        let scope = Scope { resource: resource.clone(), namespace: String::new() };
        let options = ListOptions { limit: 1, metadata_only: true, ..ListOptions::default() };
        while self.objects.list(&scope, &options).await.is_err() {
            tokio::time::sleep(limits::SERVED_POLL).await;
        }
    }

    /// Creates an object in the namespace its metadata names.
    pub async fn create<K: Object>(&self, object: &K) -> Result<K, Error> {
        let target = target_of(object);
        let body = self.objects.create(&target, encode(object)?, &self.options).await;
        decode(&body.map_err(|s| failed("create", &target, s))?)
    }

    /// Replaces an object; refused with a conflict if its resourceVersion is stale.
    pub async fn update<K: Object>(&self, object: &K) -> Result<K, Error> {
        self.replace(object, "").await
    }

    /// Replaces an object's status; refused with a conflict if its resourceVersion is stale.
    pub async fn update_status<K: Object>(&self, object: &K) -> Result<K, Error> {
        self.replace(object, "status").await
    }

    /// Replaces a subresource whose body is the object itself, such as `status` or `finalize`.
    pub async fn replace<K: Object>(&self, object: &K, subresource: &str) -> Result<K, Error> {
        let target = target_of(object).subresource(subresource);
        let body = self.objects.update(&target, encode(object)?, &self.options).await;
        decode(&body.map_err(|s| failed("update", &target, s))?)
    }

    /// Patches an object, or a subresource of it.
    pub async fn patch<K: Object>(
        &self,
        namespace: &str,
        name: &str,
        subresource: &str,
        kind: PatchType,
        patch: &Value,
    ) -> Result<K, Error> {
        let target = Target::new(resource_of::<K>(), namespace, name).subresource(subresource);
        let body = self.objects.patch(&target, kind, Bytes::from(patch.to_string()), &self.options).await;
        decode(&body.map_err(|s| failed("patch", &target, s))?)
    }

    /// JSON merge patch of an object.
    pub async fn merge<K: Object>(&self, namespace: &str, name: &str, patch: &Value) -> Result<K, Error> {
        self.patch(namespace, name, "", PatchType::Merge, patch).await
    }

    /// JSON merge patch of an object's own fields, refused if the object is not the one that was seen.
    pub async fn merge_seen<K: Object>(&self, seen: &K, mut patch: Value) -> Result<K, Error> {
        let meta = seen.metadata();
        patch["metadata"]["uid"] = Value::from(meta.uid.clone());
        patch["metadata"]["resourceVersion"] = Value::from(meta.resource_version.clone());
        self.merge(refs::namespace(seen), refs::name(seen), &patch).await
    }

    /// Deletes an object. That it does not exist is an error; see [`Error::is_not_found`].
    pub async fn delete<K: Object>(
        &self,
        namespace: &str,
        name: &str,
        deletion: &Deletion,
    ) -> Result<(), Error> {
        let target = Target::new(resource_of::<K>(), namespace, name);
        self.objects
            .delete(&target, deletion.body(), &self.options)
            .await
            .map_err(|s| failed("delete", &target, s))?;
        Ok(())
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

    /// Creates many objects in one call; each has its own outcome, in order.
    pub async fn create_many<K: Object>(&self, objects: &[K]) -> Result<Vec<Result<K, Error>>, Error> {
        let mut writes = Vec::with_capacity(objects.len());
        for object in objects {
            writes.push(Write::Create(target_of(object), encode(object)?));
        }
        let outcomes = self.batch::<K>("create", writes).await?;
        Ok(outcomes.into_iter().map(|outcome| outcome.and_then(|body| decode(&body))).collect())
    }

    /// Like [`Self::create_many`], for objects that are already encoded. Returns only their metadata, without managed fields.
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

    /// Deletes many objects of one namespace, named with their UIDs, in one call; each has its own outcome.
    pub async fn delete_many<K: Object>(
        &self,
        namespace: &str,
        doomed: &[(String, String)],
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let target = |name: &str| Target::new(resource_of::<K>(), namespace, name);
        let delete =
            |(name, uid): &(String, String)| Write::Delete(target(name), Deletion::of_uid(uid).body());
        let outcomes = self.batch::<K>("delete", doomed.iter().map(delete).collect()).await?;
        Ok(outcomes.into_iter().map(|outcome| outcome.map(|_| ())).collect())
    }

    /// Patches many objects, or a subresource of each, in one call; each has its own outcome, in order.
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
            return Err(failed(doing, &all, Status::internal("a batch has as many outcomes as writes")));
        }
        let pairs = outcomes.into_iter().zip(targets);
        Ok(pairs.map(|(outcome, target)| outcome.map_err(|s| failed(doing, &target, s))).collect())
    }
}

/// Where an object lives, by its type and metadata.
pub fn target_of<K: Object>(object: &K) -> Target {
    let meta = object.metadata();
    let (namespace, name) = (meta.namespace.as_deref().unwrap_or(""), meta.name.as_deref().unwrap_or(""));
    Target::new(resource_of::<K>(), namespace, name)
}

/// Reads all pages of a list; answers the objects and the resource version to watch from.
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
