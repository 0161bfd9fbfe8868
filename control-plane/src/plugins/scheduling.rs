//! Loads the scheduler configuration and provides the HTTP transport for its extenders.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use client::PluginError;
use http::{Request, StatusCode, Uri, header};
use http_client::{Stream, tls::Trust};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use scheduler::{
    configuration::{self, Endpoint, Tls},
    extender::Transport,
    limits::EXTENDER_RESPONSE_BYTES_MAX,
};
use tokio::net::TcpStream;

use crate::Error;

/// Reads a `KubeSchedulerConfiguration`, or returns the defaults if `file` is `None`.
pub(crate) fn options(
    file: Option<&Path>,
    registry: scheduler::Registry,
) -> Result<scheduler::Options, Error> {
    let Some(file) = file else {
        let mut options = scheduler::Options::default();
        options.registry = registry;
        return Ok(options);
    };
    let wrong =
        |why: &dyn fmt::Display| Error::Options(format!("scheduler configuration {}: {why}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|why| wrong(&why))?;
    configuration::read(&text, registry, &Http::to).map_err(|why| wrong(&why))
}

/// HTTP transport for one extender. Each call opens a new connection, so an extender restart causes no
/// stale-connection errors.
struct Http {
    host: String,
    port: u16,
    /// Host and port as written in the URL.
    authority: String,
    path: String,
    /// The `Authorization` header for the credentials in the URL.
    authorization: Option<String>,
    tls: Option<TlsClient>,
}

/// A client certificate and its key, in PEM.
type Identity = (Option<Vec<u8>>, Option<Vec<u8>>);

/// The TLS client of an extender, which follows the rotation of its certificate files.
struct TlsClient {
    settings: Tls,
    name: ServerName<'static>,
    loaded: Mutex<(Identity, Arc<ClientConfig>)>,
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http").field("authority", &self.authority).finish_non_exhaustive()
    }
}

impl Http {
    fn to(endpoint: Endpoint<'_>) -> Result<Arc<dyn Transport>, PluginError> {
        let url: Uri = endpoint.url.parse().map_err(|why| format!("urlPrefix: {why}"))?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err("urlPrefix must begin with http:// or https://".into());
        };
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let tls = (scheme == "https").then(|| TlsClient::new(endpoint.tls, &host)).transpose();
        let tls = tls.map_err(|why| format!("tlsConfig: {why}"))?;
        let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        let path = url.path().trim_end_matches('/').to_owned();
        let (authorization, authority) = split_credentials(authority.as_str());
        Ok(Arc::new(Self { host, port, authority: authority.to_owned(), path, authorization, tls }))
    }
}

#[async_trait]
impl Transport for Http {
    async fn post(&self, verb: &str, body: Bytes) -> Result<Bytes, PluginError> {
        let mut request =
            Request::post(format!("{}/{verb}", self.path)).header(header::HOST, &self.authority);
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request =
            request.header(header::CONTENT_TYPE, "application/json").body(body).map_err(error_text)?;
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(error_text)?;
        stream.set_nodelay(true).map_err(error_text)?;
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(stream),
            Some(tls) => {
                let connector = tokio_rustls::TlsConnector::from(tls.config());
                Box::new(connector.connect(tls.name.clone(), stream).await.map_err(error_text)?)
            }
        };
        let response =
            http_client::exchange(stream, request, EXTENDER_RESPONSE_BYTES_MAX).await.map_err(error_text)?;
        if response.status != StatusCode::OK {
            return Err(format!("code {}", response.status.as_u16()).into());
        }
        Ok(response.body.map_err(error_text)?)
    }
}

impl TlsClient {
    fn new(tls: &Tls, host: &str) -> Result<Self, PluginError> {
        let identity = read_identity(tls)?;
        let config = secure(tls, &identity)?;
        let name = ServerName::try_from(tls.server_name.as_deref().unwrap_or(host).to_owned())
            .map_err(error_text)?;
        Ok(Self { settings: tls.clone(), name, loaded: Mutex::new((identity, config)) })
    }

    /// Returns the configuration for a new connection. Keeps the previous one while the files are invalid,
    /// as they can be during a rotation.
    fn config(&self) -> Arc<ClientConfig> {
        let mut loaded = self.loaded.lock();
        if let Ok(identity) = read_identity(&self.settings)
            && identity != loaded.0
            && let Ok(config) = secure(&self.settings, &identity)
        {
            *loaded = (identity, config);
        }
        Arc::clone(&loaded.1)
    }
}

/// Splits `user:password@host:port` into a basic `Authorization` header and the rest.
fn split_credentials(authority: &str) -> (Option<String>, &str) {
    let Some((credentials, rest)) = authority.rsplit_once('@') else { return (None, authority) };
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let plain = format!("{}:{}", api::percent::decode(user, false), api::percent::decode(password, false));
    (Some(format!("Basic {}", STANDARD.encode(plain))), rest)
}

fn read_identity(tls: &Tls) -> Result<Identity, PluginError> {
    let certificate = pem(tls.cert_data.as_ref(), tls.cert_file.as_ref())?;
    Ok((certificate, pem(tls.key_data.as_ref(), tls.key_file.as_ref())?))
}

fn secure(tls: &Tls, identity: &Identity) -> Result<Arc<ClientConfig>, PluginError> {
    let trust = match pem(tls.ca_data.as_ref(), tls.ca_file.as_ref())? {
        Some(_) if tls.insecure => return Err("a CA and `insecure` are mutually exclusive".into()),
        Some(authorities) => Trust::bundle(&authorities).map_err(error_text)?,
        None if tls.insecure => Trust::insecure(),
        None => Trust::system(),
    };
    let config = match identity {
        (Some(certificate), Some(key)) => trust.with_identity(certificate, key).map_err(error_text)?,
        (None, None) => trust.anonymous(),
        _ => return Err("a client certificate and its key must be specified together".into()),
    };
    Ok(Arc::new(config))
}

fn pem(data: Option<&String>, file: Option<&PathBuf>) -> Result<Option<Vec<u8>>, PluginError> {
    match (data, file) {
        (Some(data), _) => Ok(Some(STANDARD.decode(data)?)),
        (None, Some(file)) => {
            std::fs::read(file).map(Some).map_err(|why| format!("{}: {why}", file.display()).into())
        }
        (None, None) => Ok(None),
    }
}

fn error_text(why: impl fmt::Display) -> String {
    why.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_a_url_become_basic_authentication() {
        assert_eq!(split_credentials("host:80"), (None, "host:80"));
        assert_eq!(split_credentials("a:%40@host:80"), (Some("Basic YTpA".to_owned()), "host:80"));
    }

    #[test]
    fn a_rotated_client_certificate_is_used_for_new_connections() {
        let directory = tempfile::tempdir().unwrap();
        let (cert_file, key_file) = (directory.path().join("tls.crt"), directory.path().join("tls.key"));
        let rotate = || {
            let issued = key_pair::self_signed("scheduler").unwrap();
            std::fs::write(&cert_file, issued.cert.pem()).unwrap();
            std::fs::write(&key_file, issued.signing_key.serialize_pem()).unwrap();
        };
        rotate();
        let tls = Tls {
            insecure: true,
            cert_file: Some(cert_file.clone()),
            key_file: Some(key_file.clone()),
            ..Tls::default()
        };
        let extender = TlsClient::new(&tls, "extender").unwrap();
        let first = extender.config();
        std::fs::remove_file(&key_file).unwrap();
        assert!(Arc::ptr_eq(&first, &extender.config()));
        rotate();
        assert!(!Arc::ptr_eq(&first, &extender.config()));
    }
}
