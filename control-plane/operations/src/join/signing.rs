//! A node's two certificates, asked for by CertificateSigningRequests. Its private keys never leave it.
//!
//! A renewed certificate is for the same key. So only one file changes, and no crash leaves a pair that does not fit.

use std::{path::Path, time::Duration};

use apiserver::pki;
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{certificates::v1::CertificateSigningRequest, core::v1::Node},
};
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    server::ParsedCertificate,
};
use tokio::time::Instant;

use super::{
    Error,
    invitation::{Session, host_and_port},
    read,
};
use crate::{NodeOptions, files::write_private};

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
        let request = &self.request(options, &key)?;
        let made = session.call(|api| async move { api.create(request).await }).await?;
        let (name, deadline) = (client::refs::name(&made), Instant::now() + PATIENCE);
        while Instant::now() < deadline {
            let request = session.call(|api| async move { api.get("", name).await }).await?;
            if let Some(certificate) = answer(request)? {
                if self == Self::Client {
                    super::spare::save(options)?;
                }
                return Ok(write_private(certificate_path, &certificate)?);
            }
            tokio::time::sleep(POLL).await;
        }
        Err(Error::CertificatePending(name.to_owned()))
    }

    /// Replaces the certificate. A node that has moved and is denied its new address, as behind NAT, gets one for the old address
    /// again: servers know it by its name.
    pub(super) async fn renew(self, options: &NodeOptions) -> Result<(), Error> {
        let session = session(options)?;
        let obtained = Box::pin(self.obtain(options, &session)).await;
        if obtained.is_ok() || self == Self::Client || certifies_address(options) {
            return obtained;
        }
        let node = session.call(|api| async move { api.get::<Node>("", &options.name).await }).await;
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
    ParsedCertificate::try_from(&certificate)
        .is_ok_and(|parsed| verify_server_name(&parsed, &ServerName::from(options.address)).is_ok())
}

/// The way to the servers for a node that has its client certificate.
pub(super) fn session(options: &NodeOptions) -> Result<Session, Error> {
    let servers = options.servers.iter().chain(&options.join_address).map(|url| host_and_port(url)).collect();
    Ok(Session { http: crate::http::Client::new(&options.tls()?)?, servers })
}

/// The certificate, or `None` while nobody has decided.
fn answer(request: CertificateSigningRequest) -> Result<Option<Vec<u8>>, Error> {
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
