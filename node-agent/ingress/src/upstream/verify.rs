//! Verifies a pod's certificate. The rustls verifier can only check the name sent as SNI.

use std::sync::LazyLock;

use http_client::tls::{Presented, Roots};
use routes::tls::{AlternativeName, BackendTls, Trust};
use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, ServerName};
use x509_parser::extensions::GeneralName;

/// The system's root CAs, loaded on first use.
static SYSTEM: LazyLock<Roots> = LazyLock::new(Roots::system);

pub(super) fn verify(tls: &BackendTls, presented: &Presented<'_>) -> Result<(), Error> {
    let roots: &Roots = match &tls.trust {
        Trust::Insecure => return Ok(()),
        Trust::System => &SYSTEM,
        Trust::Authorities(roots) => roots,
    };
    if tls.alternative_names.is_empty() {
        return presented.verify(roots);
    }
    presented.verify_chain(roots)?;
    let is_for =
        |host: &str| ServerName::try_from(host).is_ok_and(|name| presented.verify_name(&name).is_ok());
    let has = |name: &AlternativeName| match name {
        AlternativeName::Hostname(host) => {
            is_for(host) || has_name(presented.certificate, &GeneralName::DNSName(host))
        }
        AlternativeName::Uri(uri) => has_name(presented.certificate, &GeneralName::URI(uri)),
    };
    if tls.alternative_names.iter().any(has) { Ok(()) } else { Err(CertificateError::NotValidForName.into()) }
}

/// Whether a certificate has exactly this subject alternative name.
fn has_name(certificate: &CertificateDer<'_>, name: &GeneralName<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let names = parsed.subject_alternative_name().ok().flatten();
    names.is_some_and(|names| names.value.general_names.iter().any(|known| known == name))
}
