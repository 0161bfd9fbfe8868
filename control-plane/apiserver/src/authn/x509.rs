//! X.509 client certificate authentication.
//!
//! The subject's common name is the user name, and its organizations are the groups.

use api::{Invalid, certificates::Subject};
use registry::Caller;
use sha2::{Digest as _, Sha256};

use super::{CREDENTIAL_ID, Identity};

/// Returns the user of a verified certificate, or `None` if the common name is empty.
pub fn identity(der: &[u8], subject: &Subject) -> Result<Option<Identity>, Invalid> {
    if subject.common_name.is_empty() {
        return Ok(None);
    }
    let fingerprint: Vec<String> = Sha256::digest(der).iter().map(|byte| format!("{byte:02x}")).collect();
    let caller = Caller {
        user: subject.common_name.clone(),
        uid: api::certificates::subject_uid(der)?,
        groups: subject.organizations.clone(),
        extra: [(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={}", fingerprint.concat())])].into(),
        ..Caller::default()
    };
    Ok(Some(Identity { caller }.authenticated()))
}

#[cfg(test)]
mod tests {
    use api::certificates::Certificate;
    use rcgen::{CertificateParams, DnType};

    use super::*;

    #[test]
    fn a_certificate_yields_a_uid_and_a_credential_id() {
        for (uid, expected) in [(None, Some("")), (Some("42"), Some("42")), (Some(""), None)] {
            let mut params = CertificateParams::default();
            if let Some(uid) = uid {
                params.distinguished_name.push(DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), uid);
            }
            let certificate = params.self_signed(&key_pair::generate().unwrap()).unwrap();
            let subject = Certificate::read(certificate.der()).unwrap().subject;
            let caller = identity(certificate.der(), &subject).ok().flatten().map(|found| found.caller);
            assert_eq!(caller.as_ref().map(|caller| caller.uid.as_str()), expected);
            assert!(
                caller.is_none_or(|caller| caller.extra[CREDENTIAL_ID][0].len() == "X509SHA256=".len() + 64)
            );
        }
    }
}
