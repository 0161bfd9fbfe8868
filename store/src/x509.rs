//! Parses the names in client certificates.

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Returns the subject's common name. Returns `None` unless there is exactly one, because with several names
/// it is unknown which one the CA validated.
pub fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let (Some(name), None) = (names.next(), names.next()) else { return None };
    Some(name.as_str().ok()?.to_owned())
}

/// Whether `name` is literally among the certificate's DNS names, ignoring case.
pub fn has_dns_name(certificate: &[u8], name: &str) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    let is_equal =
        |own: &GeneralName<'_>| matches!(own, GeneralName::DNSName(own) if own.eq_ignore_ascii_case(name));
    names.value.general_names.iter().any(is_equal)
}
