//! Parses the subject, issuer and validity period of client certificates.

use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

/// Returns the subject's common name. Returns `None` unless there is exactly one, because with several names
/// it is unknown which one the CA validated.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let (Some(name), None) = (names.next(), names.next()) else { return None };
    Some(name.as_str().ok()?.to_owned())
}

/// Whether a CA's subject matches a certificate's issuer. The signature is not checked.
pub fn may_have_issued(authority: &[u8], certificate: &[u8]) -> bool {
    let read = |der| X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate);
    let (Some(authority), Some(certificate)) = (read(authority), read(certificate)) else { return false };
    authority.subject().as_raw() == certificate.issuer().as_raw()
}

/// Whether a certificate is valid at a time, in seconds since the Unix epoch.
pub fn is_valid_at(certificate: &[u8], unix_s: u64) -> bool {
    let time = i64::try_from(unix_s).ok().and_then(|unix_s| ASN1Time::from_timestamp(unix_s).ok());
    let (Some(time), Ok((_, certificate))) = (time, X509Certificate::from_der(certificate)) else {
        return false;
    };
    certificate.validity().is_valid_at(time)
}
