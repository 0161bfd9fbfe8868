//! Bound service account tokens.
//!
//! A token is valid only while its service account and its bound pod, Secret or Node, if any, exist.

use std::sync::Arc;

use api::GroupVersionResource;
use registry::{Caller, Encoded, Registry};
use serde_json::Value;

use super::{Claims, Kubernetes, LEEWAY_S, Reference, TokenError, legacy};
use crate::authn::Identity;

/// The revisions of a token's service account and bound objects. `None` if any of them is terminating,
/// because the token can then become invalid without a revision change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoundRevisions(Option<[i64; 4]>);

/// Returns the resource name, namespace and reference of each object that a token is bound to.
fn bound_references(about: &Kubernetes) -> [Option<(&'static str, &str, &Reference)>; 4] {
    let namespace = about.namespace.as_str();
    [
        Some(("serviceaccounts", namespace, &about.serviceaccount)),
        about.secret.as_ref().map(|secret| ("secrets", namespace, secret)),
        about.pod.as_ref().map(|pod| ("pods", namespace, pod)),
        // In the token of a pod, the node is only informational.
        about.node.as_ref().filter(|_| about.pod.is_none()).map(|node| ("nodes", "", node)),
    ]
}

/// Checks that every bound object still exists with the same UID. For a [`legacy`] token, checks that its
/// Secret still contains the token.
pub fn check(registry: &Registry, claims: &Claims, token: &str) -> Result<BoundRevisions, TokenError> {
    let legacy = legacy::is_legacy(claims).then_some(token);
    let mut seen = Some([0; 4]);
    for (at, object) in bound_references(&claims.kubernetes).into_iter().enumerate() {
        let Some((resource, namespace, wanted)) = object else { continue };
        let revision = validate_bound_object(registry, resource, namespace, wanted, legacy)?;
        seen = seen.zip(revision).map(|(mut all, revision)| {
            all[at] = revision;
            all
        });
    }
    Ok(BoundRevisions(seen))
}

/// Whether the bound objects still have the revisions at which they were validated.
pub fn is_unchanged(registry: &Registry, claims: &Claims, seen: BoundRevisions) -> bool {
    let about = &claims.kubernetes;
    let Some(revisions) = seen.0 else { return false };
    bound_references(about).into_iter().zip(revisions).all(|(object, revision)| {
        object.is_none_or(|(resource, namespace, wanted)| {
            find(registry, resource, namespace, &wanted.name).is_some_and(|o| o.revision == revision)
        })
    })
}

/// Looks up a core group object in the watch cache.
pub fn find(registry: &Registry, resource: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
    registry.cached(&GroupVersionResource::new("", "v1", resource))?.get(namespace, name).cloned()
}

/// Validates one bound object and returns its revision, or `None` if it is terminating.
fn validate_bound_object(
    registry: &Registry,
    resource: &str,
    namespace: &str,
    wanted: &Reference,
    legacy: Option<&str>,
) -> Result<Option<i64>, TokenError> {
    let gone = |what: &str| TokenError::Unbound(format!("{resource} {namespace}/{} {what}", wanted.name));
    let object = find(registry, resource, namespace, &wanted.name)
        .ok_or_else(|| gone("has been deleted, or cannot be looked up yet"))?;
    let decoded: Value =
        api::json::trusted::from_slice(&object.json.bytes()).map_err(|_| gone("cannot be read"))?;
    match legacy.filter(|_| resource == "secrets") {
        Some(token) if !legacy::contains_token(&decoded, token) => {
            return Err(gone("no longer holds the token"));
        }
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

fn deleted_since_s(object: &Value, now: jiff::Timestamp) -> Option<i64> {
    let marked = object.pointer("/metadata/deletionTimestamp")?.as_str()?;
    let marked: jiff::Timestamp = marked.parse().ok()?;
    Some(now.as_second() - marked.as_second())
}

/// Returns the service account user of a token.
pub fn identity(claims: &Claims) -> Identity {
    let about = &claims.kubernetes;
    let mut caller = Caller {
        user: api::identity::service_account_user(&about.namespace, &about.serviceaccount.name),
        uid: about.serviceaccount.uid.clone(),
        groups: api::identity::service_account_groups(&about.namespace),
        ..Caller::default()
    };
    let mut add_extra = |key: &str, value: &str| {
        if !value.is_empty() {
            caller.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        }
    };
    if !claims.jti.is_empty() {
        add_extra("credential-id", &format!("JTI={}", claims.jti));
    }
    if let Some(pod) = &about.pod {
        add_extra("pod-name", &pod.name);
        add_extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &about.node {
        add_extra("node-name", &node.name);
        add_extra("node-uid", &node.uid);
    }
    Identity { caller }.authenticated()
}
