//! The TLS configuration for one endpoint.

use std::path::{Path, PathBuf};

use http_client::tls::{Roots, Trust, resolver};
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::registries::Tls;
use crate::error::{Error, Result};

/// Builds a client configuration from the system CAs and the files in `tls`. Blocks the calling thread.
pub fn client_config(tls: &Tls) -> Result<ClientConfig> {
    let named = |path: &Option<PathBuf>| path.clone().filter(|path| !path.as_os_str().is_empty());
    let listed = named(&tls.ca_file).map_or(Ok(Vec::new()), |path| certificates(&path))?;
    let roots: Roots = Roots::system().certificates().iter().cloned().chain(listed).collect();
    let trust = match tls.insecure_skip_verify {
        true => Trust::insecure(),
        false => Trust::roots(roots.into()),
    };
    let builder = trust.builder();
    let failed = |error: rustls::Error| Error::State(format!("setting up TLS: {error}"));
    match (named(&tls.cert_file), named(&tls.key_file)) {
        (None, None) => Ok(builder.with_no_client_auth()),
        (Some(certificate), Some(path)) => {
            let key = PrivateKeyDer::from_pem_file(&path).map_err(|error| unreadable(&path, error))?;
            Ok(builder.with_client_cert_resolver(resolver(certificates(&certificate)?, key).map_err(failed)?))
        }
        (Some(_), None) | (None, Some(_)) => {
            Err(Error::State("cert_file and key_file must be set together".into()))
        }
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(path).map_err(|error| unreadable(path, error))?;
    all.map(|one| one.map_err(|error| unreadable(path, error))).collect()
}

fn unreadable(path: &Path, error: rustls_pki_types::pem::Error) -> Error {
    Error::State(format!("reading {}: {error}", path.display()))
}
