//! CA pinning.
//!
//! Knows the servers of a cluster by the hash of its CA, before the CA itself is known.
//!
//! A server sends the certificate of the CA after its own. If that has the hash, it is believed, and the
//! server's certificate is verified as usual. So a token is never sent to anybody else.

use http_client::tls::Presented;
use rustls::{Error, RootCertStore};

use super::token::hash;

/// Accepts the servers of the CA whose certificate has the hash `pinned`.
pub(super) fn verify(pinned: &str, presented: &Presented<'_>) -> Result<(), Error> {
    let authority = presented.intermediates.iter().find(|certificate| hash(certificate) == pinned);
    let authority = authority
        .ok_or_else(|| Error::General("the token's CA hash does not match the cluster CA".to_owned()))?;
    let mut roots = RootCertStore::empty();
    roots.add(authority.clone())?;
    presented.verify(&roots)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};

    use super::*;
    use crate::pki::Pki;

    #[test]
    fn to_show_the_authority_is_not_enough() {
        let (ours, theirs) = (Pki::create().unwrap(), Pki::create().unwrap());
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let pinned = hash(&der(ours.ca()));
        let believes = |leaf: &str, ca: &str| {
            let name = ServerName::try_from("localhost").unwrap();
            let (certificate, intermediates, now) = (der(leaf), [der(ca)], UnixTime::now());
            let presented =
                Presented { certificate: &certificate, intermediates: &intermediates, name: &name, now };
            verify(&pinned, &presented).is_ok()
        };
        let server = |pki: &Pki| pki.server("s", &[], "cluster.local").unwrap().certificate;
        assert!(believes(&server(&ours), ours.ca()));
        assert!(!believes(&server(&theirs), theirs.ca()));
        assert!(!believes(&server(&theirs), ours.ca()));
        let node = ours.node_server("n1", [10, 0, 0, 11].into()).unwrap();
        assert!(!believes(&node.certificate, ours.ca()));
    }
}
