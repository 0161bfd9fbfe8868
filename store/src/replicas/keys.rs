//! Derives keys and certificates from the replicas' secret. Replicas of different versions must derive the
//! same keys, so the labels and the method never change.

use aws_lc_rs::hmac;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;

use crate::options::Tls;

/// The name of the CA for Raft traffic, also used as the key derivation label.
const PEER_CA: &str = "peers.replicas.kontiki.io";
/// The bytes that precede the seed in a PKCS #8 encoded Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Derives the Ed25519 key for one purpose.
pub(super) fn derive(secret: &str, label: &str) -> PrivateKeyDer<'static> {
    let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), label.as_bytes());
    PrivateKeyDer::Pkcs8([PKCS8_PREFIX, seed.as_ref()].concat().into())
}

/// Describes a certificate that does not expire. Any holder of the secret can issue a new one, so expiry
/// would only make the cluster depend on clocks.
pub(super) fn params(name: &str, hosts: &[&str]) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())?;
    // Set the name explicitly, because replicas built with different rcgen versions must agree on the issuer.
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(4096, 1, 1);
    Ok(params)
}

/// Issues a peer certificate for `host` from the CA that the secret defines.
pub(super) fn peer_tls(secret: &str, host: &str) -> Result<Tls, rcgen::Error> {
    let mut ca = params(PEER_CA, &[])?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::try_from(&derive(secret, PEER_CA))?)?;
    let key = key_pair::generate()?;
    let cert_pem = params("replica", &[host])?.signed_by(&key, &ca)?.pem();
    Ok(Tls { cert_pem, key_pem: key.serialize_pem(), ca_pem: Some(ca.pem()), ..Tls::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_version_derives_the_same_keys() {
        for (label, end) in
            [(super::super::channel::NAME, 0x2e0a_8f69_65a3_5786_u64), (PEER_CA, 0x36ea_ae81_63f8_86f2)]
        {
            assert!(derive("secret", label).secret_der().ends_with(&end.to_be_bytes()), "{label}");
        }
    }
}
