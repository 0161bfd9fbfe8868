//! Knows the servers of a cluster by the hash of its authority, before the authority itself is known.
//!
//! A server sends the certificate of the authority after its own. If that has the hash, it is believed, and the
//! server's certificate is verified as usual. So a token is never sent to anybody else.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::token::hash;

/// Believes the authority with this hash.
#[derive(Debug)]
pub(super) struct Pinned {
    hash: String,
    provider: Arc<CryptoProvider>,
}

impl Pinned {
    pub(super) fn new(hash: &str) -> Self {
        Self { hash: hash.to_owned(), provider: Arc::new(aws_lc_rs::default_provider()) }
    }
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates.iter().find(|certificate| hash(certificate) == self.hash);
        let authority =
            authority.ok_or_else(|| Error::General("the token names another authority".to_owned()))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone()).build();
        let verifier = verifier.map_err(|why| Error::General(why.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::pki::Pki;

    #[test]
    fn to_show_the_authority_is_not_enough() {
        let (ours, theirs) = (Pki::create().unwrap(), Pki::create().unwrap());
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let pinned = Pinned::new(&hash(&der(ours.ca())));
        let believes = |leaf: &str, ca: &str| {
            let name = ServerName::try_from("localhost").unwrap();
            pinned.verify_server_cert(&der(leaf), &[der(ca)], &name, &[], UnixTime::now()).is_ok()
        };
        let server = |pki: &Pki| pki.server("s", &[], "cluster.local").unwrap().certificate;
        assert!(believes(&server(&ours), ours.ca()));
        assert!(!believes(&server(&theirs), theirs.ca()));
        assert!(!believes(&server(&theirs), ours.ca()));
        let node = ours.node_server("n1", [10, 0, 0, 11].into()).unwrap();
        assert!(!believes(&node.certificate, ours.ca()));
    }
}
