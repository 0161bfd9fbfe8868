//! Bound service account tokens.
//!
//! A token lives as long as the objects it names: the account and, when bound, its pod or secret.

use std::sync::Arc;

use api::GroupVersionResource;
use registry::{Caller, Encoded, Registry};
use serde_json::Value;

use super::{Claims, Kubernetes, Reference, Refusal, legacy};
use crate::authn::Identity;

/// The revisions of the objects that a token names: account, secret, pod. None when one of them is being deleted, and time alone
/// ends the token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoundRevisions(Option<[i64; 3]>);

/// The objects that a token names: resource and reference.
fn named(about: &Kubernetes) -> [Option<(&'static str, &Reference)>; 3] {
    [
        Some(("serviceaccounts", &about.serviceaccount)),
        about.secret.as_ref().map(|secret| ("secrets", secret)),
        about.pod.as_ref().map(|pod| ("pods", pod)),
    ]
}

/// Checks that every object a token names still exists under the same UID; the Secret of a [`legacy`] token, that it holds the token.
pub fn check(registry: &Registry, claims: &Claims, token: &str) -> Result<BoundRevisions, Refusal> {
    let legacy = legacy::is_legacy(claims).then_some(token);
    let mut seen = Some([0; 3]);
    for (at, object) in named(&claims.kubernetes).into_iter().enumerate() {
        let Some((resource, wanted)) = object else { continue };
        let revision = alive(registry, resource, &claims.kubernetes.namespace, wanted, legacy)?;
        seen = seen.zip(revision).map(|(mut all, revision)| {
            all[at] = revision;
            all
        });
    }
    Ok(BoundRevisions(seen))
}

/// Whether the objects are just as they were when they were checked.
pub fn is_unchanged(registry: &Registry, claims: &Claims, seen: BoundRevisions) -> bool {
    let about = &claims.kubernetes;
    let Some(revisions) = seen.0 else { return false };
    named(about).into_iter().zip(revisions).all(|(object, revision)| {
        object.is_none_or(|(resource, wanted)| {
            find(registry, resource, &about.namespace, &wanted.name).is_some_and(|o| o.revision == revision)
        })
    })
}

/// An object of the core group, from the watch cache.
pub fn find(registry: &Registry, resource: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
    registry.cached(&GroupVersionResource::new("", "v1", resource))?.get(namespace, name).cloned()
}

/// The revision of an object that exists; none when it is being deleted.
fn alive(
    registry: &Registry,
    resource: &str,
    namespace: &str,
    wanted: &Reference,
    legacy: Option<&str>,
) -> Result<Option<i64>, Refusal> {
    let gone = |what: &str| Refusal::Unbound(format!("{resource} {namespace}/{} {what}", wanted.name));
    let object = find(registry, resource, namespace, &wanted.name)
        .ok_or_else(|| gone("has been deleted, or cannot be looked up yet"))?;
    let decoded: Value = serde_json::from_slice(&object.json.bytes()).map_err(|_| gone("cannot be read"))?;
    match legacy.filter(|_| resource == "secrets") {
        Some(token) if !legacy::is_held(&decoded, token) => return Err(gone("no longer holds the token")),
        None if object.uid != wanted.uid => {
            return Err(gone("has been replaced by another of the same name"));
        }
        Some(_) | None => {}
    }
    match deleted_since_s(&decoded, jiff::Timestamp::now()) {
        Some(seconds) if seconds > LEEWAY_S || legacy.is_some() => Err(gone("has been deleted")),
        Some(_) => Ok(None),
        None => Ok(Some(object.revision)),
    }
}

/// Seconds a token outlives the deletion mark of its object, so that a pod can shut down in order; upstream's.
const LEEWAY_S: i64 = 60;

fn deleted_since_s(object: &Value, now: jiff::Timestamp) -> Option<i64> {
    let marked = object.pointer("/metadata/deletionTimestamp")?.as_str()?;
    let marked: jiff::Timestamp = marked.parse().ok()?;
    Some(now.as_second() - marked.as_second())
}

/// The user a token stands for.
pub fn identity(claims: &Claims) -> Identity {
    let about = &claims.kubernetes;
    let mut caller = Caller {
        user: api::identity::service_account_user(&about.namespace, &about.serviceaccount.name),
        uid: about.serviceaccount.uid.clone(),
        groups: api::identity::service_account_groups(&about.namespace),
        ..Caller::default()
    };
    let mut say = |key: &str, value: &str| {
        caller.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
    };
    if !claims.jti.is_empty() {
        say("credential-id", &format!("JTI={}", claims.jti));
    }
    if let Some(pod) = &about.pod {
        say("pod-name", &pod.name);
        say("pod-uid", &pod.uid);
    }
    if let Some(node) = &about.node {
        say("node-name", &node.name);
        say("node-uid", &node.uid);
    }
    Identity { caller }.authenticated()
}
