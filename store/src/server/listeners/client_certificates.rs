//! Restricts the names in client certificates.

use http_client::tls::ClientVerifier;
use rustls::pki_types::ServerName;

use crate::options::AllowedClients;

/// Makes `verifier` reject certificates that do not match the allowlist `allowed`.
pub(crate) fn restrict(verifier: ClientVerifier, allowed: &AllowedClients) -> Result<ClientVerifier, String> {
    let is_invalid = |host: &&String| !host.starts_with("*.") && ServerName::try_from(host.as_str()).is_err();
    if let Some(host) = allowed.hosts.iter().find(is_invalid) {
        return Err(format!("{host:?} is neither a host name nor an IP address"));
    }
    let allowed = allowed.clone();
    Ok(verifier.with_filter(move |certificate| allowed.allows(certificate)))
}

#[cfg(test)]
mod tests {
    use http_client::tls::Roots;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::pki_types::{CertificateDer, UnixTime};
    use rustls::server::danger::ClientCertVerifier as _;

    use super::*;

    #[test]
    fn only_allowlisted_certificates_are_accepted() {
        let authority = |name: &str| {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, key_pair::generate().unwrap()).unwrap()
        };
        let (ours, others) = (authority("ours"), authority("others"));
        let issue = |issuer: &CertifiedIssuer<'_, KeyPair>, name: &str, host: &str| {
            let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.signed_by(&key_pair::generate().unwrap(), issuer).unwrap().der().clone()
        };
        let all = || ClientVerifier::new(Roots::from_pem(ours.pem().as_bytes()).into()).unwrap();
        let accepts = |allowed: &AllowedClients, certificate: &CertificateDer<'_>| {
            let verifier = restrict(all(), allowed).unwrap();
            verifier.verify_client_cert(certificate, &[], UnixTime::now()).is_ok()
        };
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let anybody = AllowedClients::default();
        let members = AllowedClients { common_names: names(&["a", "b"]), ..AllowedClients::default() };
        let hosts = AllowedClients { hosts: names(&["b.example", "127.0.0.1"]), ..AllowedClients::default() };
        let (a, b) = (issue(&ours, "a", "a.example"), issue(&ours, "b", "b.example"));
        let (client, here) = (issue(&ours, "client", "c.example"), issue(&ours, "here", "127.0.0.1"));
        let forged = issue(&others, "a", "b.example");
        for (certificate, expected) in [
            (&a, [true, true, false]),
            (&b, [true, true, true]),
            (&client, [true, false, false]),
            (&here, [true, false, true]),
            (&forged, [false, false, false]),
            (ours.der(), [true, false, false]),
            (others.der(), [false, false, false]),
        ] {
            assert_eq!([&anybody, &members, &hosts].map(|allowed| accepts(allowed, certificate)), expected);
        }
        let wildcard = AllowedClients { hosts: names(&["*.b.example"]), ..AllowedClients::default() };
        assert!(accepts(&wildcard, &issue(&ours, "any", "*.b.example")));
        assert!(!accepts(&wildcard, &issue(&ours, "one", "one.b.example")));
        let nowhere = AllowedClients { hosts: names(&["no host"]), ..AllowedClients::default() };
        assert!(restrict(all(), &nowhere).unwrap_err().contains("no host"));
    }
}
