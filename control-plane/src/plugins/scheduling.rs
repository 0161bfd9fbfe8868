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
#[derive(Debug)]
struct Http {
    host: String,
    port: u16,
    /// Host and port as written in the URL.
    authority: String,
    path: String,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
}

impl Http {
    fn to(endpoint: Endpoint<'_>) -> Result<Arc<dyn Transport>, PluginError> {
        let url: Uri = endpoint.url.parse().map_err(|why| format!("urlPrefix: {why}"))?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err("urlPrefix must begin with http:// or https://".into());
        };
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let tls = (scheme == "https").then(|| secure(endpoint.tls, &host)).transpose();
        let tls = tls.map_err(|why| format!("tlsConfig: {why}"))?;
        let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        let path = url.path().trim_end_matches('/').to_owned();
        Ok(Arc::new(Self { host, port, authority: authority.to_string(), path, tls }))
    }
}

#[async_trait]
impl Transport for Http {
    async fn post(&self, verb: &str, body: Bytes) -> Result<Bytes, PluginError> {
        let request = Request::post(format!("{}/{verb}", self.path)).header(header::HOST, &self.authority);
        let request =
            request.header(header::CONTENT_TYPE, "application/json").body(body).map_err(error_text)?;
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(error_text)?;
        stream.set_nodelay(true).map_err(error_text)?;
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(stream),
            Some((config, name)) => {
                let connector = tokio_rustls::TlsConnector::from(Arc::clone(config));
                Box::new(connector.connect(name.clone(), stream).await.map_err(error_text)?)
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

fn secure(tls: &Tls, host: &str) -> Result<(Arc<ClientConfig>, ServerName<'static>), PluginError> {
    let trust = match pem(tls.ca_data.as_ref(), tls.ca_file.as_ref())? {
        Some(_) if tls.insecure => return Err("a CA and `insecure` are mutually exclusive".into()),
        Some(authorities) => Trust::bundle(&authorities).map_err(error_text)?,
        None if tls.insecure => Trust::insecure(),
        None => Trust::system(),
    };
    let certificate = pem(tls.cert_data.as_ref(), tls.cert_file.as_ref())?;
    let config = match (certificate, pem(tls.key_data.as_ref(), tls.key_file.as_ref())?) {
        (Some(certificate), Some(key)) => trust.with_identity(&certificate, &key).map_err(error_text)?,
        (None, None) => trust.anonymous(),
        _ => return Err("a client certificate and its key must be specified together".into()),
    };
    let name =
        ServerName::try_from(tls.server_name.as_deref().unwrap_or(host).to_owned()).map_err(error_text)?;
    Ok((Arc::new(config), name))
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
