//! A node's two certificates, asked for by CertificateSigningRequests. Its private keys never leave it.
//!
//! A renewed certificate is for the same key. So only one file changes, and no crash leaves a pair that does not fit.

use std::{path::Path, time::Duration};

use apiserver::pki;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    server::ParsedCertificate,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Error,
    invitation::{Session, host_and_port},
    read,
};
use crate::{NodeOptions, files::write_private};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
/// Longest wait for a certificate. It takes milliseconds, or seconds while the controllers change their server.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often the request is looked at meanwhile.
const POLL: Duration = Duration::from_millis(100);

/// What a certificate of a node is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// To ask the API.
    Client,
    /// To serve logs and shells.
    Serving,
}

impl Usage {
    /// Where the certificate and its key are.
    pub(super) fn files(self, options: &NodeOptions) -> (&Path, &Path) {
        match self {
            Self::Client => (&options.client_certificate, &options.client_key),
            Self::Serving => (&options.server_certificate, &options.server_key),
        }
    }

    /// Whether the certificate is missing, or in the last third of its life at `now`.
    pub(super) fn is_due(self, options: &NodeOptions, now: Timestamp) -> Result<bool, Error> {
        let due = read(self.files(options).0)?.map(|certificate| pki::needs_renewal(&certificate, now));
        Ok(due.transpose()?.unwrap_or(true))
    }

    /// Asks for the certificate, and writes it to its file. The key is made if there is none.
    pub(super) async fn obtain(self, options: &NodeOptions, session: &Session) -> Result<(), Error> {
        let (certificate_path, key_path) = self.files(options);
        let key = match read(key_path)? {
            Some(key) => key,
            None => {
                let key = pki::signing_key()?;
                write_private(key_path, key.as_bytes())?;
                key
            }
        };
        let made: Value = session.ask(Method::POST, REQUESTS, Some(&self.request(options, &key)?)).await?;
        let (name, deadline) = (api::meta::name(&made), Instant::now() + PATIENCE);
        while Instant::now() < deadline {
            let request = session.ask(Method::GET, &format!("{REQUESTS}/{name}"), None).await?;
            if let Some(certificate) = answer(request)? {
                return Ok(write_private(certificate_path, &certificate)?);
            }
            tokio::time::sleep(POLL).await;
        }
        Err(Error::Refused(format!(
            "the request for a certificate was not answered: see `kubectl describe csr {name}`"
        )))
    }

    /// Replaces the certificate. A node that has moved and is denied its new address, as behind NAT, gets one for the old address
    /// again: servers know it by its name.
    pub(super) async fn renew(self, options: &NodeOptions) -> Result<(), Error> {
        let session = session(options)?;
        let obtained = Box::pin(self.obtain(options, &session)).await;
        if obtained.is_ok() || self == Self::Client || certifies_address(options) {
            return obtained;
        }
        let path = format!("/api/v1/nodes/{}", options.name);
        let node: Value = session.ask(Method::GET, &path, None).await.unwrap_or_default();
        let certified = node["metadata"]["annotations"][api::identity::CERTIFIED_ADDRESSES].as_str();
        let old = certified.unwrap_or_default().split(',').find_map(|address| address.trim().parse().ok());
        let Some(address) = old else { return obtained };
        let before = NodeOptions { address, ..options.clone() };
        Box::pin(self.obtain(&before, &session)).await
    }

    fn request(self, options: &NodeOptions, key: &str) -> Result<Value, Error> {
        let (signer, usage, addresses) = match self {
            Self::Client => ("kubernetes.io/kube-apiserver-client-kubelet", "client auth", Vec::new()),
            Self::Serving => ("kubernetes.io/kubelet-serving", "server auth", vec![options.address]),
        };
        let request = pki::signing_request(
            key,
            &api::identity::node_user(&options.name),
            api::identity::NODES,
            &addresses,
        )?;
        Ok(json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": {"generateName": "csr-"},
            "spec": {"request": STANDARD.encode(request), "signerName": signer, "usages": ["digital signature", usage]},
        }))
    }
}

/// Whether the serving certificate is for the node's address.
pub(super) fn certifies_address(options: &NodeOptions) -> bool {
    let Ok(certificate) = CertificateDer::from_pem_file(&options.server_certificate) else { return false };
    ParsedCertificate::try_from(&certificate)
        .is_ok_and(|parsed| verify_server_name(&parsed, &ServerName::from(options.address)).is_ok())
}

/// The way to the servers for a node that has its client certificate.
pub(super) fn session(options: &NodeOptions) -> Result<Session, Error> {
    let tls = options.tls().map_err(|why| Error::Refused(client::error::chain(&why)))?;
    let servers = options.servers.iter().chain(&options.join_address).map(|url| host_and_port(url)).collect();
    Ok(Session { http: crate::http::Client::new(&tls)?, servers })
}

/// The certificate, or `None` while nobody has decided.
fn answer(request: CertificateSigningRequest) -> Result<Option<Vec<u8>>, Error> {
    let status = request.status.unwrap_or_default();
    let mut conditions = status.conditions.into_iter().flatten();
    match conditions.find(|condition| matches!(condition.type_.as_str(), "Denied" | "Failed")) {
        Some(refusal) => {
            let why = refusal.message.unwrap_or(refusal.type_);
            Err(Error::Refused(format!("the node gets no certificate: {why}")))
        }
        None => Ok(status.certificate.map(|certificate| certificate.0).filter(|pem| !pem.is_empty())),
    }
}
