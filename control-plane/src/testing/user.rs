//! The users of a test cluster.

use std::net::SocketAddr;

use apiserver::pki::Issued;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use operations::pki::{self, Pki};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};

use super::Error;

/// Somebody with a client certificate for a [`Cluster`](super::Cluster); see [`Cluster::user`](super::Cluster::user).
#[derive(Clone)]
pub struct User {
    url: String,
    ca: String,
    issued: Issued,
}

impl User {
    pub(super) fn issue(pki: &Pki, server: SocketAddr, name: &str, groups: &[&str]) -> Result<Self, Error> {
        let issued = pki.client(name, groups)?;
        Ok(Self { url: format!("https://{server}"), ca: pki.ca().to_owned(), issued })
    }

    /// A kubeconfig with this user's certificate, as JSON.
    pub fn kubeconfig(&self) -> String {
        pki::kubeconfig(&self.ca, &self.issued, &[("kontiki".to_owned(), self.url.clone())])
    }

    /// A kube-rs client with this user's certificate.
    pub fn client(&self) -> Result<kube::Client, Error> {
        let connect = || -> Result<kube::Client, Box<dyn std::error::Error + Send + Sync>> {
            let mut config = kube::Config::new(self.url.parse()?);
            config.root_cert = Some(vec![CertificateDer::from_pem_slice(self.ca.as_bytes())?.to_vec()]);
            config.auth_info.client_certificate_data = Some(STANDARD.encode(&self.issued.certificate));
            config.auth_info.client_key_data = Some(STANDARD.encode(&self.issued.key).into());
            Ok(kube::Client::try_from(config)?)
        };
        connect().map_err(Error::Client)
    }
}
