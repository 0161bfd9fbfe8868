//! Creates the cluster CA and issues certificates with it. New keys are ECDSA P-256.

use std::{net::IpAddr, path::Path, time::Duration};

use api::pem;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _, SanType, SerialNumber,
};
use x509_parser::{parse_x509_certificate, prelude::X509Certificate};

/// CA lifetime: ten years, as in kubeadm.
pub const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Lifetime of an issued certificate: one year. [`needs_renewal`] triggers renewal well before expiry.
pub const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The ConfigMap in `kube-system` that announces a new cluster CA to nodes.
pub const CA_CONFIG_MAP: &str = "kontiki-cluster-ca";

/// How far certificates are backdated, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(300);

/// Extra backdating of a CA certificate. A CA is not reissued after the clock is corrected, so it must be
/// valid even if it was created with the hardware clock set to the wrong time zone.
const AUTHORITY_BACKDATE: Duration = Duration::from_secs(86_400);

/// The OID of the subject's organization attribute.
const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];

/// An error issuing, parsing or storing a certificate or key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Creating a key or certificate failed.
    #[error("creating {what}")]
    Make {
        /// The item being created.
        what: &'static str,
        /// The underlying error.
        #[source]
        source: rcgen::Error,
    },
    /// Too many groups were requested. A certificate can carry at most two.
    #[error("{0} groups do not fit in a certificate")]
    Groups(usize),
    /// The certificate cannot be read.
    #[error("the certificate cannot be read: {0}")]
    Read(String),
    /// No certificate was found, or it cannot be parsed.
    #[error("the certificate cannot be read: it is not X.509 in PEM")]
    Malformed,
    /// Reading or writing a certificate or key file failed.
    #[error("{action} {path}", path = path.display())]
    File {
        /// The operation: `reading` or `writing`.
        action: &'static str,
        /// The path of the file.
        path: std::path::PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
}

fn generation_error(what: &'static str) -> impl FnOnce(rcgen::Error) -> Error {
    move |source| Error::Make { what, source }
}

/// A certificate with its private key, both as PEM.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The key in PKCS #8.
    pub key: String,
}

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    key: String,
}

impl Authority {
    /// Creates a self-signed CA with this common name.
    pub fn create(name: &str) -> Result<Self, Error> {
        let key = key_pair::generate().map_err(generation_error("the CA key"))?;
        let params = authority_params(name)?;
        let certificate = params.self_signed(&key).map_err(generation_error("the CA"))?;
        let (certificate, key_pem) = (certificate.pem(), key.serialize_pem());
        Ok(Self { issuer: Issuer::new(params, key), certificate, key: key_pem })
    }

    /// Creates a new CA, plus a cross-signed certificate for it issued by the current CA. If a chain includes
    /// the cross-signed certificate, clients that trust only the current CA accept certificates from the new
    /// CA. `name` must differ from the current CA's name.
    pub fn successor(&self, name: &str) -> Result<(Self, String), Error> {
        let next = Self::create(name)?;
        let mut params = authority_params(name)?;
        params.use_authority_key_identifier_extension = true;
        let cross = params
            .signed_by(next.issuer.key(), &self.issuer)
            .map_err(generation_error("a cross certificate"))?;
        Ok((next, cross.pem()))
    }

    /// Loads a CA from PEM. If there are several certificates, uses the one that matches the key.
    pub fn from_pem(certificates: &str, key: &str) -> Result<Self, Error> {
        let pair = key_pair::from_pem(key).map_err(generation_error("the CA from its key"))?;
        let public = pair.subject_public_key_info();
        let own = pem::certificates(certificates)
            .find(|der| parse(der).is_some_and(|one| one.public_key().raw == public));
        let der = own.or_else(|| pem::certificates(certificates).next()).ok_or(Error::Malformed)?;
        let issuer =
            Issuer::from_ca_cert_der(&der, pair).map_err(generation_error("the CA from its certificate"))?;
        Ok(Self { issuer, certificate: pem::encode("CERTIFICATE", &der), key: key.to_owned() })
    }

    /// Reads a CA from two files.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, Error> {
        let read = |path: &Path| {
            std::fs::read_to_string(path).map_err(|source| Error::File {
                action: "reading",
                path: path.into(),
                source,
            })
        };
        Self::from_pem(&read(certificate)?, &read(key)?)
    }

    /// Writes the CA to two files; the key is readable by its owner only.
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<(), Error> {
        write(certificate, &self.certificate, 0o644)?;
        write(key, &self.key, 0o600)
    }

    /// The CA's own certificate as PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The CA's key as PEM.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Issues a certificate for these DNS names and IP addresses, valid for both server and client
    /// authentication.
    pub fn issue_server(
        &self,
        name: &str,
        groups: &[&str],
        names: &[String],
        addresses: &[IpAddr],
    ) -> Result<Issued, Error> {
        let mut params = params(name, groups, LEAF_LIFETIME)?;
        for name in names {
            let name = name.as_str().try_into().map_err(generation_error("a subject alternative name"))?;
            params.subject_alt_names.push(SanType::DnsName(name));
        }
        params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    /// Issues a client certificate for `user` and at most two `groups`.
    pub fn issue_client(&self, user: &str, groups: &[&str]) -> Result<Issued, Error> {
        let mut params = params(user, groups, LEAF_LIFETIME)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(params)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<Issued, Error> {
        let key = key_pair::generate().map_err(generation_error("a key"))?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        let certificate: Certificate =
            params.signed_by(&key, &self.issuer).map_err(generation_error("a certificate"))?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

impl Issued {
    /// Writes certificate and key to two files; the key is readable by its owner only.
    #[doc(hidden)]
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<(), Error> {
        write(certificate, &self.certificate, 0o644)?;
        write(key, &self.key, 0o600)
    }
}

fn authority_params(name: &str) -> Result<CertificateParams, Error> {
    let mut params = params(name, &[], AUTHORITY_LIFETIME)?;
    params.not_before -= AUTHORITY_BACKDATE;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    Ok(params)
}

fn params(name: &str, groups: &[&str], lifetime: Duration) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(Vec::new()).map_err(generation_error("a certificate"))?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    // rcgen stores only one value per `DnType`. To encode a second group, specify the organization attribute
    // again by its raw OID.
    let names = [DnType::OrganizationName, DnType::CustomDnType(ORGANIZATION.to_vec())];
    if groups.len() > names.len() {
        return Err(Error::Groups(groups.len()));
    }
    for (name, group) in names.into_iter().zip(groups) {
        subject.push(name, *group);
    }
    params.distinguished_name = subject;
    let now = Duration::from_secs(u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or(0));
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + lifetime;
    params.serial_number = Some(serial());
    Ok(params)
}

fn serial() -> SerialNumber {
    let mut bytes = *uuid::Uuid::new_v4().as_bytes();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

/// Writes a file. The mode is set at creation, so that a key is never readable by other users.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let file = |source| Error::File { action: "writing", path: path.into(), source };
    durable_file::Options::new().mode(mode).write(path, text).map_err(file)
}

/// Generates a PEM private key for service account tokens or a [`signing_request`].
pub fn signing_key() -> Result<String, Error> {
    Ok(key_pair::generate().map_err(generation_error("a signing key"))?.serialize_pem())
}

/// Creates a PEM certificate signing request for `user` in `group`, signed with the PEM `key`. For a serving
/// certificate, `addresses` become IP SANs.
pub fn signing_request(key: &str, user: &str, group: &str, addresses: &[IpAddr]) -> Result<String, Error> {
    let key = key_pair::from_pem(key).map_err(generation_error("a CSR from the private key"))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, user);
    params.distinguished_name.push(DnType::OrganizationName, group);
    params.subject_alt_names = addresses.iter().copied().map(SanType::IpAddress).collect();
    params.serialize_request(&key).and_then(|request| request.pem()).map_err(generation_error("a request"))
}

/// Whether the certificate is invalid at `now` or has less than a third of its lifetime left.
pub fn needs_renewal(certificate_pem: &str, now: jiff::Timestamp) -> Result<bool, Error> {
    let Validity { from_s, until_s } = Validity::of(certificate_pem.as_bytes()).ok_or(Error::Malformed)?;
    Ok(now.as_second() < from_s || until_s - now.as_second() < (until_s - from_s) / 3)
}

/// The validity period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The start of the period, inclusive.
    pub from_s: i64,
    /// The end of the period, exclusive.
    pub until_s: i64,
}

impl Validity {
    /// How long before expiry a warning starts, capped at a tenth of the certificate's lifetime.
    const WARNING_S: i64 = 30 * 24 * 3600;

    /// Reads the validity period of the first PEM certificate. Returns `None` if it is missing or malformed.
    pub fn of(pem: &[u8]) -> Option<Self> {
        let der = pem::certificates(pem).next()?;
        let (_, certificate) = parse_x509_certificate(&der).ok()?;
        let validity = certificate.validity();
        Some(Self { from_s: validity.not_before.timestamp(), until_s: validity.not_after.timestamp() })
    }

    /// Whether the certificate is valid at this time.
    pub fn contains(self, time: jiff::Timestamp) -> bool {
        (self.from_s..self.until_s).contains(&time.as_second())
    }

    /// Fails if the certificate is not yet valid, has expired or expires soon. The error is a sentence
    /// fragment, such as `has expired`.
    pub fn check(self, now_s: i64) -> Result<(), api::Invalid> {
        let Self { from_s, until_s } = self;
        if now_s < from_s {
            Err("is not valid yet, unless this machine's clock is behind".into())
        } else if now_s >= until_s {
            Err("has expired".into())
        } else if until_s - now_s < Self::WARNING_S.min((until_s - from_s) / 10) {
            Err(api::Invalid(format!("expires in {} hours", (until_s - now_s) / 3600)))
        } else {
            Ok(())
        }
    }
}

/// Whether the first certificate in the PEM bundle `certificate` is signed by a CA in `authorities`. Validity
/// dates are not checked.
pub fn is_issued_by(certificate: &str, authorities: &str) -> bool {
    let Some(der) = pem::certificates(certificate).next() else { return false };
    let Some(certificate) = parse(&der) else { return false };
    pem::certificates(authorities).any(|ca| parse(&ca).is_some_and(|ca| has_signed(&ca, &certificate)))
}

/// Returns the CAs in `announced` as PEM, provided that there is at least one and each is endorsed by an
/// already trusted CA. Callers must trust only the return value, because `announced` may contain additional
/// data that was not verified.
///
/// A CA is endorsed if it appears in `trusted`. Otherwise, it must have the name and key of an anchor and be
/// signed by an anchor. An anchor is a trusted CA, or a certificate in `cross` that is signed by a trusted
/// CA.
pub fn endorsed(announced: &str, trusted: &str, cross: &str) -> Option<String> {
    let [announced, trusted, cross] =
        [announced, trusted, cross].map(|text| pem::certificates(text).collect::<Vec<_>>());
    let roots: Vec<_> = trusted.iter().filter_map(|der| parse(der)).collect();
    let mut known: Vec<_> = cross.iter().filter_map(|der| parse(der)).collect();
    known.retain(|one| one.is_ca() && roots.iter().any(|root| has_signed(root, one)));
    known.extend(roots);
    let is_known = |ca: X509Certificate<'_>| {
        let is_same = |one: &X509Certificate<'_>| {
            one.public_key().raw == ca.public_key().raw && one.subject().as_raw() == ca.subject().as_raw()
        };
        known.iter().any(is_same) && known.iter().any(|one| has_signed(one, &ca))
    };
    let are_endorsed = announced.iter().all(|der| trusted.contains(der) || parse(der).is_some_and(is_known));
    (are_endorsed && !announced.is_empty())
        .then(|| announced.iter().map(|der| pem::encode("CERTIFICATE", der)).collect())
}

/// Parses a DER certificate, rejecting trailing bytes.
fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse_x509_certificate(der).ok().and_then(|(rest, certificate)| rest.is_empty().then_some(certificate))
}

fn has_signed(ca: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    certificate.verify_signature(Some(ca.public_key())).is_ok()
}

/// Builds a kubeconfig for `server` (an HTTPS URL) that authenticates with a client certificate.
pub fn kubeconfig(name: &str, server: &str, authority_pem: &str, client: &Issued) -> String {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let (authority, certificate, key) =
        (STANDARD.encode(authority_pem), STANDARD.encode(&client.certificate), STANDARD.encode(&client.key));
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: {name}\n  cluster:\n    server: {server}\n    certificate-authority-data: {authority}\n\
         users:\n- name: {name}\n  user:\n    client-certificate-data: {certificate}\n    client-key-data: {key}\n\
         contexts:\n- name: {name}\n  context:\n    cluster: {name}\n    user: {name}\ncurrent-context: {name}\n"
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use aws_lc_rs::{encoding::AsDer as _, signature};

    use super::*;

    fn is_endorsed(announced: &str, trusted: &str, cross: &str) -> bool {
        endorsed(announced, trusted, cross).is_some()
    }

    /// A key of each supported algorithm and encoding, with the name of its JWS algorithm.
    pub(crate) fn usual_keys() -> [(&'static str, String); 7] {
        let pkcs8 = |algorithm| KeyPair::generate_for(algorithm).unwrap().serialize_pem();
        // `openssl ecparam -genkey` writes a block of parameters before the key.
        let sec1 = |curve| {
            let der = signature::EcdsaKeyPair::generate(curve).unwrap().private_key().as_der().unwrap();
            pem::encode("EC PARAMETERS", b"curve") + &pem::encode("EC PRIVATE KEY", der.as_ref())
        };
        let rsa = pkcs8(&rcgen::PKCS_RSA_SHA256);
        [
            ("ES256", signing_key().unwrap()),
            ("ES256", sec1(&signature::ECDSA_P256_SHA256_ASN1_SIGNING)),
            ("ES384", pkcs8(&rcgen::PKCS_ECDSA_P384_SHA384)),
            ("ES384", sec1(&signature::ECDSA_P384_SHA384_ASN1_SIGNING)),
            ("RS256", pem::encode("RSA PRIVATE KEY", &key_pair::JwtKey::from_pem(&rsa).unwrap().private)),
            ("RS256", rsa),
            ("EdDSA", pkcs8(&rcgen::PKCS_ED25519)),
        ]
    }

    #[test]
    fn a_ca_with_any_usual_key_issues_and_endorses() {
        for (algorithm, key) in usual_keys() {
            let pair = key_pair::from_pem(&key).unwrap();
            let certificate = authority_params("old").unwrap().self_signed(&pair).unwrap().pem();
            let old = Authority::from_pem(&certificate, &key).unwrap();
            assert!(is_issued_by(&old.issue_client("ann", &[]).unwrap().certificate, &certificate));
            let (new, cross) = old.successor("new").unwrap();
            assert!(is_endorsed(new.certificate(), &certificate, &cross), "{algorithm}");
        }
    }

    fn after_days(days: i64) -> jiff::Timestamp {
        jiff::Timestamp::from_second(jiff::Timestamp::now().as_second() + days * 86_400).unwrap()
    }

    #[test]
    fn a_client_certificate_names_its_user_and_groups() {
        let issued = Authority::create("test").unwrap().issue_client("ann", &["dev", "ops"]).unwrap();
        let read = api::certificates::Certificate::read_pem(issued.certificate.as_bytes()).unwrap();
        let der = api::pem::certificates(issued.certificate.as_bytes()).next().unwrap();
        let requester = crate::authn::x509::identity(&der, &read.subject).unwrap().unwrap();
        assert_eq!(
            (requester.caller.user.as_str(), &requester.caller.groups[..2]),
            ("ann", &["dev".to_owned(), "ops".to_owned()][..])
        );
    }

    #[test]
    fn certificates_are_renewed_in_the_last_third_of_their_life() {
        let issued = Authority::create("test").unwrap().issue_client("ann", &[]).unwrap();
        assert!(!needs_renewal(&issued.certificate, after_days(0)).unwrap());
        assert!(!needs_renewal(&issued.certificate, after_days(240)).unwrap());
        assert!(needs_renewal(&issued.certificate, after_days(250)).unwrap());
        assert!(needs_renewal(&issued.certificate, after_days(400)).unwrap());
        assert!(needs_renewal("nonsense", after_days(0)).is_err());
    }

    #[test]
    fn only_a_trusted_ca_can_endorse_another() {
        let old = Authority::create("old").unwrap();
        let (new, cross) = old.successor("new").unwrap();
        let (forged, forged_cross) = Authority::create("old").unwrap().successor("new").unwrap();
        assert!(is_endorsed(old.certificate(), old.certificate(), ""));
        assert!(is_endorsed(new.certificate(), old.certificate(), &cross));
        assert!(!is_endorsed(old.certificate(), new.certificate(), &cross));
        assert!(!is_endorsed(forged.certificate(), old.certificate(), &format!("{cross}{forged_cross}")));
        let leaf = old.issue_client("ann", &[]).unwrap().certificate;
        assert!(!is_endorsed(&leaf, old.certificate(), &leaf));

        let both = format!("{}{}", old.certificate(), new.certificate());
        let loaded = Authority::from_pem(&both, new.key()).unwrap();
        assert_eq!(loaded.certificate(), new.certificate());
        let leaf = loaded.issue_client("ann", &[]).unwrap().certificate;
        assert!(is_issued_by(&leaf, &both) && !is_issued_by(&leaf, old.certificate()));
    }

    #[test]
    fn an_announcement_cannot_hide_a_foreign_ca() {
        let (ours, foreign) = (Authority::create("ours").unwrap(), Authority::create("foreign").unwrap());
        let (ca, hidden) = (ours.certificate(), foreign.certificate().replace('\n', "\r"));
        // A parser that splits lines only on LF reads the second block as our CA, whereas rustls reads it as
        // the foreign CA.
        let announced = format!("{ca}{hidden}\n{}", ca.split_once('\n').unwrap().1);
        assert_eq!(endorsed(&announced, ca, ""), None);
        assert_eq!(endorsed("", ca, ""), None);
        // PEM blocks that rustls skips must be dropped from the result. For example, OpenSSL would trust this
        // `TRUSTED CERTIFICATE` block.
        let skipped = foreign.certificate().replace("CERTIFICATE", "TRUSTED CERTIFICATE");
        assert_eq!(endorsed(&format!("{skipped}{ca}"), ca, "").as_deref(), Some(ca));
        // A forged certificate with our CA's name and public key, but attacker-chosen extensions.
        let copy = authority_params("ours").unwrap().signed_by(ours.issuer.key(), &foreign.issuer).unwrap();
        assert_eq!(endorsed(&copy.pem(), ca, ""), None);
    }

    #[test]
    fn a_ca_round_trips_through_files() {
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("ca.crt"), directory.path().join("ca.key"));
        Authority::create("test").unwrap().save(&certificate, &key).unwrap();
        let again = Authority::load(&certificate, &key).unwrap();
        assert!(again.issue_server("s", &[], &["localhost".into()], &[[127, 0, 0, 1].into()]).is_ok());
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(std::fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
