//! ServiceAccount: assigns a service account to each pod, mounts its token, and restricts its Secrets.

use api::{Status, identity::ENFORCE_MOUNTABLE_SECRETS, meta, pointer::Pointer as _};
use serde_json::{Value, json};

use super::Request;
use crate::{
    clock, limits, references,
    strategy::rules::{items, text},
    tree::{items_mut, object_at, set, set_default},
};

/// The token mount path in containers.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// The token lifetime in seconds, as upstream. It exceeds an hour so that a token read hourly does not
/// expire.
const TOKEN_EXPIRATION_S: i64 = 3607;
const ROOT_CA: &str = "kube-root-ca.crt";

/// Sets the pod's service account and mounts the service account token.
pub(super) async fn apply(request: &Request<'_>, pod: &mut Value) -> Result<(), Status> {
    if references::is_mirror(pod) {
        return check_mirror(request, pod);
    }
    if text(pod, "/spec/serviceAccountName").is_empty() {
        set(pod, &["spec", "serviceAccountName"], "default");
        set(pod, &["spec", "serviceAccount"], "default");
    }
    let name = text(pod, "/spec/serviceAccountName").to_owned();
    let account = account(request, &name).await?;
    if mounts_token(pod, &account) {
        mount_token(pod);
    }
    if items(pod.at("/spec/imagePullSecrets")).next().is_none()
        && let Some(secrets) =
            account.get("imagePullSecrets").filter(|s| s.as_array().is_some_and(|s| !s.is_empty()))
    {
        set(pod, &["spec", "imagePullSecrets"], secrets.clone());
    }
    Ok(())
}

/// Checks the final pod, when it is created or gets ephemeral containers: its service account must exist, and
/// may restrict the Secrets that the pod uses.
pub(super) async fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let is_new = request.subresource().is_empty();
    if is_new && references::is_mirror(pod) {
        return check_mirror(request, pod);
    }
    let name = text(pod, "/spec/serviceAccountName");
    if name.is_empty() {
        let key = format!("{}/{}", request.namespace(), request.name());
        return Err(request.forbid(&format!("no service account specified for pod {key}")));
    }
    let account = account(request, name).await?;
    let is_enforced = matches!(
        meta::annotation(&account, ENFORCE_MOUNTABLE_SECRETS),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True")
    );
    match is_enforced.then(|| unlisted_secret(pod, &account, is_new)).flatten() {
        Some(secret) => Err(request.forbid(&format!(
            "secret {secret:?} is not allowed because service account {name} does not reference that secret"
        ))),
        None => Ok(()),
    }
}

/// Returns a Secret that the pod uses although its service account does not list it. As upstream, projected
/// volumes and the Secrets of storage drivers are not restricted.
fn unlisted_secret<'a>(pod: &'a Value, account: &Value, is_new: bool) -> Option<&'a str> {
    let unlisted = |list: &str, name: Option<&'a Value>| {
        name?.as_str().filter(|name| !items(account.get(list)).any(|listed| text(listed, "/name") == *name))
    };
    let spec = &pod["spec"];
    let lists: &[&str] = if is_new { &["initContainers", "containers"] } else { &["ephemeralContainers"] };
    let variables = lists.iter().flat_map(|list| items(spec.get(*list))).flat_map(|container| {
        let single = items(container.get("env")).map(|env| env.at("/valueFrom/secretKeyRef/name"));
        single.chain(items(container.get("envFrom")).map(|source| source.at("/secretRef/name")))
    });
    let of_new = |list: &str| items(spec.get(list).filter(|_| is_new));
    let volumes = of_new("volumes").map(|volume| volume.at("/secret/secretName"));
    volumes.chain(variables).find_map(|name| unlisted("secrets", name)).or_else(|| {
        of_new("imagePullSecrets").find_map(|secret| unlisted("imagePullSecrets", secret.get("name")))
    })
}

/// Rejects a mirror pod that references a service account or Secret, regardless of who creates the pod,
/// because its node would gain access to the referenced object. Mirror pods are not mutated.
fn check_mirror(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let named = references::of(pod);
    let names = |resource: &str| named.iter().any(|reference| reference.resource == resource);
    if names("serviceaccounts") {
        return Err(request.forbid("a mirror pod may not reference service accounts"));
    }
    if names("secrets") {
        return Err(request.forbid("a mirror pod may not reference secrets"));
    }
    let projected = items(pod.at("/spec/volumes")).flat_map(|v| items(v.at("/projected/sources")));
    if projected.into_iter().any(|source| source.get("serviceAccountToken").is_some_and(|t| !t.is_null())) {
        return Err(request.forbid("a mirror pod may not use ServiceAccountToken volume projections"));
    }
    Ok(())
}

async fn account(request: &Request<'_>, name: &str) -> Result<Value, Status> {
    let missing = || {
        let namespace = request.namespace();
        request.forbid(&format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        ))
    };
    // Retry, because the controller may not have created a new namespace's default service account yet.
    let attempts = if name == "default" { limits::ACCOUNT_LOOKUPS_MAX } else { 1 };
    for attempt in 0..attempts {
        if let Some(found) = request.find("", "serviceaccounts", request.namespace(), name).await? {
            return found.tree();
        }
        if attempt + 1 < attempts {
            tokio::time::sleep(limits::ACCOUNT_LOOKUP_PAUSE).await;
        }
    }
    Err(missing())
}

fn mounts_token(pod: &Value, account: &Value) -> bool {
    let as_bool = |value: Option<&Value>| value.and_then(Value::as_bool);
    as_bool(pod.at("/spec/automountServiceAccountToken"))
        .or_else(|| as_bool(account.get("automountServiceAccountToken")))
        .unwrap_or(true)
}

fn mount_token(pod: &mut Value) {
    let existing = items(pod.at("/spec/volumes"))
        .filter_map(|volume| volume.get("name")?.as_str())
        .find(|name| name.starts_with(VOLUME_PREFIX))
        .map(str::to_owned);
    let name = existing.clone().unwrap_or_else(|| format!("{VOLUME_PREFIX}{}", clock::name_suffix()));
    let mut used = false;
    for list in ["/spec/initContainers", "/spec/containers"] {
        for container in items_mut(pod, list) {
            if items(container.get("volumeMounts")).any(|mount| text(mount, "/mountPath") == MOUNT_PATH) {
                continue;
            }
            let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
            set_default(container, &["volumeMounts"], json!([]));
            if let Some(mounts) = container.get_mut("volumeMounts").and_then(Value::as_array_mut) {
                mounts.push(mount);
                used = true;
            }
        }
    }
    if !used || existing.is_some() {
        return;
    }
    if let Some(spec) = object_at(pod, &["spec"])
        && let Some(volumes) = spec.entry("volumes").or_insert_with(|| json!([])).as_array_mut()
    {
        volumes.push(token_volume(&name));
    }
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": TOKEN_EXPIRATION_S, "path": "token"}},
        {"configMap": {"name": ROOT_CA, "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [
            {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}
