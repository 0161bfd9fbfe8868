//! The front-proxy CA and its client certificate.
//!
//! Extension servers authenticate this server by a client certificate from a dedicated CA.
//!
//! If extension servers trusted the cluster CA instead of a dedicated front-proxy CA, any holder of a client
//! certificate could impersonate other users.

use std::sync::Arc;

use api::{GroupVersionResource, Reason, Status, objects::Target};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use registry::{Caller, Registry, WriteOptions};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};

use crate::pki::Authority;

/// The Secret that stores the front-proxy CA, which all API servers share.
const SECRET: &str = "front-proxy-ca";
/// The ConfigMap from which extension servers read their authentication configuration.
const CONFIG: &str = "extension-apiserver-authentication";
const NAMESPACE: &str = "kube-system";
/// The only common name that extension servers accept from the front proxy.
const NAME: &str = "front-proxy-client";

/// The client certificate and key presented to extension servers.
pub struct FrontProxy {
    pub certificates: Vec<CertificateDer<'static>>,
    pub key: Arc<PrivateKeyDer<'static>>,
    /// The data of the ConfigMap that tells extension servers to trust the certificate.
    published: Value,
}

fn target(plural: &str, name: &str) -> Target {
    Target::new(GroupVersionResource::new("", "v1", plural), NAMESPACE, name)
}

async fn read(registry: &Registry, target: &Target) -> Result<Option<Value>, Status> {
    match registry.get(target, "").await {
        Ok(json) => api::json::trusted::from_slice(&json).map(Some).map_err(Status::internal),
        Err(status) if status.is(Reason::NotFound) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Whether the ConfigMap is known to lack something that was published for `identity`.
pub async fn is_damaged(registry: &Registry, identity: &FrontProxy) -> bool {
    let stored = read(registry, &target("configmaps", CONFIG)).await;
    stored.is_ok_and(|stored| !has_values(&stored.unwrap_or_default()["data"], &identity.published))
}

/// Whether `stored` has the published value of each key, possibly among others. One of the client CAs is enough,
/// because servers would otherwise overwrite each other during a rotation.
fn has_values(stored: &Value, published: &Value) -> bool {
    published.as_object().into_iter().flatten().all(|(key, ours)| {
        let [stored, ours] = [&stored[key], ours].map(|value| value.as_str().unwrap_or_default());
        // Each list has one item.
        let mut items = ours.trim_matches(['[', ']']).split("-----END CERTIFICATE-----").map(str::trim);
        ours.is_empty() || items.any(|item| !item.is_empty() && stored.contains(item))
    })
}

/// Loads or creates the front-proxy CA, publishes it, and issues a client certificate.
pub async fn load_or_create(
    registry: &Registry,
    caller: &Caller,
    client_ca: &str,
) -> Result<FrontProxy, Status> {
    let options = WriteOptions { field_manager: "kube-apiserver".into(), ..WriteOptions::default() };
    let secret = target("secrets", SECRET);
    let found = match read(registry, &secret).await? {
        Some(found) => found,
        None => {
            let created = Authority::create("front-proxy-ca").map_err(Status::internal)?;
            let data = json!({"tls.crt": STANDARD.encode(created.certificate()), "tls.key": STANDARD.encode(created.key())});
            let body = json!({"metadata": {"name": SECRET}, "type": "kubernetes.io/tls", "data": data});
            match registry
                .create(caller, &Target { name: String::new(), ..secret.clone() }, body, &options)
                .await
            {
                Err(status) if !status.is(Reason::AlreadyExists) => return Err(status),
                // Another API server may have created the front-proxy CA Secret first.
                _ => read(registry, &secret)
                    .await?
                    .ok_or_else(|| Status::not_found(&registry_secrets(), SECRET))?,
            }
        }
    };
    let text = |key: &str| -> Result<String, Status> {
        let encoded = found.get("data").and_then(|data| data.get(key)?.as_str()).unwrap_or_default();
        let bytes = STANDARD.decode(encoded).map_err(Status::internal)?;
        String::from_utf8(bytes).map_err(Status::internal)
    };
    let authority = Authority::from_pem(&text("tls.crt")?, &text("tls.key")?).map_err(Status::internal)?;
    let published = configuration(client_ca, authority.certificate());
    publish(registry, caller, &options, &published).await?;
    let issued = authority.issue_client(NAME, &[]).map_err(Status::internal)?;
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(issued.certificate.as_bytes()).collect();
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).map_err(Status::internal)?;
    Ok(FrontProxy { certificates: certificates.map_err(Status::internal)?, key: Arc::new(key), published })
}

fn registry_secrets() -> api::GroupResource {
    api::GroupResource { group: String::new(), resource: "secrets".into() }
}

fn configuration(client_ca: &str, authority: &str) -> Value {
    json!({
        "client-ca-file": client_ca,
        "requestheader-allowed-names": json!([NAME]).to_string(),
        "requestheader-client-ca-file": authority,
        "requestheader-extra-headers-prefix": r#"["X-Remote-Extra-"]"#,
        "requestheader-group-headers": r#"["X-Remote-Group"]"#,
        "requestheader-uid-headers": r#"["X-Remote-Uid"]"#,
        "requestheader-username-headers": r#"["X-Remote-User"]"#,
    })
}

async fn publish(
    registry: &Registry,
    caller: &Caller,
    options: &WriteOptions,
    data: &Value,
) -> Result<(), Status> {
    let config = target("configmaps", CONFIG);
    let Some(mut found) = read(registry, &config).await? else {
        let body = json!({"metadata": {"name": CONFIG}, "data": data});
        let collection = Target { name: String::new(), ..config };
        return match registry.create(caller, &collection, body, options).await {
            Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
            _ => Ok(()),
        };
    };
    if found.get("data") != Some(data) {
        found["data"] = data.clone();
        registry.update(caller, &config, found, options).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_removal_of_a_published_value_is_repaired() {
        let pem = |name: &str| format!("-----BEGIN CERTIFICATE-----\n{name}\n-----END CERTIFICATE-----\n");
        let published = configuration(&(pem("old") + &pem("new")), &pem("proxy"));
        for (key, value, is_intact) in [
            ("client-ca-file", json!(pem("new")), true),
            ("client-ca-file", json!(pem("other")), false),
            ("requestheader-client-ca-file", Value::Null, false),
            ("requestheader-allowed-names", json!(r#"["other","front-proxy-client"]"#), true),
            ("requestheader-allowed-names", json!("[]"), false),
        ] {
            let mut stored = published.clone();
            stored[key] = value;
            assert_eq!(has_values(&stored, &published), is_intact, "{stored}");
        }
    }
}
