//! CA pinning.
//!
//! Authenticates a cluster's servers by the CA hash, before the CA certificate is known.
//!
//! A server includes the CA certificate in its chain. If the CA certificate matches the hash in the join
//! token, the client trusts it and verifies the server certificate as usual. The token is therefore never
//! sent to an impostor.

use http_client::tls::{Presented, Roots};
use rustls::{Error, pki_types::CertificateDer};

use super::token::hash;

/// Verifies the presented chain against the CA whose certificate hash is `pinned`.
pub(super) fn verify(pinned: &str, presented: &Presented<'_>) -> Result<(), Error> {
    let authority = presented.intermediates.iter().find(|certificate| hash(certificate) == pinned);
    let authority = authority
        .ok_or_else(|| Error::General("the token's CA hash does not match the cluster CA".to_owned()))?;
    let mut roots = Roots::default();
    roots.add(authority.clone())?;
    presented.verify(&roots)
}

/// Extracts the cluster CAs as PEM from a server's certificate chain. The server must have completed a
/// handshake checked by [`verify`].
///
/// The pinned CA signed the server's key, and that key authenticated the chain, so trust does not depend on
/// any API object (invariant C10). The chain ends with the server's trusted CAs (two during a rotation). The
/// preceding cross certificates are skipped, because they hold the keys of retired CAs.
pub(super) fn authorities(pinned: &str, chain: &[CertificateDer<'_>]) -> String {
    let blocks = chain.iter().skip(1).map(|der| (hash(der) == pinned, api::pem::encode("CERTIFICATE", der)));
    blocks
        .skip_while(|(is_pinned, pem)| !is_pinned && !apiserver::pki::is_issued_by(pem, pem))
        .map(|(_, pem)| pem)
        .collect()
}

/// Returns only the pinned CA among `authorities`. The handshake proves that the server belongs to this CA,
/// whereas any server can append the public certificate of another cluster's CA.
pub(super) fn pinned_authority(pinned: &str, authorities: &str) -> String {
    let found = api::pem::certificates(authorities).find(|der| hash(der) == pinned);
    found.map(|der| api::pem::encode("CERTIFICATE", &der)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::{ServerName, UnixTime, pem::PemObject};

    use super::*;
    use crate::pki::Pki;

    #[test]
    fn an_appended_ca_is_not_the_pinned_one() {
        let (victim, foreign) = (Pki::create().unwrap(), Pki::create().unwrap());
        let pinned = hash(&api::pem::certificates(foreign.ca()).next().unwrap());
        let found = pinned_authority(&pinned, &format!("{}{}", foreign.ca(), victim.ca()));
        assert!(apiserver::pki::is_issued_by(foreign.ca(), &found));
        assert!(!apiserver::pki::is_issued_by(victim.ca(), &found));
    }

    #[test]
    fn either_ca_of_a_rotation_leads_to_both_and_never_to_a_retired_one() {
        let retired = apiserver::pki::Authority::create("retired").unwrap();
        let (old, old_cross) = retired.successor("old").unwrap();
        let (new, new_cross) = old.successor("new").unwrap();
        let leaf = new.issue_server("s", &[], &["localhost".to_owned()], &[]).unwrap().certificate;
        let (old, new) = (old.certificate(), new.certificate());
        let both = format!("{old}{new}");
        for (pinned, trusted) in [(old, both.as_str()), (new, both.as_str()), (new, new)] {
            let text = format!("{leaf}{new_cross}{old_cross}{trusted}");
            let chain: Vec<_> = api::pem::certificates(&text).collect();
            let pinned = hash(&api::pem::certificates(pinned).next().unwrap());
            assert_eq!(authorities(&pinned, &chain), trusted);
        }
    }

    #[test]
    fn presenting_the_ca_is_not_sufficient() {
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
