//! The CSR signer.
//!
//! Signs requests with the cluster CA.
//!
//! The certificate is DER-encoded directly instead of with a library's builder, because a subject may have
//! any number of groups. The subject is re-encoded from the values that the approver checked, never copied
//! from the request's raw bytes.

use std::{net::IpAddr, time::Duration};

use api::certificates::{COMMON_NAME, Name, ORGANIZATION, SigningRequest, Subject};
use jiff::Timestamp;
use rcgen::{KeyPair, PublicKeyData, SigningKey};
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, prelude::FromDer};
use yasna::{DERWriter, Tag, models::ObjectIdentifier, tags};

/// How far certificates are backdated to tolerate clock skew. Matches upstream.
const BACKDATE: Duration = Duration::from_secs(300);
/// For lifetimes shorter than this, the expiration time is not backdated. Matches upstream.
const SHORT: Duration = Duration::from_secs(8 * 3600);
/// The Unix time, in seconds, from which certificates encode years with four digits.
const YEAR_2050: i64 = 2_524_608_000;

/// Usage names and their bits in the Key Usage extension.
const KEY_USAGES: [(&str, u16); 10] = [
    ("signing", 0),
    ("digital signature", 0),
    ("content commitment", 1),
    ("key encipherment", 2),
    ("data encipherment", 3),
    ("key agreement", 4),
    ("cert sign", 5),
    ("crl sign", 6),
    ("encipher only", 7),
    ("decipher only", 8),
];

/// Usage names and their OIDs in the Extended Key Usage extension.
const EXTENDED_USAGES: [(&str, &[u64]); 13] = [
    ("any", &[2, 5, 29, 37, 0]),
    ("server auth", &[1, 3, 6, 1, 5, 5, 7, 3, 1]),
    ("client auth", &[1, 3, 6, 1, 5, 5, 7, 3, 2]),
    ("code signing", &[1, 3, 6, 1, 5, 5, 7, 3, 3]),
    ("email protection", &[1, 3, 6, 1, 5, 5, 7, 3, 4]),
    ("s/mime", &[1, 3, 6, 1, 5, 5, 7, 3, 4]),
    ("ipsec end system", &[1, 3, 6, 1, 5, 5, 7, 3, 5]),
    ("ipsec tunnel", &[1, 3, 6, 1, 5, 5, 7, 3, 6]),
    ("ipsec user", &[1, 3, 6, 1, 5, 5, 7, 3, 7]),
    ("timestamping", &[1, 3, 6, 1, 5, 5, 7, 3, 8]),
    ("ocsp signing", &[1, 3, 6, 1, 5, 5, 7, 3, 9]),
    ("microsoft sgc", &[1, 3, 6, 1, 4, 1, 311, 10, 3, 3]),
    ("netscape sgc", &[2, 16, 840, 1, 113_730, 4, 1]),
];

const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const BASIC_CONSTRAINTS: &[u64] = &[2, 5, 29, 19];
const AUTHORITY_KEY: &[u64] = &[2, 5, 29, 35];
const EXTENDED_KEY_USAGE: &[u64] = &[2, 5, 29, 37];

/// An error loading the CA or signing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The CA key cannot be parsed.
    #[error("the CA key cannot be read")]
    Key(#[source] rcgen::Error),
    /// The CA key type is not supported.
    #[error("the CA's signature algorithm is not supported")]
    Algorithm,
    /// No certificate matches the key.
    #[error("no CA certificate matches the CA key")]
    Certificate,
    /// The CA has expired.
    #[error("the signer has expired: NotAfter={0}")]
    Expired(Timestamp),
    /// The request contains an unknown usage.
    #[error("unrecognized usage values: [{0:?}]")]
    Usage(String),
    /// The signing operation failed.
    #[error("failed to sign certificate")]
    Sign(#[source] rcgen::Error),
}

/// The cluster CA, ready to sign.
pub(crate) struct Authority {
    key: KeyPair,
    /// The DER-encoded signature algorithm.
    algorithm: Vec<u8>,
    subject: Vec<u8>,
    key_id: Option<Vec<u8>>,
    not_after: Timestamp,
}

impl Authority {
    /// Loads the CA from PEM certificates and a PEM key. One certificate must match the key.
    pub(crate) fn read(certificates: &str, key: &str) -> Result<Self, Error> {
        let key = key_pair::from_pem(key).map_err(Error::Key)?;
        let public = key.subject_public_key_info();
        for der in api::pem::certificates(certificates) {
            let Ok((_, certificate)) = X509Certificate::from_der(&der) else { continue };
            if certificate.public_key().raw != public {
                continue;
            }
            let key_id =
                certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                    ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                    _ => None,
                });
            let not_after = Timestamp::from_second(certificate.validity().not_after.timestamp());
            return Ok(Self {
                algorithm: algorithm(&key)?,
                subject: certificate.subject().as_raw().to_vec(),
                key_id,
                not_after: not_after.unwrap_or(Timestamp::MAX),
                key,
            });
        }
        Err(Error::Certificate)
    }

    /// Issues a PEM certificate for the request. It expires no later than the CA.
    pub(super) fn sign(
        &self,
        request: &SigningRequest,
        usages: &[String],
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<String, Error> {
        if now >= self.not_after {
            return Err(Error::Expired(self.not_after));
        }
        let usages = Usages::read(usages)?;
        let from = now.saturating_sub(BACKDATE).unwrap_or(now);
        let to = if lifetime < SHORT { now } else { from }.saturating_add(lifetime).unwrap_or(self.not_after);
        let to = to.min(self.not_after);
        let body = yasna::construct_der(|writer| self.body(writer, request, &usages, (from, to)));
        let signature = self.key.sign(&body).map_err(Error::Sign)?;
        let certificate = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&body);
                writer.next().write_der(&self.algorithm);
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        });
        Ok(api::pem::encode("CERTIFICATE", &certificate))
    }

    /// Writes the `TBSCertificate` (RFC 5280, section 4.1).
    fn body(
        &self,
        writer: DERWriter<'_>,
        request: &SigningRequest,
        usages: &Usages,
        valid: (Timestamp, Timestamp),
    ) {
        // X.509 version 3 is encoded as 2.
        const VERSION: u8 = 2;
        writer.write_sequence(|writer| {
            writer.next().write_tagged(Tag::context(0), |writer| writer.write_u8(VERSION));
            writer.next().write_bigint_bytes(&serial(), true);
            writer.next().write_der(&self.algorithm);
            writer.next().write_der(&self.subject);
            writer.next().write_sequence(|writer| {
                time(writer.next(), valid.0);
                time(writer.next(), valid.1);
            });
            subject(writer.next(), &request.subject);
            writer.next().write_der(&request.public_key);
            writer.next().write_tagged(Tag::context(3), |writer| {
                writer.write_sequence(|writer| {
                    let mut add = |id: &[u64], critical: bool, value: Vec<u8>| {
                        writer.next().write_sequence(|writer| {
                            writer.next().write_oid(&ObjectIdentifier::from_slice(id));
                            if critical {
                                writer.next().write_bool(true);
                            }
                            writer.next().write_bytes(&value);
                        });
                    };
                    if let Some(value) = usages.of_key() {
                        add(KEY_USAGE, true, value);
                    }
                    if let Some(value) = usages.extended_key_usage() {
                        add(EXTENDED_KEY_USAGE, false, value);
                    }
                    // An empty sequence means that the subject is not a CA.
                    add(
                        BASIC_CONSTRAINTS,
                        true,
                        yasna::construct_der(|writer| writer.write_sequence(|_| {})),
                    );
                    if let Some(id) = &self.key_id {
                        let value = yasna::construct_der(|writer| {
                            writer.write_sequence(|writer| {
                                writer.next().write_tagged_implicit(Tag::context(0), |w| w.write_bytes(id));
                            });
                        });
                        add(AUTHORITY_KEY, false, value);
                    }
                    if !request.names.is_empty() {
                        let is_only_name = request.subject == Subject::default();
                        add(ALTERNATIVE_NAMES, is_only_name, names(&request.names));
                    }
                });
            });
        });
    }
}

/// The key usages and extended key usages of a certificate.
#[derive(Debug, Default, PartialEq)]
struct Usages {
    /// Bit `n` corresponds to bit `n` of the Key Usage extension.
    key: u16,
    extended: Vec<&'static [u64]>,
}

impl Usages {
    fn read(words: &[String]) -> Result<Self, Error> {
        let mut usages = Self::default();
        for word in words {
            if let Some((_, bit)) = KEY_USAGES.iter().find(|(name, _)| name == word) {
                usages.key |= 1 << bit;
            } else if let Some((_, id)) = EXTENDED_USAGES.iter().find(|(name, _)| name == word) {
                usages.extended.push(id);
            } else {
                return Err(Error::Usage(word.clone()));
            }
        }
        usages.extended.sort_unstable();
        usages.extended.dedup();
        Ok(usages)
    }

    fn of_key(&self) -> Option<Vec<u8>> {
        // Bit 0 is the most significant bit of the first byte. Trailing zeros are omitted.
        let bits = self.key.reverse_bits().to_be_bytes();
        let length = (u16::BITS - self.key.leading_zeros()) as usize;
        (length > 0).then(|| {
            yasna::construct_der(|writer| writer.write_bitvec_bytes(&bits[..length.div_ceil(8)], length))
        })
    }

    fn extended_key_usage(&self) -> Option<Vec<u8>> {
        (!self.extended.is_empty()).then(|| {
            yasna::construct_der(|writer| {
                writer.write_sequence(|writer| {
                    for id in &self.extended {
                        writer.next().write_oid(&ObjectIdentifier::from_slice(id));
                    }
                });
            })
        })
    }
}

/// Encodes the signature `AlgorithmIdentifier` for a key.
fn algorithm(key: &KeyPair) -> Result<Vec<u8>, Error> {
    // The parameters are NULL for RSA and absent otherwise.
    let known: [(&rcgen::SignatureAlgorithm, &[u64], bool); 4] = [
        (&rcgen::PKCS_ECDSA_P256_SHA256, &[1, 2, 840, 10_045, 4, 3, 2], false),
        (&rcgen::PKCS_ECDSA_P384_SHA384, &[1, 2, 840, 10_045, 4, 3, 3], false),
        (&rcgen::PKCS_ED25519, &[1, 3, 101, 112], false),
        (&rcgen::PKCS_RSA_SHA256, &[1, 2, 840, 113_549, 1, 1, 11], true),
    ];
    let found = known.into_iter().find(|(algorithm, ..)| *algorithm == key.algorithm());
    let (_, id, has_null) = found.ok_or(Error::Algorithm)?;
    Ok(yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_oid(&ObjectIdentifier::from_slice(id));
            if has_null {
                writer.next().write_null();
            }
        });
    }))
}

/// Encodes an RFC 5280 `Name` with one RDN for each attribute type, as Go does.
fn subject(writer: DERWriter<'_>, subject: &Subject) {
    // Country, province, locality, street, postal code, organization, unit, common name and serial number.
    const ORDER: [u8; 9] = [6, 8, 7, 9, 17, ORGANIZATION, 11, COMMON_NAME, 5];
    let descriptions = subject.descriptions.iter().map(|(kind, text)| (*kind, text));
    let groups = subject.organizations.iter().map(|group| (ORGANIZATION, group));
    let user = Some((COMMON_NAME, &subject.common_name)).filter(|(_, user)| !user.is_empty());
    let all: Vec<(u8, &String)> = descriptions.chain(groups).chain(user).collect();
    writer.write_sequence(|writer| {
        for kind in ORDER.into_iter().filter(|kind| all.iter().any(|(of, _)| of == kind)) {
            writer.next().write_set_of(|writer| {
                for (_, text) in all.iter().filter(|(of, _)| *of == kind) {
                    attribute(writer.next(), kind, text);
                }
            });
        }
    });
}

fn attribute(writer: DERWriter<'_>, kind: u8, text: &str) {
    // A country must be a PrintableString, and Go uses that type for every value that allows it.
    let is_printable =
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&byte));
    let tag = if is_printable { tags::TAG_PRINTABLESTRING } else { tags::TAG_UTF8STRING };
    writer.write_sequence(|writer| {
        writer.next().write_oid(&ObjectIdentifier::from_slice(&[2, 5, 4, kind.into()]));
        writer.next().write_tagged_implicit(tag, |writer| writer.write_bytes(text.as_bytes()));
    });
}

fn names(names: &[Name]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for name in names {
                let (tag, bytes) = match name {
                    Name::Email(name) => (1, name.as_bytes().to_vec()),
                    Name::Dns(name) => (2, name.as_bytes().to_vec()),
                    Name::Uri(name) => (6, name.as_bytes().to_vec()),
                    Name::Address(IpAddr::V4(ip)) => (7, ip.octets().to_vec()),
                    Name::Address(IpAddr::V6(ip)) => (7, ip.octets().to_vec()),
                };
                writer.next().write_tagged_implicit(Tag::context(tag), |writer| writer.write_bytes(&bytes));
            }
        });
    })
}

fn time(writer: DERWriter<'_>, at: Timestamp) {
    let (tag, format) = if at.as_second() < YEAR_2050 {
        (tags::TAG_UTCTIME, "%y%m%d%H%M%SZ")
    } else {
        (tags::TAG_GENERALIZEDTIME, "%Y%m%d%H%M%SZ")
    };
    let text = at.strftime(format).to_string();
    writer.write_tagged_implicit(tag, |writer| writer.write_bytes(text.as_bytes()));
}

/// Generates a unique, positive serial number.
fn serial() -> [u8; 16] {
    let mut bytes = *uuid::Uuid::new_v4().as_bytes();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    bytes
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa};

    use super::*;

    /// Certificate and key of a new CA, in PEM.
    pub(crate) fn authority() -> (String, String) {
        let key = key_pair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "test");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    /// Returns a PEM CSR for a user in one group.
    pub(crate) fn request(user: &str, group: &str, names: &[&str]) -> String {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, user);
        params.distinguished_name.push(DnType::OrganizationName, group);
        params.serialize_request(&key_pair::generate().unwrap()).unwrap().pem().unwrap()
    }

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn certificate_matches_the_request_and_is_signed_by_the_ca() {
        let (certificate, key) = authority();
        let authority = Authority::read(&certificate, &key).unwrap();
        let request = request("ann", "dev", &["web.example.com", "10.0.0.1"]);
        let mut request = SigningRequest::read(request.as_bytes()).unwrap();
        request.subject.organizations.push("jörg's".to_owned());
        request.subject.descriptions.extend([(11, "web".to_owned()), (6, "DE".to_owned())]);
        let now = Timestamp::from_second(2_000_000_000).unwrap();
        let usages = words(&["digital signature", "key encipherment", "client auth", "decipher only"]);
        let signed = authority.sign(&request, &usages, Duration::from_secs(3600), now).unwrap();
        let der = api::pem::certificates(&signed).next().unwrap();
        let signed = X509Certificate::from_der(&der).unwrap().1;
        let der = api::pem::certificates(&certificate).next().unwrap();
        let issuer = X509Certificate::from_der(&der).unwrap().1;
        signed.verify_signature(Some(issuer.public_key())).unwrap();
        assert_eq!(signed.issuer(), issuer.subject());
        assert_eq!(signed.subject().to_string(), "C=DE, O=dev + O=jörg's, OU=web, CN=ann");
        assert_eq!(signed.public_key().raw, request.public_key);
        let validity = signed.validity();
        assert_eq!(validity.not_before.timestamp(), 2_000_000_000 - 300);
        assert_eq!(validity.not_after.timestamp(), 2_000_000_000 + 3600);
        let usage = signed.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && usage.key_encipherment() && usage.decipher_only());
        assert!(!usage.key_cert_sign() && !usage.encipher_only());
        let extended = signed.extended_key_usage().unwrap().unwrap().value;
        assert!(extended.client_auth && !extended.server_auth);
        assert!(!signed.is_ca());
        assert_eq!(signed.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 2);
    }

    #[test]
    fn no_certificate_outlives_its_authority() {
        let (certificate, key) = authority();
        let authority = Authority::read(&certificate, &key).unwrap();
        let request = SigningRequest::read(request("ann", "dev", &[]).as_bytes()).unwrap();
        let almost = authority.not_after.saturating_sub(Duration::from_secs(60)).unwrap();
        let year = Duration::from_secs(365 * 86_400);
        let signed = authority.sign(&request, &words(&["client auth"]), year, almost).unwrap();
        let der = api::pem::certificates(&signed).next().unwrap();
        let validity = X509Certificate::from_der(&der).unwrap().1.validity().clone();
        assert_eq!(validity.not_after.timestamp(), authority.not_after.as_second());
        assert!(authority.sign(&request, &[], year, authority.not_after).is_err());
    }

    #[test]
    fn a_key_needs_its_own_certificate() {
        let ((certificate, key), (other, _)) = (authority(), authority());
        assert!(matches!(Authority::read(&other, &key), Err(Error::Certificate)));
        assert!(Authority::read(&format!("{other}{certificate}"), &key).is_ok());
    }
}
