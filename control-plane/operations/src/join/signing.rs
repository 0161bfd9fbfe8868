//! Obtains a node's client and serving certificates through CertificateSigningRequests. Private keys never
//! leave the node.
//!
//! Renewal reuses the key, so only one file changes and a crash cannot leave a mismatched pair.

use std::{path::Path, time::Duration};

use apiserver::pki;
use http_client::tls::Leaf;
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{certificates::v1::CertificateSigningRequest, core::v1::Node},
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::time::Instant;

use super::{
    Error,
    invitation::{Session, host_and_port},
};
use crate::{
    NodeOptions,
    files::{read_optional, write_private},
};

/// Timeout for a certificate to be issued. This takes milliseconds, or seconds during a controller failover.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(60);
/// Poll interval for a pending CertificateSigningRequest.
const POLL: Duration = Duration::from_millis(100);

/// The purpose of a node certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// Authenticates the node to the API server.
    Client,
    /// Serves log and exec requests.
    Serving,
}

impl Usage {
    /// Returns the paths of the certificate and its key.
    pub(super) fn files(self, options: &NodeOptions) -> (&Path, &Path) {
        match self {
            Self::Client => (&options.client_certificate, &options.client_key),
            Self::Serving => (&options.server_certificate, &options.server_key),
        }
    }

    /// Returns whether the certificate is missing or in the last third of its lifetime at `now`.
    pub(super) fn is_due(self, options: &NodeOptions, now: Timestamp) -> Result<bool, Error> {
        let due =
            read_optional(self.files(options).0)?.map(|certificate| pki::needs_renewal(&certificate, now));
        Ok(due.transpose()?.unwrap_or(true))
    }

    /// Requests the certificate and writes it to disk. Generates the key if it is missing.
    pub(super) async fn obtain(self, options: &NodeOptions, session: &Session) -> Result<(), Error> {
        let (certificate_path, key_path) = self.files(options);
        let key = match read_optional(key_path)? {
            Some(key) => key,
            None => {
                let key = pki::signing_key()?;
                write_private(key_path, key.as_bytes())?;
                key
            }
        };
        let request = &self.request(options, &key)?;
        let created = session.call(|api| async move { api.create(request).await }).await?;
        let (name, deadline) = (client::refs::name(&created), Instant::now() + ISSUE_TIMEOUT);
        while Instant::now() < deadline {
            let request = session.call(|api| async move { api.all().get(name).await }).await?;
            if let Some(certificate) = issued_certificate(request)? {
                if self == Self::Client {
                    super::previous_certificate::save(options)?;
                }
                return Ok(write_private(certificate_path, &certificate)?);
            }
            tokio::time::sleep(POLL).await;
        }
        Err(Error::CertificatePending(name.to_owned()))
    }

    /// Renews the certificate. If a certificate for a changed address is denied, for example behind NAT,
    /// requests one for the old address instead. That certificate still works, because servers identify the
    /// node by name.
    pub(super) async fn renew(self, options: &NodeOptions) -> Result<(), Error> {
        let session = session(options)?;
        let obtained = Box::pin(self.obtain(options, &session)).await;
        if obtained.is_ok() || self == Self::Client || certifies_address(options) {
            return obtained;
        }
        let node = session.call(|api| async move { api.all::<Node>().get(&options.name).await }).await;
        let mut annotations = node.unwrap_or_default().metadata.annotations.unwrap_or_default();
        let certified = annotations.remove(api::identity::CERTIFIED_ADDRESSES);
        let old = certified.unwrap_or_default().split(',').find_map(|address| address.trim().parse().ok());
        let Some(address) = old else { return obtained };
        let before = NodeOptions { address, ..options.clone() };
        Box::pin(self.obtain(&before, &session)).await
    }

    fn request(self, options: &NodeOptions, key: &str) -> Result<CertificateSigningRequest, Error> {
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
        let mut object = CertificateSigningRequest::default();
        object.metadata.generate_name = Some("csr-".to_owned());
        object.spec.request = ByteString(request.into());
        object.spec.signer_name = signer.to_owned();
        object.spec.usages = Some(vec!["digital signature".to_owned(), usage.to_owned()]);
        Ok(object)
    }
}

/// Whether the serving certificate is for the node's address.
pub(super) fn certifies_address(options: &NodeOptions) -> bool {
    let Ok(certificate) = CertificateDer::from_pem_file(&options.server_certificate) else { return false };
    Leaf::parse(&certificate).is_ok_and(|leaf| leaf.verify_name(&ServerName::from(options.address)).is_ok())
}

/// Creates a session that authenticates with the node's client certificate.
pub(super) fn session(options: &NodeOptions) -> Result<Session, Error> {
    let servers = options.servers.iter().chain(&options.join_address).map(|url| host_and_port(url)).collect();
    Ok(Session { http: crate::http::Client::new(&options.tls()?)?, servers })
}

/// Returns the issued certificate, `None` while the request is pending, or an error if it was denied or
/// failed.
fn issued_certificate(request: CertificateSigningRequest) -> Result<Option<Vec<u8>>, Error> {
    let status = request.status.unwrap_or_default();
    let mut conditions = status.conditions.into_iter().flatten();
    match conditions.find(|condition| matches!(condition.type_.as_str(), "Denied" | "Failed")) {
        Some(refusal) => {
            let why = refusal.message.unwrap_or(refusal.type_);
            Err(Error::CertificateDenied(why))
        }
        None => Ok(status.certificate.map(|certificate| certificate.0).filter(|pem| !pem.is_empty())),
    }
}
