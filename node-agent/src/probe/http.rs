//! Sends HTTP GET requests to pods for probes and hooks. As in the kubelet, certificates are not verified,
//! because pods are addressed by IP.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Uri, header};
use http_client::{Stream, tls::Trust};
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction},
    apimachinery::pkg::util::intstr::IntOrString,
};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tower::BoxError;

use crate::limits;

/// An HTTP request failure. As in Go's HTTP client, the message includes the cause.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("couldn't find port: {0:?}")]
    Port(IntOrString),
    #[error("Get {0:?}: dial tcp {1}: {2}")]
    Dial(String, String, io::Error),
    #[error("Get {0:?}: {1}")]
    Request(String, BoxError),
    #[error("Get {0:?}: context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout(String),
    #[error("Get {:?}: stopped after {} redirects", .0, limits::HTTP_REDIRECTS_MAX)]
    Redirects(String),
}

impl Error {
    /// Whether the server's response to the TLS handshake was not TLS.
    pub fn is_plaintext_response(&self) -> bool {
        let Self::Request(_, why) = self else { return false };
        let inner = why.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        matches!(
            inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()),
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType))
        )
    }
}

/// An HTTP GET request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    /// `http` or `https`.
    pub scheme: String,
    /// The host name or IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// Path and query.
    pub path: String,
    /// Extra headers.
    pub headers: Vec<(String, String)>,
}

/// The response to a [`Get`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// HTTP status code.
    pub code: u16,
    /// The body, up to the size limit.
    pub body: String,
}

impl Get {
    /// Builds the request for an `httpGet` action. The host defaults to `pod_ip`.
    pub fn of(action: &HTTPGetAction, container: &Container, pod_ip: &str) -> Result<Self, Error> {
        let host = action.host.clone().filter(|h| !h.is_empty()).unwrap_or_else(|| pod_ip.to_owned());
        let path = without_origin(action.path.as_deref().unwrap_or_default()).to_owned();
        let headers = action.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone()));
        // As in the kubelet, an empty `Host` selects the default.
        let headers = headers.filter(|(name, value)| !value.is_empty() || !name.eq_ignore_ascii_case("host"));
        Ok(Self {
            scheme: action.scheme.as_deref().unwrap_or("HTTP").to_lowercase(),
            host,
            port: port(&action.port, container)?,
            path: if path.starts_with('/') { path } else { format!("/{path}") },
            headers: headers.collect(),
        })
    }

    /// Returns the URL, for use in messages.
    pub fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, authority(&self.host, self.port), self.path)
    }

    /// Sends the request, following redirects on the same host.
    pub async fn send(&self, agent: &str, limit: Duration) -> Result<HttpResponse, Error> {
        tokio::time::timeout(limit, self.follow(agent)).await.map_err(|_| Error::Timeout(self.url()))?
    }

    async fn follow(&self, agent: &str) -> Result<HttpResponse, Error> {
        let mut get = self.clone();
        for _ in 0..=limits::HTTP_REDIRECTS_MAX {
            let (response, location) = send_once(&get, agent).await?;
            let next =
                location.filter(|_| (300..400).contains(&response.code)).and_then(|l| redirected(&get, &l));
            match next {
                Some(next) => get = next,
                None => return Ok(response),
            }
        }
        Err(Error::Redirects(self.url()))
    }
}

/// Removes the scheme and authority from a path that is a whole URL, because the kubelet ignores them.
fn without_origin(path: &str) -> &str {
    let is_scheme = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphabetic());
    match path.split_once("://") {
        Some((scheme, rest)) if is_scheme(scheme) => &rest[rest.find(['/', '?']).unwrap_or(rest.len())..],
        _ => path,
    }
}

/// Resolves a port number or a named container port.
pub fn port(port: &IntOrString, container: &Container) -> Result<u16, Error> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|p| p.name.as_deref() == Some(name));
            named.map(|p| p.container_port).or_else(|| name.parse().ok())
        }
    };
    match number.and_then(|n| u16::try_from(n).ok()).filter(|n| *n > 0) {
        Some(number) => Ok(number),
        None => Err(Error::Port(port.clone())),
    }
}

/// Formats `host:port`, with brackets around IPv6 addresses.
pub fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns the redirected request, if it stays on the same host.
fn redirected(get: &Get, location: &str) -> Option<Get> {
    let uri: Uri = escape(&resolve(get, location)).parse().ok()?;
    let same = uri.host().is_none_or(|host| host.trim_matches(['[', ']']) == get.host);
    let path = uri.path_and_query()?.as_str().to_owned();
    if !same || !path.starts_with('/') {
        return None;
    }
    let scheme = uri.scheme_str().unwrap_or(&get.scheme).to_owned();
    let port = match (uri.port_u16(), uri.host().is_some()) {
        (Some(port), _) => port,
        (None, false) => get.port,
        (None, true) if scheme == "https" => 443,
        (None, true) => 80,
    };
    Some(Get { scheme, port, path, ..get.clone() })
}

/// Resolves a `Location` to a URL or an absolute path (RFC 3986, section 5.2).
fn resolve(get: &Get, location: &str) -> String {
    let (path, query) = location.split_at(location.find(['?', '#']).unwrap_or(location.len()));
    let base = get.path.split(['?', '#']).next().unwrap_or_default();
    if path.starts_with("//") {
        return format!("{}:{location}", get.scheme);
    }
    if location.is_empty() || path.starts_with('/') || path.contains(':') {
        return location.to_owned();
    }
    if path.is_empty() {
        return format!("{base}{query}");
    }
    let mut segments: Vec<&str> = base.split('/').skip(1).collect();
    segments.pop();
    for segment in path.split('/') {
        match segment {
            "." => {}
            ".." => _ = segments.pop(),
            name => segments.push(name),
        }
    }
    if matches!(path.rsplit('/').next(), Some("." | "..")) {
        segments.push("");
    }
    format!("/{}{query}", segments.join("/"))
}

/// Percent-encodes the characters that the kubelet accepts in a URL, but [`Uri`] does not.
fn escape(url: &str) -> String {
    let escape_one = |url: String, byte: &u8| url.replace(char::from(*byte), &format!("%{byte:02X}"));
    b" \"<>`".iter().fold(url.to_owned(), escape_one)
}

async fn send_once(get: &Get, agent: &str) -> Result<(HttpResponse, Option<String>), Error> {
    let failed = |e| Error::Request(get.url(), e);
    let address = authority(&get.host, get.port);
    let stream = TcpStream::connect(&address).await.map_err(|e| Error::Dial(get.url(), address, e))?;
    let stream: Box<dyn Stream> = if get.scheme == "https" {
        let name = ServerName::try_from(get.host.clone()).map_err(|e| failed(e.into()))?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(Trust::insecure_unparsed().anonymous()));
        Box::new(connector.connect(name, stream).await.map_err(|e| failed(e.into()))?)
    } else {
        Box::new(stream)
    };
    let request = request(get, agent).map_err(|e| failed(e.into()))?;
    let response = http_client::exchange(stream, request, limits::HTTP_BODY_BYTES_MAX)
        .await
        .map_err(|e| failed(e.into()))?;
    let location =
        response.headers.get(header::LOCATION).and_then(|v| v.to_str().ok()).map(ToOwned::to_owned);
    // An oversized or truncated body does not affect the result.
    let body = String::from_utf8_lossy(&response.body.unwrap_or_default()).into_owned();
    Ok((HttpResponse { code: response.status.as_u16(), body }, location))
}

fn request(get: &Get, agent: &str) -> http::Result<Request<Bytes>> {
    let mut request = Request::get(escape(&get.path));
    let named = |name: &str| get.headers.iter().any(|(n, _)| n.eq_ignore_ascii_case(name));
    if !named("host") {
        request = request.header(header::HOST, authority(&get.host, get.port));
    }
    if !named("user-agent") {
        request = request.header(header::USER_AGENT, agent);
    }
    if !named("accept") {
        request = request.header(header::ACCEPT, "*/*");
    }
    request = request.header(header::CONNECTION, "close");
    for (name, value) in &get.headers {
        request = request.header(name, value);
    }
    request.body(Bytes::new())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::{api::core::v1::Container, apimachinery::pkg::util::intstr::IntOrString};

    use super::{Get, port, redirected, request};

    #[test]
    fn ports_may_be_named() {
        let json = serde_json::json!({"name": "web", "ports": [{"name": "http", "containerPort": 8080}]});
        let container: Container = serde_json::from_value(json).unwrap();
        assert_eq!(port(&IntOrString::String("http".into()), &container).unwrap(), 8080);
        assert_eq!(port(&IntOrString::Int(1), &container).unwrap(), 1);
        assert!(port(&IntOrString::String("none".into()), &container).is_err());
        assert!(port(&IntOrString::Int(70_000), &container).is_err());
    }

    #[test]
    fn requests_are_built_as_in_the_kubelet() {
        for (path, expected) in
            [("http://localhost:1/ok?a", "/ok?a"), ("https://x", "/"), ("ok?to=http://y", "/ok?to=http://y")]
        {
            let action =
                serde_json::json!({"port": 80, "path": path, "httpHeaders": [{"name": "Host", "value": ""}]});
            let get = Get::of(&serde_json::from_value(action).unwrap(), &Container::default(), "10.0.0.2");
            let request = request(&get.unwrap(), "probe").unwrap();
            assert_eq!(request.uri(), expected);
            assert_eq!(request.headers()["host"], "10.0.0.2:80");
        }
    }

    #[test]
    fn redirects_stay_on_the_host() {
        let get = Get {
            scheme: "http".into(),
            host: "10.0.0.2".into(),
            port: 8080,
            path: "/".into(),
            headers: Vec::new(),
        };
        assert_eq!(redirected(&get, "/login").unwrap().path, "/login");
        assert_eq!(redirected(&get, "https://10.0.0.2/x").unwrap().port, 443);
        assert!(redirected(&get, "http://example.com/").is_none());
        assert!(redirected(&get, "//example.com/").is_none());

        let get = Get { path: "/a/b?c=/d".into(), ..get };
        for (location, expected) in [
            ("login", "/a/login"),
            ("./x/?to=http://y", "/a/x/?to=http://y"),
            ("../../x y", "/x%20y"),
            (".", "/a/"),
            ("?e", "/a/b?e"),
        ] {
            assert_eq!(redirected(&get, location).unwrap().path, expected);
        }
        let get = Get { path: "/a b%20?q=\"<\"".into(), ..get };
        assert_eq!(request(&get, "probe").unwrap().uri(), "/a%20b%20?q=%22%3C%22");
    }
}
