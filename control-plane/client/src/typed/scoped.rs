//! Requests for the objects of one type, in one namespace or in the whole cluster.

use std::marker::PhantomData;

use api::objects::{ListOptions, PatchType, Target};
use k8s_openapi::NamespaceResourceScope;
use serde_json::Value;

use super::{Client, DeleteParams, ListParams, Object, decode, failed, list_all, resource_of};
use crate::Error;

/// The objects of type `K` in one scope, from [`Client::all`] or [`Client::namespaced`].
///
/// Requests for a missing object fail with [`Error::is_not_found`]. [`Error`] describes the other failures.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::ConfigMap;
/// # use kontiki_client::ListParams;
/// # let client = kontiki_client::Client::new(std::sync::Arc::new(kontiki_client::fake::Objects::new()));
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// # client.create(&map).await?;
/// let maps = client.namespaced::<ConfigMap>("shop");
/// let on_sale = ListParams::default().labels("sale=true");
/// assert_eq!(maps.list_with(&on_sale).await?.len(), 0);
/// maps.merge("prices", &serde_json::json!({"metadata": {"labels": {"sale": "true"}}})).await?;
/// assert_eq!(client.all::<ConfigMap>().list_with(&on_sale).await?.len(), 1);
/// maps.delete("prices").await?;
/// assert_eq!(maps.get_opt("prices").await?, None);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Api<'a, K> {
    client: &'a Client,
    namespace: &'a str,
    needs_namespace: bool,
    kind: PhantomData<fn() -> K>,
}

impl<K: Clone> Copy for Api<'_, K> {}

impl Client {
    /// Selects the objects of a cluster-scoped type. For a namespaced type, it selects all namespaces, which
    /// can only be listed.
    pub fn all<K: Object>(&self) -> Api<'_, K> {
        self.scoped("")
    }

    /// Selects the objects in one namespace. Does not compile for a cluster-scoped type. Requests fail if
    /// `namespace` is empty.
    pub fn namespaced<'a, K: Object<Scope = NamespaceResourceScope>>(
        &'a self,
        namespace: &'a str,
    ) -> Api<'a, K> {
        Api { needs_namespace: true, ..self.scoped(namespace) }
    }

    /// Selects the scope of an object, for code that is generic over cluster-scoped and namespaced types.
    /// Take `namespace` from [`refs::namespace`](crate::refs::namespace) or an
    /// [`ObjectKey`](crate::ObjectKey).
    pub fn scoped<'a, K: Object>(&'a self, namespace: &'a str) -> Api<'a, K> {
        Api { client: self, namespace, needs_namespace: false, kind: PhantomData }
    }
}

impl<K: Object> Api<'_, K> {
    /// Reads one object.
    pub async fn get(self, name: &str) -> Result<K, Error> {
        let target = self.target(name);
        decode(&self.client.objects.get(&target).await.map_err(|s| failed("get", &target, s))?)
    }

    /// Reads one object, or `None` if there is no such object.
    pub async fn get_opt(self, name: &str) -> Result<Option<K>, Error> {
        match self.get(name).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Lists all objects, reading as many pages as needed.
    pub async fn list(self) -> Result<Vec<K>, Error> {
        self.list_with(&ListParams::default()).await
    }

    /// Lists the objects that match a label selector, such as `app=web`.
    pub async fn list_labeled(self, selector: &str) -> Result<Vec<K>, Error> {
        self.list_with(&ListParams::default().labels(selector)).await
    }

    /// Lists the objects that match the selectors.
    pub async fn list_with(self, params: &ListParams) -> Result<Vec<K>, Error> {
        let ListParams { labels: label_selector, fields: field_selector } = params.clone();
        let options = ListOptions { label_selector, field_selector, ..ListOptions::default() };
        let target = self.target("");
        if self.needs_namespace && self.namespace.is_empty() {
            return Err(failed("list", &target, api::Status::bad_request("the namespace is empty")));
        }
        let listed = list_all(&*self.client.objects, &target.scope, &options).await;
        let (items, _) = listed.map_err(|s| failed("list", &target, s))?;
        items.iter().map(|body| decode(body)).collect()
    }

    /// Patches an object. Server-side apply requires a [field manager](Client::managed_by).
    pub async fn patch(self, name: &str, kind: PatchType, patch: &Value) -> Result<K, Error> {
        self.patch_subresource("", name, kind, patch).await
    }

    /// Patches an object's status.
    pub async fn patch_status(self, name: &str, kind: PatchType, patch: &Value) -> Result<K, Error> {
        self.patch_subresource("status", name, kind, patch).await
    }

    /// Patches a subresource whose body is the object itself, such as a pod's `resize`.
    pub async fn patch_subresource(
        self,
        subresource: &str,
        name: &str,
        kind: PatchType,
        patch: &Value,
    ) -> Result<K, Error> {
        let (Client { objects, options }, target) = (self.client, self.target(name).subresource(subresource));
        let body = objects.patch(&target, kind, patch.to_string().into(), options).await;
        decode(&body.map_err(|s| failed("patch", &target, s))?)
    }

    /// Applies a JSON merge patch to an object.
    pub async fn merge(self, name: &str, patch: &Value) -> Result<K, Error> {
        self.patch(name, PatchType::Merge, patch).await
    }

    /// Applies a JSON merge patch, such as `{"status": {"ready": true}}`, to an object's status.
    pub async fn merge_status(self, name: &str, patch: &Value) -> Result<K, Error> {
        self.patch_status(name, PatchType::Merge, patch).await
    }

    /// Deletes an object. Finalizers or a grace period can keep it after this returns.
    pub async fn delete(self, name: &str) -> Result<(), Error> {
        self.delete_with(name, &DeleteParams::default()).await
    }

    /// Like [`Self::delete`], with options. Fails with a conflict if a precondition does not hold.
    pub async fn delete_with(self, name: &str, params: &DeleteParams) -> Result<(), Error> {
        let target = self.target(name);
        let body = self.client.objects.delete(&target, params.body(), &self.client.options).await;
        body.map(drop).map_err(|s| failed("delete", &target, s))
    }

    fn target(self, name: &str) -> Target {
        Target::new(resource_of::<K>(), self.namespace, name)
    }
}
