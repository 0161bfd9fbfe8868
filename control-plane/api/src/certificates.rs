//! X.509 certificates and PKCS #10 certificate signing requests.
//!
//! A single function parses the subject of certificates and requests, so the approver, the signer and all
//! authenticators see the same [`Subject`] (invariant C6).

use std::net::IpAddr;

use jiff::Timestamp;
use x509_parser::{
    asn1_rs::Tag,
    certificate::X509Certificate,
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    x509::{AttributeTypeAndValue, X509Name},
};

use crate::{Invalid, pem};

/// Last arc of the common name OID (2.5.4.3).
pub const COMMON_NAME: u8 = 3;
/// Last arc of the organization OID (2.5.4.10).
pub const ORGANIZATION: u8 = 10;
/// Last OID arcs of the informational subject attributes: serial number, country, locality, province, street,
/// organizational unit and postal code. As in upstream's signer, unrecognized attributes are dropped.
const DESCRIPTIONS: [u8; 7] = [5, 6, 7, 8, 9, 11, 17];

/// The OID of the subject attribute that holds the user's UID.
const UID: &str = "1.3.6.1.4.1.57683.2";

/// The subject of a certificate or signing request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The common name, used as the user name. Empty if absent.
    pub common_name: String,
    /// The organizations, used as group names.
    pub organizations: Vec<String>,
    /// Informational attributes such as the country, each with the last arc of its OID (2.5.4.N).
    pub descriptions: Vec<(u8, String)>,
}

/// The identifying fields of a certificate. The TLS layer verifies its signature and validity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate's subject.
    pub subject: Subject,
    /// The serial number in hexadecimal: upper case, without leading zeros.
    pub serial: String,
    /// Start of the validity period.
    pub not_before: Timestamp,
}

/// A parsed certificate signing request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningRequest {
    /// The requested subject.
    pub subject: Subject,
    /// The public key with its algorithm, in DER.
    pub public_key: Vec<u8>,
    /// The requested subject alternative names.
    pub names: Vec<Name>,
}

/// A subject alternative name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    /// A DNS name.
    Dns(String),
    /// An IP address.
    Address(IpAddr),
    /// An email address.
    Email(String),
    /// A URI.
    Uri(String),
}

impl Subject {
    /// Parses a subject. Rejects input that parsers could interpret differently: multiple common names, and
    /// names that are not plain text.
    fn read(name: &X509Name<'_>) -> Result<Self, Invalid> {
        let (mut subject, mut has_name) = (Self::default(), false);
        for attribute in name.iter_attributes() {
            // These two bytes encode the OID prefix 2.5.4.
            let &[0x55, 0x04, kind] = attribute.attr_type().as_bytes() else { continue };
            let text = decode(attribute).filter(|text| !text.contains(char::is_control));
            match (kind, text) {
                (COMMON_NAME, _) if has_name => {
                    return Err(Invalid("the subject has more than one common name".to_owned()));
                }
                (COMMON_NAME | ORGANIZATION, None) => {
                    return Err(Invalid("a common name or organization is not plain text".to_owned()));
                }
                (COMMON_NAME, Some(text)) => (subject.common_name, has_name) = (text, true),
                (ORGANIZATION, Some(text)) => subject.organizations.push(text),
                (_, Some(text)) if DESCRIPTIONS.contains(&kind) => {
                    subject.descriptions.push((kind, text));
                }
                _ => {}
            }
        }
        Ok(subject)
    }
}

/// Decodes a subject attribute as Go's `crypto/x509` does: a T61String is Latin-1, and a BMPString is UCS-2.
fn decode(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    match value.tag() {
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units = value.data.strip_suffix(&[0, 0]).unwrap_or(value.data).chunks(2);
            let character = |unit: &[u8]| match u16::from_be_bytes(unit.try_into().ok()?) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                point => char::from_u32(point.into()),
            };
            units.map(character).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

impl Certificate {
    /// Reads a certificate from DER.
    pub fn read(der: &[u8]) -> Result<Self, Invalid> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|why| Invalid(why.to_string()))?;
        let not_before = Timestamp::from_second(certificate.validity().not_before.timestamp());
        Ok(Self {
            subject: Subject::read(certificate.subject())?,
            serial: crate::revocation::serial(&certificate.raw_serial_as_string()).unwrap_or_default(),
            not_before: not_before.unwrap_or(Timestamp::MIN),
        })
    }

    /// Parses the first certificate in PEM data.
    pub fn read_pem(pem: &[u8]) -> Result<Self, Invalid> {
        let der = pem::certificates(pem).next();
        Self::read(&der.ok_or_else(|| Invalid("no PEM certificate found".to_owned()))?)
    }
}

impl SigningRequest {
    /// Parses a PEM-encoded request and verifies its signature, which proves possession of the private key.
    pub fn read(pem: &[u8]) -> Result<Self, Invalid> {
        let invalid = |why: &dyn std::fmt::Display| Invalid(why.to_string());
        // Parse the PEM strictly, so that an external CSR approver with a different parser sees the same
        // request as the signer.
        let blocks = pem::strict(pem, "CERTIFICATE REQUEST").unwrap_or_default();
        let [der] = blocks.as_slice() else {
            return Err(invalid(&"PEM block type must be CERTIFICATE REQUEST"));
        };
        let (_, request) = X509CertificationRequest::from_der(der).map_err(|why| invalid(&why))?;
        request.verify_signature().map_err(|why| invalid(&why))?;
        let info = &request.certification_request_info;
        let mut names = Vec::new();
        for extension in request.requested_extensions().into_iter().flatten() {
            if let ParsedExtension::SubjectAlternativeName(alternative) = extension {
                names.extend(alternative.general_names.iter().filter_map(name));
            }
        }
        Ok(Self { subject: Subject::read(&info.subject)?, public_key: info.subject_pki.raw.to_vec(), names })
    }
}

/// Returns the user's UID from the subject of a DER certificate, or an empty string if it has none. The signer
/// never copies a UID from a request.
pub fn subject_uid(der: &[u8]) -> Result<String, Invalid> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|why| Invalid(why.to_string()))?;
    let uids = certificate.subject().iter_attributes().filter(|one| one.attr_type().to_id_string() == UID);
    let uids: Vec<String> = uids.map(|one| decode(one).unwrap_or_default()).collect();
    match uids.as_slice() {
        [] => Ok(String::new()),
        [uid] if !uid.is_empty() => Ok(uid.clone()),
        _ => Err(Invalid("the subject must have at most one UID, a non-empty string".to_owned())),
    }
}

/// Checks that `pem` contains at least one certificate and no other or malformed PEM blocks.
pub fn check_chain(pem: &[u8]) -> Result<(), Invalid> {
    let invalid = |why: &dyn std::fmt::Display| Invalid(why.to_string());
    let blocks = pem::strict(pem, "CERTIFICATE").map_err(|why| match why {
        pem::Error::Label { label, .. } => {
            Invalid(format!("only CERTIFICATE PEM blocks are allowed, found {label:?}"))
        }
        pem::Error::Malformed => invalid(&why),
    })?;
    for der in &blocks {
        X509Certificate::from_der(der).map_err(|why| invalid(&why))?;
    }
    if blocks.is_empty() { Err(invalid(&"must contain at least one CERTIFICATE PEM block")) } else { Ok(()) }
}

/// Converts a subject alternative name. As upstream, unsupported name types are dropped.
fn name(name: &GeneralName<'_>) -> Option<Name> {
    match name {
        GeneralName::DNSName(name) => Some(Name::Dns((*name).to_owned())),
        GeneralName::RFC822Name(name) => Some(Name::Email((*name).to_owned())),
        GeneralName::URI(name) => Some(Name::Uri((*name).to_owned())),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
            .ok()
            .map(Name::Address),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, SanType};

    use super::*;

    fn request() -> String {
        let key = key_pair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["web.example.com".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "ann");
        params.distinguished_name.push(DnType::OrganizationName, "dev");
        params.subject_alt_names.push(SanType::IpAddress([10, 0, 0, 1].into()));
        params.serialize_request(&key).unwrap().pem().unwrap()
    }

    #[test]
    fn a_request_yields_its_subject_and_alternative_names() {
        let read = SigningRequest::read(request().as_bytes()).unwrap();
        assert_eq!(
            (read.subject.common_name.as_str(), &read.subject.organizations[..]),
            ("ann", &["dev".to_owned()][..])
        );
        assert_eq!(read.names, [Name::Dns("web.example.com".into()), Name::Address([10, 0, 0, 1].into())]);
    }

    #[test]
    fn a_subject_that_can_be_read_in_two_ways_is_refused_in_requests_and_certificates() {
        let second = |kind: u8| DnType::CustomDnType(vec![2, 5, 4, kind.into()]);
        let wide = || rcgen::DnValue::UniversalString("system:masters".try_into().unwrap());
        let cases: [(DnType, rcgen::DnValue, bool); 5] = [
            (second(ORGANIZATION), "ops".into(), true),
            (second(COMMON_NAME), "root".into(), false),
            (second(COMMON_NAME), "".into(), false),
            (second(ORGANIZATION), wide(), false),
            (DnType::CommonName, "root\0ann".into(), false),
        ];
        for (kind, value, expect) in cases {
            let (key, mut params) = (key_pair::generate().unwrap(), CertificateParams::default());
            params.distinguished_name.push(kind, value.clone());
            let request = params.serialize_request(&key).unwrap().pem().unwrap();
            assert_eq!(SigningRequest::read(request.as_bytes()).is_ok(), expect, "{value:?}");
            let certificate = params.self_signed(&key).unwrap().pem();
            assert_eq!(Certificate::read_pem(certificate.as_bytes()).is_ok(), expect, "{value:?}");
        }
    }

    #[test]
    fn a_subject_may_use_the_string_types_of_older_authorities() {
        let (key, mut params) = (key_pair::generate().unwrap(), CertificateParams::default());
        let name = &mut params.distinguished_name;
        name.push(DnType::CommonName, rcgen::DnValue::BmpString("zoë".try_into().unwrap()));
        name.push(DnType::OrganizationName, rcgen::DnValue::TeletexString("dev_ops".try_into().unwrap()));
        let subject = Certificate::read(params.self_signed(&key).unwrap().der()).unwrap().subject;
        assert_eq!(
            (subject.common_name.as_str(), subject.organizations),
            ("zoë", vec!["dev_ops".to_owned()])
        );
    }

    #[test]
    fn malformed_or_wrongly_signed_requests_are_rejected() {
        let wrong = SigningRequest::read(b"nonsense").unwrap_err();
        assert_eq!(wrong.to_string(), "PEM block type must be CERTIFICATE REQUEST");
        let certificate = request().replace("CERTIFICATE REQUEST", "CERTIFICATE");
        assert!(SigningRequest::read(certificate.as_bytes()).is_err());
        assert!(check_chain(request().as_bytes()).is_err() && check_chain(b"").is_err());
        let key = key_pair::generate().unwrap();
        let certificate = CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap().pem();
        assert_eq!(check_chain(format!("{certificate}{certificate}").as_bytes()), Ok(()));
        let mut der = pem::strict(request().as_bytes(), "CERTIFICATE REQUEST").unwrap().remove(0);
        *der.last_mut().unwrap() ^= 1;
        assert!(SigningRequest::read(pem::encode("CERTIFICATE REQUEST", &der).as_bytes()).is_err());
    }

    #[test]
    fn a_request_that_only_some_parsers_find_is_refused() {
        let (hidden, visible) = (request().replace('\n', "\r"), request());
        assert!(SigningRequest::read(format!("comment\n{visible}").replace('\n', "\r\n").as_bytes()).is_ok());
        for text in
            [format!("\r{hidden}\n{visible}"), format!("{hidden}\n{}", visible.split_once('\n').unwrap().1)]
        {
            assert!(SigningRequest::read(text.as_bytes()).is_err(), "{text:?}");
        }
    }
}
