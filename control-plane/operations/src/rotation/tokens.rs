//! Handles tokens signed by the old service account key: reissues those in Secrets, and waits for pods to
//! renew theirs.

use api::{
    Status,
    identity::{ACCOUNT_NAME, LEGACY_TOKEN, TOKEN_ROTATION, TOKEN_SECRET_TYPE},
    objects::{ListOptions, Objects as _, Scope, Target},
};
use client::{Client, grpc::Remote, refs, typed};
use k8s_openapi::{
    ByteString,
    api::core::v1::{Pod, Secret, ServiceAccount},
};
use serde_json::{Value, json};
use tracing::warn;

use super::internal;

/// Maximum number of Secrets rewritten per request.
const SECRETS_MAX: usize = 100;
/// Nodes renew a token after 80% of its lifetime, and after this many seconds at the latest.
const TOKEN_AGE_S_MAX: i64 = 24 * 3600;
/// Default lifetime of a projected token, in seconds.
const TOKEN_LIFE_S: i64 = 3600;
/// Seconds allowed for a node to write a renewed token and for the pod to reload it. client-go reloads tokens
/// every minute.
const REREAD_S: i64 = 300;

/// Reissues the tokens in `kubernetes.io/service-account-token` Secrets with the current signing key. Returns
/// whether all are done.
pub(super) async fn reissue_in_secrets(client: &Client, api: &apiserver::Handle) -> Result<bool, Status> {
    let scope = Scope { resource: typed::resource_of::<Secret>(), namespace: String::new() };
    let options =
        ListOptions { field_selector: format!("type={TOKEN_SECRET_TYPE}"), ..ListOptions::default() };
    // Admission rules for token requests exempt this user.
    let issuer =
        Remote::from_channel(api.local_channel(registry::Caller::new(TOKEN_ROTATION, &["system:masters"])));
    let mut reissued = 0;
    for item in typed::list_all(&**client.objects(), &scope, &options).await?.0 {
        let secret: Secret = typed::decode(&item).map_err(internal)?;
        let token =
            secret.data.as_ref().and_then(|data| data.get("token")).filter(|token| !token.0.is_empty());
        if token.is_none_or(|token| api.names_signing_key(&String::from_utf8_lossy(&token.0))) {
            continue;
        }
        if reissued == SECRETS_MAX {
            return Ok(false);
        }
        let (namespace, name) = (refs::namespace(&secret), refs::name(&secret));
        match reissue(client, &issuer, &secret).await {
            Ok(()) => reissued += 1,
            Err(why) if why.code == 409 || why.code == 429 || why.code >= 500 => {
                return Err(Status::unavailable(format!(
                    "cannot update the Secret {namespace}/{name}: {}",
                    why.message
                )));
            }
            // A Secret that is immutable, or whose service account was deleted, must not block retiring the
            // old key.
            Err(why) => {
                warn!(namespace, name, %why, "the token of a Secret cannot be reissued, and will stop working");
            }
        }
    }
    Ok(true)
}

async fn reissue(client: &Client, issuer: &Remote, secret: &Secret) -> Result<(), Status> {
    let account =
        secret.metadata.annotations.as_ref().and_then(|all| all.get(ACCOUNT_NAME)).map_or("", String::as_str);
    let target = Target::new(typed::resource_of::<ServiceAccount>(), refs::namespace(secret), account)
        .subresource("token");
    let bound =
        json!({"apiVersion": "v1", "kind": "Secret", "name": refs::name(secret), "uid": refs::uid(secret)});
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "metadata": {"annotations": {LEGACY_TOKEN: ""}}, "spec": {"boundObjectRef": bound},
    });
    let response = issuer.create(&target, request.to_string().into(), client.write_options()).await?;
    let response: Value = api::json::from_slice(&response).map_err(internal)?;
    let token =
        response["status"]["token"].as_str().ok_or_else(|| Status::internal("the response has no token"))?;
    let mut secret = secret.clone();
    secret.data.get_or_insert_default().insert("token".to_owned(), ByteString(token.as_bytes().to_vec()));
    let body = typed::encode(&secret).map_err(internal)?;
    client.objects().update(&typed::target_of(&secret), body, client.write_options()).await.map(drop)
}

/// Returns the seconds until all currently running pods use renewed tokens.
pub(super) async fn renewal_time_s(client: &Client) -> Result<i64, Status> {
    let pods = client.all::<Pod>().list().await.map_err(internal)?;
    Ok(pods.iter().filter_map(renewal_time_of).max().unwrap_or(0))
}

fn renewal_time_of(pod: &Pod) -> Option<i64> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let spec = pod
        .spec
        .as_ref()
        .filter(|spec| spec.node_name.is_some() && !matches!(phase, Some("Succeeded" | "Failed")))?;
    let sources = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.projected.as_ref()?.sources.as_ref())
        .flatten();
    let tokens = sources.filter_map(|source| source.service_account_token.as_ref());
    let life_s = tokens.map(|token| token.expiration_seconds.unwrap_or(TOKEN_LIFE_S)).max()?;
    Some((life_s / 5 * 4).min(TOKEN_AGE_S_MAX) + REREAD_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tokens_of_running_pods_are_waited_for() {
        for (phase, life_s, expected) in [
            ("Running", 3600, Some(2880 + REREAD_S)),
            ("Pending", 365 * 86_400, Some(86_400 + REREAD_S)),
            ("Succeeded", 3600, None),
        ] {
            let sources = json!([{"serviceAccountToken": {"path": "token", "expirationSeconds": life_s}}]);
            let spec = json!({"nodeName": "n1", "containers": [], "volumes": [{"name": "v", "projected": {"sources": sources}}]});
            let pod = serde_json::from_value(json!({"spec": spec, "status": {"phase": phase}})).unwrap();
            assert_eq!(renewal_time_of(&pod), expected, "{phase}");
        }
    }
}
