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

/// Whether the published configuration is known to be missing.
pub async fn was_deleted(registry: &Registry) -> bool {
    matches!(read(registry, &target("configmaps", CONFIG)).await, Ok(None))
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
    publish(registry, caller, &options, client_ca, authority.certificate()).await?;
    let issued = authority.issue_client(NAME, &[]).map_err(Status::internal)?;
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(issued.certificate.as_bytes()).collect();
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).map_err(Status::internal)?;
    Ok(FrontProxy { certificates: certificates.map_err(Status::internal)?, key: Arc::new(key) })
}

fn registry_secrets() -> api::GroupResource {
    api::GroupResource { group: String::new(), resource: "secrets".into() }
}

async fn publish(
    registry: &Registry,
    caller: &Caller,
    options: &WriteOptions,
    client_ca: &str,
    authority: &str,
) -> Result<(), Status> {
    let data = json!({
        "client-ca-file": client_ca,
        "requestheader-allowed-names": json!([NAME]).to_string(),
        "requestheader-client-ca-file": authority,
        "requestheader-extra-headers-prefix": r#"["X-Remote-Extra-"]"#,
        "requestheader-group-headers": r#"["X-Remote-Group"]"#,
        "requestheader-uid-headers": r#"["X-Remote-Uid"]"#,
        "requestheader-username-headers": r#"["X-Remote-User"]"#,
    });
    let config = target("configmaps", CONFIG);
    let Some(mut found) = read(registry, &config).await? else {
        let body = json!({"metadata": {"name": CONFIG}, "data": data});
        let collection = Target { name: String::new(), ..config };
        return match registry.create(caller, &collection, body, options).await {
            Err(status) if !status.is(Reason::AlreadyExists) => Err(status),
            _ => Ok(()),
        };
    };
    if found.get("data") != Some(&data) {
        found["data"] = data;
        registry.update(caller, &config, found, options).await?;
    }
    Ok(())
}
