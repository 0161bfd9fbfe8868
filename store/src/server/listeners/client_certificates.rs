//! Client certificate verification.
//!
//! Extends the rustls checks to match etcd: certificate names can be restricted, expired CAs are rejected,
//! and a CA certificate can itself be used as a client certificate.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};

use crate::options::AllowedClients;
use crate::x509::{common_name, is_valid_at, may_have_issued};

/// Creates a verifier that accepts client certificates that pass the standard verifier `known` and match the
/// allowlist `allowed`. The CA certificates in `authorities` are also valid client certificates, unless a CRL
/// is configured.
pub(crate) fn verifier(
    allowed: &AllowedClients,
    known: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    has_revocation_list: bool,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let host = |host: &String| {
        ServerName::try_from(host.clone())
            .map_err(|_| format!("{host:?} is neither a host name nor an IP address"))
    };
    let hosts = allowed.hosts.iter().map(host).collect::<Result<_, _>>()?;
    let allows_all = *allowed == AllowedClients::default();
    let common_names = allowed.common_names.clone();
    Ok(Arc::new(Verifier { known, authorities, has_revocation_list, allows_all, common_names, hosts }))
}

struct Verifier {
    /// The standard verifier, which accepts any certificate issued by the CAs.
    known: Arc<dyn ClientCertVerifier>,
    /// The trusted CAs. The standard verifier does not check their expiration.
    authorities: Vec<CertificateDer<'static>>,
    has_revocation_list: bool,
    allows_all: bool,
    common_names: Vec<String>,
    hosts: Vec<ServerName<'static>>,
}

impl Verifier {
    /// Whether a certificate is itself a trusted CA. `openssl req -x509` creates such certificates, which
    /// rustls would reject for a client.
    fn is_authority(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        let is_listed =
            !self.has_revocation_list && self.authorities.iter().any(|trusted| trusted == certificate);
        is_listed && is_valid_at(certificate, now.as_secs())
    }

    /// Whether all CAs that may have issued a certificate have expired.
    fn has_expired_authority(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let last = intermediates.last().unwrap_or(certificate);
        let mut signers =
            self.authorities.iter().filter(|authority| may_have_issued(authority, last)).peekable();
        signers.peek().is_some() && !signers.any(|signer| is_valid_at(signer, now.as_secs()))
    }

    /// Whether the options allow a client with this certificate.
    fn is_allowed(&self, certificate: &CertificateDer<'_>) -> bool {
        let has_name = || common_name(certificate).is_some_and(|name| self.common_names.contains(&name));
        let has_host = || {
            ParsedCertificate::try_from(certificate)
                .is_ok_and(|parsed| self.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok()))
        };
        self.allows_all || has_name() || has_host()
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier")
            .field("common_names", &self.common_names)
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.known.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = match self.is_authority(certificate, now) {
            true => ClientCertVerified::assertion(),
            false => self.known.verify_client_cert(certificate, intermediates, now)?,
        };
        if self.has_expired_authority(certificate, intermediates, now) {
            return Err(CertificateError::Expired.into());
        }
        match self.is_allowed(certificate) {
            true => Ok(verified),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.known.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.known.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.known.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::RootCertStore;
    use rustls::crypto::aws_lc_rs;
    use rustls::server::WebPkiClientVerifier;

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
        let mut roots = RootCertStore::empty();
        roots.add(ours.der().clone()).unwrap();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let all = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
        let accepts = |allowed: &AllowedClients, certificate: &CertificateDer<'_>| {
            let verifier = verifier(allowed, all.clone(), vec![ours.der().clone()], false).unwrap();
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
        let nowhere = AllowedClients { hosts: names(&["no host"]), ..AllowedClients::default() };
        assert!(verifier(&nowhere, all, Vec::new(), false).unwrap_err().contains("no host"));
    }

    #[test]
    fn an_expired_ca_is_rejected() {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(2040, 1, 1);
        let authority = CertifiedIssuer::self_signed(params, key_pair::generate().unwrap()).unwrap();
        let client = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let client = client.signed_by(&key_pair::generate().unwrap(), &authority).unwrap().der().clone();
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).unwrap();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let all = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
        let verifier =
            verifier(&AllowedClients::default(), all, vec![authority.der().clone()], false).unwrap();
        for (year, expected) in [(2039, true), (2041, false)] {
            let time = rcgen::date_time_ymd(year, 1, 1).unix_timestamp();
            let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(time.unsigned_abs()));
            assert_eq!(verifier.verify_client_cert(&client, &[], time).is_ok(), expected, "{year}");
        }
    }
}
