//! The HTTP client for log receivers.

use std::{fs, path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri, header};
use http_body_util::{BodyExt as _, Limited};
use http_client::{BoxError, Client, tls::Trust};
use parking_lot::Mutex;

use super::{
    Destination, Error, Protocol,
    batch::Entry,
    bulk,
    delivery::{Receiver, Reply, Verdict},
    otlp,
};
use crate::limits;

pub struct Http {
    destination: Destination,
    uri: Uri,
    node: String,
    /// The HTTP client and request headers. Dropped after a failure to force a new DNS lookup and a
    /// credential reload.
    session: Mutex<Option<(Client, HeaderMap)>>,
}

impl Destination {
    /// Returns the request URL. Fails if it is not HTTP(S) or contains credentials.
    pub fn uri(&self) -> Result<Uri, Error> {
        let uri: Uri = self.url.parse().map_err(|_| Error)?;
        let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https")).ok_or(Error)?;
        let authority = uri.authority().filter(|authority| !authority.as_str().contains('@')).ok_or(Error)?;
        let path = match (uri.path(), self.protocol) {
            ("" | "/", Protocol::Otlp) => "/v1/logs",
            ("" | "/", Protocol::Elasticsearch) => "/kontiki-logs/_bulk",
            (path, _) => path,
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        format!("{scheme}://{authority}{path}{query}").parse().map_err(|_| Error)
    }
}

impl Http {
    pub fn new(destination: Destination, node: &str) -> Result<Self, Error> {
        Ok(Self { uri: destination.uri()?, destination, node: node.to_owned(), session: Mutex::new(None) })
    }

    fn connect(&self) -> Result<(Client, HeaderMap), BoxError> {
        let read = |path: &Path| fs::read_to_string(path).map_err(|why| format!("{}: {why}", path.display()));
        let trust = match &self.destination.ca {
            _ if self.uri.scheme_str() == Some("http") => Trust::none(),
            Some(path) => Trust::bundle(read(path)?.as_bytes())?,
            None => Trust::system(),
        };
        let headers = self.destination.headers.as_deref().map(read).transpose()?.unwrap_or_default();
        let headers = parse_headers(&headers).ok_or("a line in the headers file is not `Name: value`")?;
        Ok((Client::builder(Arc::new(trust.anonymous())).build(), headers))
    }

    async fn post(&self, entries: &[Entry]) -> Result<Reply, BoxError> {
        let known = self.session.lock().take();
        let (client, headers) = known.map_or_else(|| self.connect(), Ok)?;
        let (media, body) = match self.destination.protocol {
            Protocol::Otlp => ("application/x-protobuf", otlp::request(&self.node, entries)),
            Protocol::Elasticsearch => ("application/x-ndjson", bulk::request(&self.node, entries)),
        };
        let request = Request::post(self.uri.clone()).header(header::CONTENT_TYPE, media);
        let mut request = request.body(http_client::full(Bytes::from(body)))?;
        request.headers_mut().extend(headers.clone());
        let response = client.request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), limits::RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        if !status.is_success() {
            let error_text: String =
                String::from_utf8_lossy(&body).chars().take(limits::ERROR_CHARS_MAX).collect();
            return Ok(Reply::Failed(Verdict::of(status.as_u16()), format!("{status}: {error_text}")));
        }
        let reply = match self.destination.protocol {
            Protocol::Otlp => otlp::reply(&body),
            Protocol::Elasticsearch => bulk::reply(&body, entries.len()),
        };
        let reply = reply.ok_or("the response is not valid for this protocol")?;
        *self.session.lock() = Some((client, headers));
        Ok(reply)
    }
}

#[async_trait]
impl Receiver for Http {
    async fn send(&self, entries: &[Entry]) -> Reply {
        match tokio::time::timeout(limits::SEND_TIMEOUT, self.post(entries)).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => Reply::Failed(Verdict::Unavailable, client::error::chain(&*error)),
            Err(_) => Reply::Failed(Verdict::Unavailable, "request timed out".to_owned()),
        }
    }
}

fn parse_headers(text: &str) -> Option<HeaderMap> {
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        let mut value = HeaderValue::from_str(value.trim()).ok()?;
        value.set_sensitive(true);
        Some((name.trim().parse::<HeaderName>().ok()?, value))
    };
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(header)
        .collect()
}
