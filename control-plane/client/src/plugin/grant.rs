//! Stores the rights of plugins as roles and bindings, and finds out when they are in force.
//!
//! Processes of two versions may declare different rights for one plugin. So only a leader removes anything, under its fence; everybody
//! else only adds. A leader writes its own rights at the start of its term.
//!
//! Rights in one namespace are a ClusterRole too, bound by a RoleBinding. A Role would belong to the administrators of that namespace, who
//! could empty it, bind it to themselves, and wait until it is filled again. Nothing that they can create is listed here.

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupVersionResource, Reason, Status,
    objects::{ListOptions, Objects, Scope, Target, Write, WriteOptions},
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::{Identity, Rights, rights::Rule};
use crate::{Client, backoff::Backoff, limits, typed::list_all};

const RBAC: &str = "rbac.authorization.k8s.io";
/// Label of the roles and bindings. Its value names the plugin, or its group.
const OWNER: &str = "kontiki.io/plugin";
/// Label of a ClusterRole that is bound in one namespace only. Its value is that namespace.
const BOUND_IN: &str = "kontiki.io/bound-in";

/// Rights for one identity.
pub(super) struct Grant {
    /// Name of the roles and bindings.
    pub(super) name: String,
    pub(super) identity: Identity,
    pub(super) rights: Rights,
}

/// Kind, namespace and name.
type Key = (&'static str, String, String);

/// Writes the grants of one plugin or group.
pub(super) struct Granter {
    /// With a fence, it also removes what is not wanted.
    client: Client,
    owner: String,
    wanted: BTreeMap<Key, Value>,
}

impl Granter {
    pub(super) fn new(client: Client, owner: &str, grants: &[&Grant]) -> Self {
        let wanted = grants.iter().flat_map(|grant| objects(owner, grant)).collect();
        Self { client, owner: owner.to_owned(), wanted }
    }

    /// Tries until the grants are stored. Cancels `tried` after the first attempt, whatever its outcome.
    async fn store(&self, tried: &CancellationToken) {
        let backoff = Backoff { first: limits::GRANT_RETRY_FIRST, max: limits::GRANT_RETRY_MAX };
        let (mut failures, mut has_warned) = (0u32, false);
        loop {
            let outcome = self.attempt().await;
            tried.cancel();
            let Err(error) = outcome else { return };
            failures = failures.saturating_add(1);
            // The first failures are races with other servers, and with the creation of kube-system.
            if !has_warned && is_refusal(&error) && backoff.after(failures) == limits::GRANT_RETRY_MAX {
                warn!(plugin = self.owner, %error, "cannot store the roles of a plugin; will keep trying");
                has_warned = true;
            }
            debug!(plugin = self.owner, %error, "cannot store the roles of a plugin");
            tokio::time::sleep(backoff.jittered(failures)).await;
        }
    }

    /// The same again and again, since somebody may delete a role or its namespace. Never returns.
    pub(super) async fn maintain(&self, tried: &CancellationToken) {
        loop {
            self.store(tried).await;
            tokio::time::sleep(limits::GRANT_CHECK_PERIOD).await;
        }
    }

    /// One batch, or no write if nothing has changed.
    pub(super) async fn attempt(&self) -> Result<(), Status> {
        let (roles, bindings, in_namespaces) = tokio::try_join!(
            self.list("ClusterRole"),
            self.list("ClusterRoleBinding"),
            self.role_bindings()
        )?;
        let mut stored: BTreeMap<Key, Value> =
            [roles, bindings, in_namespaces].into_iter().flatten().collect();
        for (key, wanted) in &self.wanted {
            // The role of a binding cannot be changed.
            if stored.get(key).is_some_and(|old| old["roleRef"] != wanted["roleRef"]) {
                self.write(&[Write::Delete(target(key), Bytes::new())]).await?;
                stored.remove(key);
            }
        }
        self.write(&self.plan(stored)).await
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

    /// The wanted RoleBindings that exist.
    async fn role_bindings(&self) -> Result<Vec<(Key, Value)>, Status> {
        let mut reads = Vec::new();
        for key in self.wanted.keys().filter(|key| key.0 == "RoleBinding") {
            reads.push(self.find(key.clone()));
        }
        Ok(futures::future::try_join_all(reads).await?.into_iter().flatten().collect())
    }

    async fn find(&self, key: Key) -> Result<Option<(Key, Value)>, Status> {
        let target = target(&key);
        match self.client.objects().get(&target).await {
            Ok(body) => Ok(Some((key, serde_json::from_slice(&body).map_err(Status::internal)?))),
            Err(absent) if absent.is(Reason::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Includes those of other owners, because a plugin may have changed its group.
    async fn list(&self, kind: &'static str) -> Result<Vec<(Key, Value)>, Status> {
        let scope = Scope { resource: resource(kind), namespace: String::new() };
        let options = ListOptions { label_selector: OWNER.to_owned(), ..ListOptions::default() };
        let (items, _) = list_all(&**self.client.objects(), &scope, &options).await?;
        let keyed = |body: &Bytes| -> Result<(Key, Value), Status> {
            let object: Value = serde_json::from_slice(body).map_err(Status::internal)?;
            let key = (kind, api::meta::namespace(&object).to_owned(), api::meta::name(&object).to_owned());
            Ok((key, object))
        };
        items.iter().map(keyed).collect()
    }

    fn plan(&self, mut stored: BTreeMap<Key, Value>) -> Vec<Write> {
        let is_leader = self.client.write_options().fence.is_some();
        let mut writes = Vec::new();
        for (key, wanted) in &self.wanted {
            let Some(old) = stored.remove(key) else {
                writes.push(Write::Create(target(key), wanted.to_string().into()));
                continue;
            };
            let is_binding = key.0.ends_with("Binding");
            let field = if is_binding { "subjects" } else { "rules" };
            // The server adds defaults to subjects.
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

/// A role and a binding for the cluster, and for each namespace.
fn objects(owner: &str, grant: &Grant) -> Vec<(Key, Value)> {
    let subject = match grant.identity.account() {
        Some((namespace, name)) => json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}),
        None => json!({"apiGroup": RBAC, "kind": "User", "name": grant.identity.name()}),
    };
    let (version, mut all) = (format!("{RBAC}/v1"), Vec::new());
    for (namespace, rules) in &grant.rights.rules {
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

/// Waits until the authorizer knows the rules of the grant. `objects` acts as its identity.
///
/// A webhook may refuse our roles until pods run, and pods need plugins. So a plugin whose rules stay missing goes on with the rights that it has.
pub(super) async fn wait_in_force(objects: &Arc<dyn Objects>, grant: &Grant) {
    let backoff = Backoff { first: limits::GRANT_RETRY_FIRST, max: limits::CAMPAIGN_RETRY_MAX };
    let (mut missing_since, mut failures) = (None, 0u32);
    for (namespace, rules) in &grant.rights.rules {
        loop {
            match review(&**objects, namespace).await {
                Ok(known) if rules.iter().all(|rule| known.contains(rule)) => break,
                Err(error) if !is_refusal(&error) => missing_since = None,
                Ok(_) | Err(_) => {
                    if missing_since.get_or_insert_with(Instant::now).elapsed() >= limits::GRANT_WAIT_MAX {
                        warn!(role = grant.name, namespace, "a plugin starts without all of its rights");
                        return;
                    }
                }
            }
            failures = failures.saturating_add(1);
            tokio::time::sleep(backoff.after(failures)).await;
        }
    }
}

/// The rules that the caller has in a namespace.
async fn review(objects: &dyn Objects, namespace: &str) -> Result<Vec<Rule>, Status> {
    let reviews = GroupVersionResource::new("authorization.k8s.io", "v1", "selfsubjectrulesreviews");
    // A review needs a namespace. The rules of the whole cluster hold in each.
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    let question = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview",
        "spec": {"namespace": namespace}});
    let target = Target::new(reviews, "", "");
    let answer = objects.create(&target, question.to_string().into(), &WriteOptions::default()).await?;
    let answer: Value = serde_json::from_slice(&answer).map_err(Status::internal)?;
    let lists = ["resourceRules", "nonResourceRules"].map(|field| answer["status"][field].as_array());
    Ok(lists.into_iter().flatten().flatten().filter_map(|rule| Rule::deserialize(rule).ok()).collect())
}

/// Whether the API has answered and said no.
fn is_refusal(status: &Status) -> bool {
    (400..429).contains(&status.code) || status.is_from_webhook()
}
