//! Restricts the names in client certificates.

use http_client::tls::{ClientVerifier, Leaf};
use rustls::pki_types::ServerName;

use crate::options::AllowedClients;
use crate::x509::{common_name, has_dns_name};

/// Makes `verifier` reject certificates that do not match the allowlist `allowed`.
pub(crate) fn restrict(verifier: ClientVerifier, allowed: &AllowedClients) -> Result<ClientVerifier, String> {
    if *allowed == AllowedClients::default() {
        return Ok(verifier);
    }
    let host = |host: &String| {
        ServerName::try_from(host.clone())
            .map_err(|_| format!("{host:?} is neither a host name nor an IP address"))
    };
    // As in Go, a wildcard is not expanded: it matches certificates that have the same wildcard.
    let (wildcards, hosts): (Vec<_>, Vec<_>) =
        allowed.hosts.iter().cloned().partition(|host| host.starts_with("*."));
    let hosts: Vec<_> = hosts.iter().map(host).collect::<Result<_, _>>()?;
    let common_names = allowed.common_names.clone();
    Ok(verifier.with_filter(move |certificate| {
        let has_host = |leaf: Leaf<'_>| hosts.iter().any(|host| leaf.verify_name(host).is_ok());
        common_name(certificate).is_some_and(|name| common_names.contains(&name))
            || wildcards.iter().any(|wildcard| has_dns_name(certificate, wildcard))
            || Leaf::parse(certificate).is_ok_and(has_host)
    }))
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
