//! Parses the subject of client certificates.

use x509_parser::prelude::{FromDer, X509Certificate};

/// Returns the subject's common name. Returns `None` unless there is exactly one, because with several names
/// it is unknown which one the CA validated.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let (Some(name), None) = (names.next(), names.next()) else { return None };
    Some(name.as_str().ok()?.to_owned())
}
