//! Stores plugin permissions as RBAC roles and bindings, and waits for them to take effect.
//!
//! Different versions of a plugin may declare different permissions. So that they do not undo each other's
//! changes, only the elected leader removes RBAC rules, using writes that carry its fencing token. Other
//! processes only add rules. A leader writes its own permissions when it is elected.
//!
//! Namespaced permissions also use a ClusterRole, bound by a RoleBinding. If they used a Role, a namespace
//! administrator could escalate privileges by removing the Role's rules, binding it to their own user, and
//! waiting for the rules to be restored. This module never lists resources that namespace administrators can
//! create.

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupVersionResource, Reason, Status,
    objects::{ListOptions, Objects, Scope, Target, Write, WriteOptions},
};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::{Identity, Permissions, permissions::Rule};
use crate::{Client, limits, typed::list_all};

const RBAC: &str = "rbac.authorization.k8s.io";
/// Label on roles and bindings that names the owning plugin or plugin group.
const OWNER: &str = "kontiki.io/plugin";
/// Label on a ClusterRole that is bound in only one namespace. The value is that namespace.
const BOUND_IN: &str = "kontiki.io/bound-in";

/// The permissions granted to one identity.
pub(super) struct Grant {
    /// Name of the roles and bindings.
    pub(super) name: String,
    pub(super) identity: Identity,
    pub(super) permissions: Permissions,
}

/// The kind, namespace and name of an RBAC role or binding.
type Key = (&'static str, String, String);

/// Writes the RBAC roles and bindings for one plugin or plugin group.
pub(super) struct Granter {
    /// The client used for writes. If it has a leader's fencing token, stale rules and objects are also
    /// removed.
    client: Client,
    owner: String,
    grants: Vec<Arc<Grant>>,
}

impl Granter {
    pub(super) fn new(client: Client, owner: &str, grants: Vec<Arc<Grant>>) -> Self {
        Self { client, owner: owner.to_owned(), grants }
    }

    /// Retries until the roles and bindings are stored. Cancels `tried` after the first attempt, even if it
    /// fails.
    async fn store(&self, tried: &CancellationToken) {
        let (mut backoff, mut has_warned) = (limits::GRANT_RETRY.backoff(), false);
        loop {
            let outcome = self.attempt().await;
            tried.cancel();
            let Err(error) = outcome else { return };
            // Do not warn about early failures, which come from races with other servers or with the creation
            // of `kube-system`.
            if !has_warned
                && is_refusal(&error)
                && backoff.failures() >= limits::GRANT_FAILURES_BEFORE_WARNING
            {
                warn!(plugin = self.owner, %error, "cannot store the roles of a plugin; will keep trying");
                has_warned = true;
            }
            debug!(plugin = self.owner, %error, "cannot store the roles of a plugin");
            backoff.wait().await;
        }
    }

    /// Periodically restores the plugins' roles and bindings, in case they or their namespace are deleted.
    /// Never returns.
    pub(super) async fn maintain(&self, tried: &CancellationToken) {
        loop {
            self.store(tried).await;
            tokio::time::sleep(limits::GRANT_CHECK_PERIOD).await;
        }
    }

    /// Reconciles the roles and bindings once. Writes nothing if they are up to date.
    pub(super) async fn attempt(&self) -> Result<(), Status> {
        // The controllers' objects take almost a megabyte, so they are not kept between attempts.
        let desired: BTreeMap<Key, Value> =
            self.grants.iter().flat_map(|grant| objects(&self.owner, grant)).collect();
        let (roles, bindings, in_namespaces) = tokio::try_join!(
            self.list("ClusterRole"),
            self.list("ClusterRoleBinding"),
            self.role_bindings(&desired)
        )?;
        let mut stored: BTreeMap<Key, Value> =
            [roles, bindings, in_namespaces].into_iter().flatten().collect();
        for (key, wanted) in &desired {
            // A binding's `roleRef` is immutable, so delete and recreate the binding to change it.
            if stored.get(key).is_some_and(|old| old["roleRef"] != wanted["roleRef"]) {
                self.write(&[Write::Delete(target(key), Bytes::new())]).await?;
                stored.remove(key);
            }
        }
        self.write(&self.plan(&desired, stored)).await
    }

    async fn write(&self, writes: &[Write]) -> Result<(), Status> {
        for batch in writes.chunks(limits::GRANT_BATCH_MAX) {
            let outcomes = self.client.objects().batch(batch.to_vec(), self.client.write_options()).await?;
            for (write, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    Err(gone) if gone.is(Reason::NotFound) && matches!(write, Write::Delete(..)) => {}
                    outcome => drop(outcome?),
                }
            }
        }
        Ok(())
    }

    /// Reads the desired RoleBindings, skipping any that do not exist yet.
    async fn role_bindings(&self, desired: &BTreeMap<Key, Value>) -> Result<Vec<(Key, Value)>, Status> {
        let mut reads = Vec::new();
        for key in desired.keys().filter(|key| key.0 == "RoleBinding") {
            reads.push(self.find(key.clone()));
        }
        Ok(futures::future::try_join_all(reads).await?.into_iter().flatten().collect())
    }

    async fn find(&self, key: Key) -> Result<Option<(Key, Value)>, Status> {
        let target = target(&key);
        match self.client.objects().get(&target).await {
            Ok(body) => Ok(Some((key, api::json::from_slice(&body).map_err(Status::internal)?))),
            Err(absent) if absent.is(Reason::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists the RBAC objects of this kind for all plugins, not only for this plugin group, because a plugin
    /// may have moved between groups.
    async fn list(&self, kind: &'static str) -> Result<Vec<(Key, Value)>, Status> {
        let scope = Scope { resource: resource(kind), namespace: String::new() };
        let options = ListOptions { label_selector: OWNER.to_owned(), ..ListOptions::default() };
        let (items, _) = list_all(&**self.client.objects(), &scope, &options).await?;
        let keyed = |body: &Bytes| -> Result<(Key, Value), Status> {
            let object: Value = api::json::from_slice(body).map_err(Status::internal)?;
            let key = (kind, api::meta::namespace(&object).to_owned(), api::meta::name(&object).to_owned());
            Ok((key, object))
        };
        items.iter().map(keyed).collect()
    }

    fn plan(&self, desired: &BTreeMap<Key, Value>, mut stored: BTreeMap<Key, Value>) -> Vec<Write> {
        let is_leader = self.client.write_options().fence.is_some();
        let mut writes = Vec::new();
        for (key, wanted) in desired {
            let Some(old) = stored.remove(key) else {
                writes.push(Write::Create(target(key), wanted.to_string().into()));
                continue;
            };
            let is_binding = key.0.ends_with("Binding");
            let field = if is_binding { "subjects" } else { "rules" };
            // Compare subjects only by kind, namespace and name, because the server defaults other fields.
            let is_same = |one: &Value, other: &Value| match is_binding {
                true => ["kind", "namespace", "name"].into_iter().all(|part| one[part] == other[part]),
                false => one == other,
            };
            let needed = wanted[field].as_array().map_or(&[][..], Vec::as_slice);
            let mut entries = old[field].as_array().cloned().unwrap_or_default();
            entries.retain(|entry| !is_leader || needed.iter().any(|other| is_same(entry, other)));
            for entry in needed {
                if !entries.iter().any(|other| is_same(entry, other)) {
                    entries.push(entry.clone());
                }
            }
            let mut new = old.clone();
            new[field] = Value::Array(entries);
            if is_leader {
                new["metadata"]["labels"][OWNER] = Value::from(self.owner.as_str());
            }
            if new != old {
                (new["apiVersion"], new["kind"]) = (wanted["apiVersion"].clone(), wanted["kind"].clone());
                writes.push(Write::Update(target(key), new.to_string().into()));
            }
        }
        stored.retain(|_, object| is_leader && api::meta::label(object, OWNER) == Some(self.owner.as_str()));
        for (key, object) in &stored {
            writes.push(Write::Delete(target(key), Bytes::new()));
            if let Some(namespace) = api::meta::label(object, BOUND_IN) {
                writes.push(Write::Delete(
                    Target::new(resource("RoleBinding"), namespace, &key.2),
                    Bytes::new(),
                ));
            }
        }
        writes
    }
}

fn target(key: &Key) -> Target {
    Target::new(resource(key.0), &key.1, &key.2)
}

fn resource(kind: &str) -> GroupVersionResource {
    GroupVersionResource::new(RBAC, "v1", &format!("{}s", kind.to_ascii_lowercase()))
}

/// Builds a role and a binding for the cluster-wide rules, and another pair for each namespace.
fn objects(owner: &str, grant: &Grant) -> Vec<(Key, Value)> {
    let subject = match grant.identity.account() {
        Some((namespace, name)) => json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}),
        None => json!({"apiGroup": RBAC, "kind": "User", "name": grant.identity.name()}),
    };
    let (version, mut all) = (format!("{RBAC}/v1"), Vec::new());
    for (namespace, rules) in &grant.permissions.rules {
        let name =
            if namespace.is_empty() { grant.name.clone() } else { format!("{}:{namespace}", grant.name) };
        let mut of_role = json!({"name": name, "labels": {OWNER: owner}});
        let (mut of_binding, mut binding) = (of_role.clone(), "ClusterRoleBinding");
        if !namespace.is_empty() {
            of_role["labels"][BOUND_IN] = Value::from(namespace.as_str());
            of_binding["namespace"] = Value::from(namespace.as_str());
            binding = "RoleBinding";
        }
        all.push((
            ("ClusterRole", String::new(), name.clone()),
            json!({"apiVersion": version, "kind": "ClusterRole", "metadata": of_role, "rules": rules}),
        ));
        all.push((
            (binding, namespace.clone(), name.clone()),
            json!({"apiVersion": version, "kind": binding, "metadata": of_binding, "subjects": [subject],
                "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": name}}),
        ));
    }
    all
}

/// Waits until the API server's authorizer honors the RBAC rules in `grant`. `objects` must authenticate as
/// the user that receives them.
///
/// After a timeout, the plugin starts even if some permissions are missing. This avoids a deadlock: an
/// admission webhook may block role writes until its own pods run, and those pods need the plugins in order
/// to start.
pub(super) async fn wait_until_effective(objects: &Arc<dyn Objects>, grant: &Grant) {
    let (mut missing_since, mut backoff) = (None, retry::STARTUP.up_to(retry::FAILOVER.max()).backoff());
    for (namespace, rules) in &grant.permissions.rules {
        loop {
            match review(&**objects, namespace).await {
                Ok(known) if rules.iter().all(|rule| known.contains(rule)) => break,
                Err(error) if !is_refusal(&error) => missing_since = None,
                Ok(_) | Err(_) => {
                    if missing_since.get_or_insert_with(Instant::now).elapsed() >= limits::GRANT_WAIT_MAX {
                        warn!(
                            role = grant.name,
                            namespace, "starting a plugin without all of its permissions"
                        );
                        return;
                    }
                }
            }
            backoff.wait().await;
        }
    }
}

/// Returns the permissions that the user of `objects` has in a namespace, using a SelfSubjectRulesReview.
async fn review(objects: &dyn Objects, namespace: &str) -> Result<Vec<Rule>, Status> {
    let reviews = GroupVersionResource::new("authorization.k8s.io", "v1", "selfsubjectrulesreviews");
    // A rules review requires a namespace. Any namespace will do for cluster-wide rules, because they apply
    // in all namespaces.
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    let request = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview",
        "spec": {"namespace": namespace}});
    let target = Target::new(reviews, "", "");
    let response = objects.create(&target, request.to_string().into(), &WriteOptions::default()).await?;
    let response: Value = api::json::from_slice(&response).map_err(Status::internal)?;
    let lists = ["resourceRules", "nonResourceRules"].map(|field| response["status"][field].as_array());
    Ok(lists
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|rule| api::json::from_tree::<Rule>(rule).ok())
        .collect())
}

/// Whether the API server rejected the request, as opposed to being unavailable.
fn is_refusal(status: &Status) -> bool {
    (400..429).contains(&status.code) || status.is_from_webhook()
}
