//! Bootstrap objects: the system namespaces, default roles, priority classes and the `kubernetes` Service.
//!
//! All writes use the regular write path as `system:apiserver`. They are idempotent, and every server runs
//! them on every start.

mod api_services;
mod joining;
mod objects;
mod roles;
mod servers;

use api::{
    GroupVersionKind, GroupVersionResource, Reason, Status,
    objects::{Scope, Target},
};
use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

pub use servers::{publish_api, publish_dns, publish_servers, restore_servers};

use crate::{Apis, Caller, ListOptions, PatchBody, Registry, WriteOptions, limits};

fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kontiki".into(), ..WriteOptions::default() }
}

/// Creates missing bootstrap objects and repairs Service allocations. Safe to call from any server at any
/// time.
#[boxed]
pub async fn ensure(registry: &Registry) -> Result<(), Status> {
    registry.ready().await?;
    for object in objects::all(registry.options()) {
        if object["kind"] == "ServiceCIDR" {
            add_second_family(registry, &object).await?;
        }
        create_missing(registry, object).await?;
    }
    let apis = registry.options().apis;
    stream::iter(roles::all(apis, registry.catalog().version()).into_iter().chain(joining::all(apis)))
        .map(|object| reconcile_rbac(registry, object))
        .buffer_unordered(limits::BOOTSTRAP_PARALLEL)
        .try_collect::<()>()
        .await?;
    if apis == Apis::Kubernetes && registry.options().default_storage_class {
        create_first(registry, "storage.k8s.io", "storageclasses", objects::storage_classes()).await?;
    }
    if apis == Apis::Kubernetes && registry.options().default_ingress_class {
        create_first(registry, "networking.k8s.io", "ingressclasses", vec![objects::ingress_class()]).await?;
    }
    publish_versions(registry).await?;
    registry.repair_claims_unreported().await.map(drop)
}

/// Recreates the system namespaces, the default ServiceCIDR and the token tracking ConfigMap if they are missing,
/// and reports the state of that ServiceCIDR. Servers call this periodically.
#[boxed]
pub async fn restore(registry: &Registry) -> Result<(), Status> {
    let mut all = objects::all(registry.options());
    all.retain(|object| object["kind"] == "Namespace" || object["kind"] == "ServiceCIDR");
    for object in &all {
        servers::create_absent(registry, object.clone()).await?;
    }
    restore_token_tracking(registry).await?;
    let Some(cidr) = all.iter().find(|object| object["kind"] == "ServiceCIDR") else { return Ok(()) };
    report_service_cidr(registry, cidr).await
}

/// Marks the default ServiceCIDR as ready if it has the configured ranges, and records a warning otherwise.
async fn report_service_cidr(registry: &Registry, wanted: &Value) -> Result<(), Status> {
    let target = target_of(registry, wanted)?;
    let mut stored: Value = api::json::from_slice(&registry.get(&target, "").await?).unwrap_or_default();
    if api::meta::is_terminating(&stored) {
        return Ok(());
    }
    let now = crate::clock::now();
    if stored["spec"]["cidrs"] != wanted["spec"]["cidrs"] {
        return servers::create_absent(registry, objects::inconsistent_cidr_event(&stored, wanted, &now))
            .await;
    }
    let mut conditions = stored["status"]["conditions"].as_array().cloned().unwrap_or_default();
    if conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] != "Unknown") {
        return Ok(());
    }
    conditions.retain(|condition| condition["type"] != "Ready");
    conditions.push(json!({"type": "Ready", "status": "True", "reason": "", "lastTransitionTime": now,
        "message": "Kubernetes default Service CIDR is ready"}));
    stored["status"] = json!({"conditions": conditions});
    registry
        .update(&Caller::server(), &target.subresource("status"), stored, &write_options())
        .await
        .map(drop)
}

/// Creates the token tracking ConfigMap, or resets a `since` that is not a date.
async fn restore_token_tracking(registry: &Registry) -> Result<(), Status> {
    let wanted = objects::token_tracking(&crate::clock::now());
    let target = target_of(registry, &wanted)?;
    let stored: Value = match registry.get(&target, "").await {
        Err(status) if status.is(Reason::NotFound) => return servers::create_absent(registry, wanted).await,
        found => api::json::from_slice(&found?).unwrap_or_default(),
    };
    if stored["data"]["since"].as_str().is_some_and(|since| since.parse::<jiff::civil::Date>().is_ok()) {
        return Ok(());
    }
    let written =
        registry.patch(&Caller::server(), &target, PatchBody::Merge(wanted), &write_options()).await;
    unless_refused(&target.name, written.map(drop))
}

/// Extends the default ServiceCIDR of a single-stack cluster that was restarted as dual stack.
async fn add_second_family(registry: &Registry, wanted: &Value) -> Result<(), Status> {
    let cidrs = &wanted["spec"]["cidrs"];
    if cidrs.get(1).is_none() {
        return Ok(());
    }
    let target = target_of(registry, wanted)?;
    let mut stored: Value = match registry.get(&target, "").await {
        Err(status) if status.is(Reason::NotFound) => return Ok(()),
        found => api::json::from_slice(&found?).unwrap_or_default(),
    };
    if stored["spec"]["cidrs"] != json!([cidrs[0]]) {
        return Ok(());
    }
    stored["spec"]["cidrs"] = cidrs.clone();
    // Other servers may be making the same change, so the update is unconditional.
    crate::tree::take(&mut stored, &["metadata", "resourceVersion"]);
    let written = registry.update(&Caller::server(), &target, stored, &write_options()).await;
    unless_refused(&target.name, written.map(drop))
}

/// Creates a default role or binding, or adds the rules and subjects that this version needs.
async fn reconcile_rbac(registry: &Registry, wanted: Value) -> Result<(), Status> {
    let target = target_of(registry, &wanted)?;
    let find = |name: &str| {
        let cached = registry.cached(&target.scope.resource);
        let stored = cached.and_then(|all| all.get(&target.scope.namespace, name).cloned());
        stored.map(|stored| stored.tree()).transpose()
    };
    let written = match find(&target.name)? {
        None => {
            let origin = roles::origin(&wanted).map(find).transpose()?.flatten();
            create_missing(registry, roles::inherit(wanted, origin)).await
        }
        Some(stored) if roles::must_be_replaced(&stored, &wanted) => {
            replace(registry, &target, &stored, wanted).await
        }
        Some(stored) => match roles::add_missing(&stored, &wanted) {
            Some(new) => registry.update(&Caller::server(), &target, new, &write_options()).await.map(drop),
            None => Ok(()),
        },
    };
    unless_refused(&target.name, written)
}

/// Deletes `stored` and creates `wanted`. Other servers may be doing the same.
async fn replace(registry: &Registry, target: &Target, stored: &Value, wanted: Value) -> Result<(), Status> {
    let (server, options) = (Caller::server(), write_options());
    let deletion = json!({"preconditions": {"uid": api::meta::uid(stored)}});
    match registry.delete(&server, target, deletion, &options).await {
        Err(status) if !status.is(Reason::NotFound) => return Err(status),
        Ok(_) | Err(_) => {}
    }
    match registry.create(&server, target, wanted, &options).await {
        Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Logs and ignores the rejection of a bootstrap write by a policy or webhook, so that the rejection cannot
/// block server startup. The write is retried at the next start.
fn unless_refused(name: &str, written: Result<(), Status>) -> Result<(), Status> {
    match written {
        Err(why) if matches!(why.code, 400 | 403 | 422) || why.is_from_webhook() => {
            tracing::warn!(name, %why, "a bootstrap object was rejected");
            Ok(())
        }
        written => written,
    }
}

/// Creates the default StorageClasses or IngressClass, but only if no class of that kind exists. Users who
/// have their own classes may have deleted the defaults deliberately.
async fn create_first(
    registry: &Registry,
    group: &str,
    plural: &str,
    defaults: Vec<Value>,
) -> Result<(), Status> {
    let classes = GroupVersionResource::new(group, "v1", plural);
    let all = Scope { resource: classes, namespace: String::new() };
    if registry.list(&all, &ListOptions { limit: 1, ..ListOptions::default() }).await?.items.is_empty() {
        for class in defaults {
            create_missing(registry, class).await?;
        }
    }
    Ok(())
}

async fn publish_versions(registry: &Registry) -> Result<(), Status> {
    let resource = GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
    // Populate the cache so that existing APIServices are skipped.
    let stored =
        registry.list(&Scope { resource, namespace: String::new() }, &ListOptions::default()).await?;
    let all = api_services::all(&registry.catalog());
    for wanted in &all {
        let Some(stored) = stored.items.iter().find(|one| one.name == api::meta::name(wanted)) else {
            continue;
        };
        if let Some(patch) = api_services::restoring_patch(&stored.tree()?, wanted) {
            let target = target_of(registry, wanted)?;
            let written =
                registry.patch(&Caller::server(), &target, PatchBody::Merge(patch), &write_options()).await;
            unless_refused(&target.name, written.map(drop))?;
        }
    }
    create_all(registry, all).await
}

/// Recreates the deleted APIServices of a locally served group.
#[boxed]
pub async fn restore_api_services(registry: &Registry, group: &str) -> Result<(), Status> {
    let mut services = api_services::all(&registry.catalog());
    services.retain(|service| service["spec"]["group"] == group);
    create_all(registry, services).await
}

fn target_of(registry: &Registry, object: &Value) -> Result<Target, Status> {
    let text = |field: &str| object.get(field).and_then(Value::as_str).unwrap_or("");
    let kind = GroupVersionKind::from_api_version(text("apiVersion"), text("kind"));
    let catalog = registry.catalog();
    let row = catalog.by_kind(&kind).ok_or_else(Status::no_such_resource)?;
    Ok(Target::new(row.gvr(), api::meta::namespace(object), api::meta::name(object)))
}

/// Creates the missing objects concurrently, so that their commits are batched.
async fn create_all(registry: &Registry, objects: Vec<Value>) -> Result<(), Status> {
    stream::iter(objects)
        .map(|object| create_missing(registry, object))
        .buffer_unordered(limits::BOOTSTRAP_PARALLEL)
        .try_collect()
        .await
}

async fn create_missing(registry: &Registry, object: Value) -> Result<(), Status> {
    let target = target_of(registry, &object)?;
    // Checking the cache saves about a hundred transactions when a server starts in an existing cluster.
    if let Some(snapshot) = registry.cached(&target.scope.resource)
        && snapshot.get(&target.scope.namespace, &target.name).is_some()
    {
        return Ok(());
    }
    match registry.create(&Caller::server(), &target, object, &write_options()).await {
        Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}
