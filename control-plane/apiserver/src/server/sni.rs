//! Selects the serving certificate by the name that the client requests (SNI).

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use http_client::tls::Leaf;
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::ServerName;
use x509_parser::extensions::GeneralName;

/// The serving certificates. The cluster certificate takes precedence, because nodes, pods and other servers
/// trust only the cluster CA.
#[derive(Debug)]
pub(super) struct Certificates {
    pub(super) cluster: Arc<CertifiedKey>,
    /// The embedding application's certificate. It is retained when the cluster certificate is reloaded.
    pub(super) custom: Arc<ArcSwapOption<CertifiedKey>>,
}

impl Certificates {
    /// Returns the certificate that is valid for a DNS name or an IP address.
    pub(super) fn find(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        if is_valid_for(&self.cluster, name) {
            return Some(self.cluster.clone());
        }
        self.custom.load_full().filter(|custom| is_valid_for(custom, name))
    }

    /// Whether `custom` has a DNS name that the cluster's certificate lacks.
    pub(super) fn would_serve(&self, custom: &CertifiedKey) -> bool {
        let Some(leaf) = custom.cert.first() else { return false };
        let Ok((_, leaf)) = x509_parser::parse_x509_certificate(leaf) else { return false };
        let Ok(Some(names)) = leaf.subject_alternative_name() else { return false };
        let mut names = names.value.general_names.iter();
        names.any(|name| matches!(name, GeneralName::DNSName(name) if !is_valid_for(&self.cluster, name)))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        hello.server_name().and_then(|name| self.find(name)).or_else(|| Some(self.cluster.clone()))
    }
}

fn is_valid_for(certificate: &CertifiedKey, name: &str) -> bool {
    match (certificate.end_entity_cert().and_then(|der| Leaf::parse(der)), ServerName::try_from(name)) {
        (Ok(leaf), Ok(name)) => leaf.verify_name(&name).is_ok(),
        (Err(_), _) | (_, Err(_)) => false,
    }
}
