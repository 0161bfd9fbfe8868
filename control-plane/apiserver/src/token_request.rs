//! `POST .../serviceaccounts/<name>/token`: issues a signed token for a TokenRequest.

use std::sync::LazyLock;

use api::{
    GroupVersionResource, Status, identity, meta, objects::Target, pointer::items, scan::Selection,
    status::Cause,
};
use registry::{Registry, WriteOptions, references};
use serde_json::{Value, json};

use crate::{
    authn::{
        Identity,
        review::strings,
        token::{Claims, Issuer, Kubernetes, Reference, legacy::LegacyClaims},
    },
    authz::Authorizer,
    limits,
    request::Attributes,
};

/// The audit annotation that links a TokenRequest to the requests that use its token.
const ISSUED_CREDENTIAL: &str = "authentication.kubernetes.io/issued-credential-id";

/// The fields that this module reads from pods, Secrets, ServiceAccounts and Nodes.
static FIELDS: LazyLock<Selection> = LazyLock::new(|| {
    let paths = [
        "metadata.annotations",
        "metadata.name",
        "metadata.namespace",
        "metadata.uid",
        "spec.nodeName",
        "spec.serviceAccountName",
        "spec.volumes",
        "type",
    ];
    Selection::only(paths.map(|path| path.split('.')))
});

/// Handles a TokenRequest for the service account `target`. Returns the response and any warnings.
pub async fn issue(
    registry: &Registry,
    authorizer: &Authorizer,
    issuer: &Issuer,
    requester: &Identity,
    target: &Target,
    body: Value,
    options: &WriteOptions,
) -> Result<(Value, Vec<String>), Status> {
    let (namespace, name) = (target.scope.namespace.as_str(), target.name.as_str());
    let account = read(registry, "serviceaccounts", namespace, name, "").await?;
    check_account(&body, &account)?;
    let requested = body.get("spec").cloned().unwrap_or_default();
    let is_legacy = meta::annotation(&body, identity::LEGACY_TOKEN).is_some();
    let body = if is_legacy { as_legacy(body, issuer) } else { with_defaults(body, issuer) };
    let (body, warnings) = registry.admit_token_request(&requester.caller, target, body, options).await?;
    let spec = body.get("spec").cloned().unwrap_or_default();
    let ttl_s = lifetime_s(name, &spec)?;
    let mut about = Kubernetes {
        namespace: namespace.into(),
        serviceaccount: Reference { name: name.into(), uid: meta::uid(&account).into() },
        ..Kubernetes::default()
    };
    // A node must not learn from the error whether a Secret exists.
    let bound =
        spec.get("boundObjectRef").filter(|bound| requester.node().is_none() || bound["kind"] == "Pod");
    let pod = bind(registry, &mut about, name, bound).await?;
    if let Some(node) = requester.node() {
        // A node is accountable for the audiences that it requested, not for those set by admission.
        let refused =
            refusal_of_node(registry, authorizer, requester, node, &about, pod.as_ref(), &requested).await;
        if let Some(why) = refused {
            let accounts = api::GroupResource { group: String::new(), resource: "serviceaccounts".into() };
            return Err(Status::forbidden(&accounts, name, &why));
        }
    }
    if is_legacy {
        return Ok((for_secret(registry, authorizer, issuer, requester, &about).await?, warnings));
    }
    let audiences = audiences(&spec, issuer);
    let now = jiff::Timestamp::now().as_second();
    let is_extended = pod.is_some()
        && ttl_s == limits::TOKEN_TTL_S_MOUNTED
        && audiences.iter().all(|audience| issuer.audiences().contains(audience));
    about.warnafter = is_extended.then_some(now + ttl_s);
    let claims = Claims {
        iss: issuer.name().into(),
        sub: identity::service_account_user(namespace, name),
        aud: audiences.clone(),
        exp: now + if is_extended { limits::TOKEN_TTL_S_EXTENDED } else { ttl_s },
        iat: now,
        nbf: now,
        jti: uuid::Uuid::new_v4().to_string(),
        kubernetes: about,
    };
    let token = issuer.sign(&claims).map_err(|e| Status::internal(format!("signing a token: {e}")))?;
    options.audit.add(ISSUED_CREDENTIAL, || format!("JTI={}", claims.jti));
    // Report the requested lifetime, so that nodes renew an extended token as often as any other.
    let expires = jiff::Timestamp::from_second(now + ttl_s).map_err(Status::internal)?;
    let response = json!({
        "kind": "TokenRequest",
        "apiVersion": "authentication.k8s.io/v1",
        "metadata": {"name": name, "namespace": namespace, "uid": meta::uid(&account),
            "creationTimestamp": jiff::Timestamp::from_second(now).map_err(Status::internal)?.to_string()},
        "spec": {
            "audiences": audiences,
            "expirationSeconds": ttl_s,
            "boundObjectRef": spec.get("boundObjectRef").cloned().unwrap_or(Value::Null),
        },
        "status": {"token": token, "expirationTimestamp": expires.to_string()},
    });
    Ok((response, warnings))
}

/// Checks that the name and UID of a request, if it has them, are those of the service account.
fn check_account(body: &Value, account: &Value) -> Result<(), Status> {
    let (name, uid) = (meta::name(account), meta::uid(account));
    if !["", name].contains(&meta::name(body)) {
        let why = "must match the service account name if specified";
        let cause = Cause::invalid("metadata.name", &body["metadata"]["name"], why);
        return Err(Status::invalid("authentication.k8s.io", "TokenRequest", name, vec![cause]));
    }
    let given = meta::uid(body);
    if !["", uid].contains(&given) {
        let kind =
            api::GroupResource { group: "authentication.k8s.io".into(), resource: "TokenRequest".into() };
        let why = format!(
            "the UID in the token request ({given}) does not match the UID of the service account ({uid})"
        );
        return Err(Status::conflict(&kind, name, &why));
    }
    Ok(())
}

/// Sets the default lifetime and audiences, so that omitting them does not evade an admission rule. The
/// registry rejects a spec of the wrong type.
fn with_defaults(mut body: Value, issuer: &Issuer) -> Value {
    let spec = &mut body["spec"];
    if spec.is_null() || spec.is_object() {
        if spec["expirationSeconds"].is_null() {
            spec["expirationSeconds"] = limits::TOKEN_TTL_S_DEFAULT.into();
        }
        if spec["audiences"].is_null() || spec["audiences"] == json!([]) {
            spec["audiences"] = json!(issuer.audiences());
        }
    }
    body
}

/// Describes a legacy token as it will be issued, so that a requested lifetime or audience does not satisfy
/// an admission rule that the token would violate.
fn as_legacy(mut body: Value, issuer: &Issuer) -> Value {
    body["spec"] = json!({"boundObjectRef": body["spec"]["boundObjectRef"], "audiences": issuer.audiences()});
    body
}

/// Issues the legacy token that the token controller stores in a Secret, so that no controller needs the
/// signing key. The requesting user must already be allowed to read and update that Secret, so receiving the
/// token grants no additional access.
async fn for_secret(
    registry: &Registry,
    authorizer: &Authorizer,
    issuer: &Issuer,
    requester: &Identity,
    about: &Kubernetes,
) -> Result<Value, Status> {
    let secret = about
        .secret
        .as_ref()
        .ok_or_else(|| Status::bad_request("a legacy token must be bound to a Secret"))?;
    let target = Target::new(GroupVersionResource::new("", "v1", "secrets"), &about.namespace, &secret.name);
    for verb in ["get", "update"] {
        authorizer.require(requester, &Attributes::of(verb, &target)).await?;
    }
    let stored = read(registry, "secrets", &about.namespace, &secret.name, "").await?;
    let account = meta::annotation(&stored, identity::ACCOUNT_NAME);
    if stored["type"] != identity::TOKEN_SECRET_TYPE || account != Some(about.serviceaccount.name.as_str()) {
        return Err(Status::bad_request(format!(
            "secret {:?} is not a token secret for this service account",
            secret.name
        )));
    }
    let token = issuer.sign(&LegacyClaims::new(about, &secret.name));
    let token = token.map_err(|e| Status::internal(format!("signing a token: {e}")))?;
    Ok(json!({
        "kind": "TokenRequest",
        "apiVersion": "authentication.k8s.io/v1",
        "metadata": {"name": about.serviceaccount.name, "namespace": about.namespace},
        "spec": {"audiences": issuer.audiences()},
        "status": {"token": token},
    }))
}

fn lifetime_s(name: &str, spec: &Value) -> Result<i64, Status> {
    let requested =
        spec.get("expirationSeconds").and_then(Value::as_i64).unwrap_or(limits::TOKEN_TTL_S_DEFAULT);
    let why = if requested < limits::TOKEN_TTL_S_MIN {
        "may not specify a duration less than 10 minutes"
    } else if requested > limits::TOKEN_TTL_S_MAX {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(requested);
    };
    let cause = Cause::invalid("spec.expirationSeconds", &json!(requested), why);
    Err(Status::invalid("authentication.k8s.io", "TokenRequest", name, vec![cause]))
}

fn audiences(spec: &Value, issuer: &Issuer) -> Vec<String> {
    let requested = strings(spec.get("audiences"));
    if requested.is_empty() { issuer.audiences().to_vec() } else { requested }
}

/// Reads the [`FIELDS`] of an object.
async fn read(
    registry: &Registry,
    resource: &str,
    namespace: &str,
    name: &str,
    resource_version: &str,
) -> Result<Value, Status> {
    let target = Target::new(GroupVersionResource::new("", "v1", resource), namespace, name);
    let json = registry.get(&target, resource_version).await?;
    let json = std::str::from_utf8(&json).map_err(Status::internal)?;
    FIELDS.parse(json).map_or_else(|| api::json::trusted::from_str(json).map_err(Status::internal), Ok)
}

/// Resolves the bound object and records it in `about`. Returns the object if it is a pod.
async fn bind(
    registry: &Registry,
    about: &mut Kubernetes,
    account: &str,
    bound: Option<&Value>,
) -> Result<Option<Value>, Status> {
    let Some(bound) = bound.filter(|b| !b.is_null()) else { return Ok(None) };
    let text = |field: &str| bound.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (kind, name, uid) = (text("kind"), text("name"), text("uid"));
    let version = text("apiVersion");
    let is_core = version.split_once('/').is_none_or(|(group, _)| group.is_empty());
    let (resource, namespace) = match kind.as_str() {
        "Pod" if is_core => ("pods", about.namespace.as_str()),
        "Secret" if is_core => ("secrets", about.namespace.as_str()),
        "Node" if is_core => ("nodes", ""),
        _ => {
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {version}, Kind={kind}"
            )));
        }
    };
    // The consistent read of the service account waited for all watch caches to catch up with the store, so
    // the bound object and its Node need no second quorum round.
    let object = read(registry, resource, namespace, &name, "0").await?;
    if !uid.is_empty() && uid != meta::uid(&object) {
        let what = api::GroupResource { group: String::new(), resource: resource.into() };
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(&what, &name, &why));
    }
    let reference = Reference { name: name.clone(), uid: meta::uid(&object).into() };
    if resource != "pods" {
        let claim = if resource == "nodes" { &mut about.node } else { &mut about.secret };
        *claim = Some(reference);
        return Ok(None);
    }
    let runs_as = object.pointer("/spec/serviceAccountName").and_then(Value::as_str).unwrap_or_default();
    if runs_as != account {
        return Err(Status::bad_request(format!(
            "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
        )));
    }
    about.pod = Some(reference);
    let node = object.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default();
    if !node.is_empty() {
        let nodes = registry.cached(&GroupVersionResource::new("", "v1", "nodes"));
        let uid = match nodes {
            Some(nodes) => nodes.get("", node).map(|node| node.uid.clone()),
            None => read(registry, "nodes", "", node, "").await.ok().map(|node| meta::uid(&node).to_owned()),
        };
        let uid = uid.unwrap_or_default();
        about.node = Some(Reference { name: node.into(), uid });
    }
    Ok(Some(object))
}

/// Returns the reason to deny a node's token request, if any. A node may request tokens only for its own
/// pods, and only for audiences that they use or that it is explicitly authorized for.
async fn refusal_of_node(
    registry: &Registry,
    authorizer: &Authorizer,
    requester: &Identity,
    node: &str,
    about: &Kubernetes,
    pod: Option<&Value>,
    spec: &Value,
) -> Option<String> {
    let text = |pointer: &str| spec.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let Some(pod) = pod else { return Some("node requested token not bound to a pod".into()) };
    if text("/boundObjectRef/uid").is_empty() {
        return Some("node requested token with a pod binding without a uid".into());
    }
    if about.node.as_ref().is_none_or(|runs_on| runs_on.name != node) {
        return Some("node requested token bound to a pod scheduled on a different node".into());
    }
    if spec.pointer("/audiences/1").is_some() {
        return Some("node may only request 0 or 1 audiences".into());
    }
    let audience = text("/audiences/0");
    if uses_audience(registry, pod, audience) {
        return None;
    }
    let permission = Attributes {
        verb: "request-serviceaccounts-token-audience".into(),
        version: "v1".into(),
        resource: audience.into(),
        namespace: about.namespace.clone(),
        name: about.serviceaccount.name.clone(),
        ..Attributes::default()
    };
    if authorizer.authorize(requester, &permission).await.is_allowed() {
        return None;
    }
    Some(format!(
        "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        requester.caller.user
    ))
}

/// Whether a volume of the pod needs a token for the audience, through a projection or a CSI driver's
/// `tokenRequests`.
fn uses_audience(registry: &Registry, pod: &Value, audience: &str) -> bool {
    let is_for =
        |token: &Value| token.get("audience").and_then(Value::as_str).unwrap_or_default() == audience;
    items(pod, "/spec/volumes").any(|volume| {
        items(volume, "/projected/sources").any(|source| {
            source.get("serviceAccountToken").is_some_and(|token| !token.is_null() && is_for(token))
        }) || driver_of(registry, pod, volume)
            .and_then(|driver| cached_object(registry, "storage.k8s.io", "csidrivers", "", &driver))
            .is_some_and(|driver| items(&driver, "/spec/tokenRequests").any(is_for))
    })
}

/// Returns the CSI driver of a volume, inline or through its claim.
fn driver_of(registry: &Registry, pod: &Value, volume: &Value) -> Option<String> {
    let text = |of: &Value, pointer: &str| of.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
    if let Some(driver) = text(volume, "/csi/driver") {
        return Some(driver);
    }
    let claim = text(volume, "/persistentVolumeClaim/claimName")
        .or_else(|| references::ephemeral_claim(pod, volume))?;
    let claim = cached_object(registry, "", "persistentvolumeclaims", meta::namespace(pod), &claim)?;
    let volume = cached_object(registry, "", "persistentvolumes", "", &text(&claim, "/spec/volumeName")?)?;
    text(&volume, "/spec/csi/driver")
}

/// Reads an object from the watch cache.
fn cached_object(
    registry: &Registry,
    group: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Option<Value> {
    let cached = registry.cached(&GroupVersionResource::new(group, "v1", resource))?;
    api::json::trusted::from_slice(&cached.get(namespace, name)?.json.bytes()).ok()
}
