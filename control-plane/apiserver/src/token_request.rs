//! `POST .../serviceaccounts/<name>/token`: issues a signed token for a TokenRequest.

use std::sync::LazyLock;

use api::{
    GroupVersionResource, Status, identity, meta,
    objects::Target,
    pointer::{items, text},
    scan::Selection,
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

/// An object that determines the audiences of a pod's volume does not exist.
#[derive(Debug, thiserror::Error)]
#[error("{kind} {name:?} not found")]
struct MissingObject {
    kind: api::GroupResource,
    name: String,
}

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
    let account = read(registry, "serviceaccounts", namespace, name, "").await;
    // A node is accountable for the audiences that it requested, not for the defaults or those set by admission.
    if let Some(node) = requester.node()
        && account.as_ref().err().is_none_or(|status| status.code == 404)
    {
        check_node(registry, authorizer, requester, node, target, &body["spec"]).await?;
    }
    let account = account?;
    check_account(&body, &account)?;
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
    let is_for_pod = bind(registry, &mut about, name, spec.get("boundObjectRef")).await?;
    if is_legacy {
        return Ok((for_secret(registry, authorizer, issuer, requester, &about).await?, warnings));
    }
    let audiences = audiences(&spec, issuer);
    let now = jiff::Timestamp::now().as_second();
    let is_extended = is_for_pod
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

/// Resolves the bound object and records it in `about`. Returns whether it is a pod.
async fn bind(
    registry: &Registry,
    about: &mut Kubernetes,
    account: &str,
    bound: Option<&Value>,
) -> Result<bool, Status> {
    let Some(bound) = bound.filter(|b| !b.is_null()) else { return Ok(false) };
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
        return Err(Status::conflict(&what, &name, &replaced_object(&uid)));
    }
    let reference = Reference { name: name.clone(), uid: meta::uid(&object).into() };
    if resource != "pods" {
        let claim = if resource == "nodes" { &mut about.node } else { &mut about.secret };
        *claim = Some(reference);
        return Ok(false);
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
    Ok(true)
}

fn replaced_object(uid: &str) -> String {
    format!(
        "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
    )
}

/// Restricts a node to tokens for its own pods, and to audiences that they use or that it is explicitly
/// authorized for.
async fn check_node(
    registry: &Registry,
    authorizer: &Authorizer,
    requester: &Identity,
    node: &str,
    account: &Target,
    spec: &Value,
) -> Result<(), Status> {
    let accounts = api::GroupResource { group: String::new(), resource: "serviceaccounts".into() };
    let forbid = |why: &str| Status::forbidden(&accounts, &account.name, why);
    let bound = &spec["boundObjectRef"];
    let (name, uid) = (text(bound, "/name"), text(bound, "/uid"));
    if bound["apiVersion"] != "v1" || bound["kind"] != "Pod" || name.is_empty() {
        return Err(forbid("node requested token not bound to a pod"));
    }
    if uid.is_empty() {
        return Err(forbid("node requested token with a pod binding without a uid"));
    }
    let pod = read(registry, "pods", &account.scope.namespace, name, "0").await?;
    if uid != meta::uid(&pod) {
        return Err(forbid(&replaced_object(uid)));
    }
    if text(&pod, "/spec/nodeName") != node {
        return Err(forbid("node requested token bound to a pod scheduled on a different node"));
    }
    if spec.pointer("/audiences/1").is_some() {
        return Err(forbid("node may only request 0 or 1 audiences"));
    }
    let audience = text(spec, "/audiences/0");
    let failed = |why: MissingObject| forbid(&format!("error validating audience {audience:?}: {why}"));
    if uses_audience(registry, &pod, audience).map_err(failed)? {
        return Ok(());
    }
    let permission = Attributes {
        verb: "request-serviceaccounts-token-audience".into(),
        version: "v1".into(),
        resource: audience.into(),
        namespace: account.scope.namespace.clone(),
        name: account.name.clone(),
        ..Attributes::default()
    };
    if authorizer.authorize(requester, &permission).await.is_allowed() {
        return Ok(());
    }
    Err(forbid(&format!(
        "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        requester.caller.user
    )))
}

/// Whether a volume of the pod needs a token for the audience, through a projection or a CSI driver's
/// `tokenRequests`. Fails if the answer depends on a missing object.
fn uses_audience(registry: &Registry, pod: &Value, audience: &str) -> Result<bool, MissingObject> {
    let is_for = |token: &Value| token.is_object() && text(token, "/audience") == audience;
    let is_used_by = |volume: &Value| -> Result<bool, MissingObject> {
        if items(volume, "/projected/sources").any(|source| is_for(&source["serviceAccountToken"])) {
            return Ok(true);
        }
        let Some(driver) = driver_of(registry, pod, volume)? else { return Ok(false) };
        let driver = cached_object(registry, "storage.k8s.io", "csidriver", "", &driver)?;
        let is_requested = items(&driver, "/spec/tokenRequests").any(is_for);
        Ok(is_requested)
    };
    let mut outcome = Ok(false);
    for volume in items(pod, "/spec/volumes") {
        match is_used_by(volume) {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(why) => outcome = outcome.and(Err(why)),
        }
    }
    outcome
}

/// The in-tree volume types that a kubelet mounts through a CSI driver, and those drivers.
const MIGRATED_VOLUMES: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// Returns the CSI driver of a volume, inline or through its claim.
fn driver_of(registry: &Registry, pod: &Value, volume: &Value) -> Result<Option<String>, MissingObject> {
    let of_source = |source: &Value| {
        let migrated = MIGRATED_VOLUMES.iter().find(|(field, _)| source[*field].is_object());
        source["csi"]["driver"].as_str().or(migrated.map(|(_, driver)| *driver)).map(str::to_owned)
    };
    let claim = volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
    let Some(claim) = claim.or_else(|| references::ephemeral_claim(pod, volume)) else {
        return Ok(of_source(volume));
    };
    let claim = cached_object(registry, "", "persistentvolumeclaim", meta::namespace(pod), &claim)?;
    let volume = cached_object(registry, "", "persistentvolume", "", text(&claim, "/spec/volumeName"))?;
    Ok(of_source(&volume["spec"]))
}

/// Reads an object from the watch cache.
fn cached_object(
    registry: &Registry,
    group: &str,
    singular: &str,
    namespace: &str,
    name: &str,
) -> Result<Value, MissingObject> {
    let cached = registry.cached(&GroupVersionResource::new(group, "v1", &format!("{singular}s")));
    let found =
        cached.and_then(|all| api::json::trusted::from_slice(&all.get(namespace, name)?.json.bytes()).ok());
    let kind = || api::GroupResource { group: group.into(), resource: singular.into() };
    found.ok_or_else(|| MissingObject { kind: kind(), name: name.into() })
}
