//! Sends HTTP GET requests to pods for probes and hooks. As in the kubelet, certificates are not verified,
//! because pods are addressed by IP.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Uri, header};
use http_body_util::LengthLimitError;
use http_client::{Head, Stream, tls::Trust};
use k8s_openapi::{
    api::core::v1::{Container, HTTPGetAction},
    apimachinery::pkg::util::intstr::IntOrString,
};
use rustls_pki_types::ServerName;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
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
    #[error("Get {0:?}: reading the response body: {1}")]
    Body(String, BoxError),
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

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A probe, which offers HTTP/2 over TLS.
    Probe,
    /// A lifecycle hook, which always uses HTTP/1.1.
    Hook,
}

impl Purpose {
    /// Returns the default `User-Agent`.
    pub fn user_agent(self) -> &'static str {
        match self {
            Self::Probe => "kube-probe/1.37",
            Self::Hook => "kube-lifecycle/1.37",
        }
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
    pub async fn send(&self, purpose: Purpose, limit: Duration) -> Result<HttpResponse, Error> {
        let begun = Instant::now();
        let head = timeout(limit, self.follow(purpose)).await.map_err(|_| Error::Timeout(self.url()))??;
        let code = head.status().as_u16();
        let body = match timeout(limit.saturating_sub(begun.elapsed()), head.into_body()).await {
            Ok(Ok(body)) => String::from_utf8_lossy(&body).into_owned(),
            Ok(Err(why)) if why.is::<LengthLimitError>() => String::new(),
            Ok(Err(why)) => return Err(Error::Body(self.url(), why)),
            Err(late) => return Err(Error::Body(self.url(), Box::new(late))),
        };
        Ok(HttpResponse { code, body })
    }

    async fn follow(&self, purpose: Purpose) -> Result<Head, Error> {
        let mut get = self.clone();
        for _ in 0..limits::HTTP_REDIRECTS_MAX {
            let head = send_once(&get, purpose).await?;
            let is_redirect = matches!(head.status().as_u16(), 301..=303 | 307 | 308);
            let location = head
                .headers()
                .get(header::LOCATION)
                .and_then(|value| std::str::from_utf8(value.as_bytes()).ok());
            let Some(location) = location.filter(|_| is_redirect) else { return Ok(head) };
            if is_malformed(location) {
                let why = format!("failed to parse Location header {location:?}");
                return Err(Error::Request(get.url(), why.into()));
            }
            let Some(next) = redirected(&get, location) else { return Ok(head) };
            get = if self.header("referer").is_some() { next } else { next.referred_by(&get) };
        }
        Err(Error::Redirects(self.url()))
    }

    /// Sets `Referer`, unless that would reveal an HTTPS URL over HTTP.
    fn referred_by(mut self, earlier: &Self) -> Self {
        self.headers.retain(|(name, _)| name != "referer");
        if earlier.scheme == "http" || self.scheme == "https" {
            self.headers.push(("referer".into(), escape(&earlier.url())));
        }
        self
    }

    fn header(&self, name: &str) -> Option<&String> {
        self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

/// Removes any scheme and authority from a path, because the kubelet parses it as a URL and ignores them.
fn without_origin(path: &str) -> &str {
    let is_scheme = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphabetic());
    let rest = match path.split_once("://") {
        Some((scheme, rest)) if is_scheme(scheme) => Some(rest),
        _ => path.strip_prefix("//").filter(|rest| !rest.starts_with('/')),
    };
    rest.map_or(path, |rest| &rest[rest.find(['/', '?']).unwrap_or(rest.len())..])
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

/// Whether Go's HTTP client rejects the scheme, authority or escapes of a `Location`.
fn is_malformed(location: &str) -> bool {
    let (url, fragment) = location.split_once('#').unwrap_or((location, ""));
    let url = url.split('?').next().unwrap_or_default();
    let is_scheme = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphabetic())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let rest = match split_scheme(url) {
        Some((scheme, _)) if !is_scheme(scheme) => return true,
        Some((_, rest)) => rest,
        None => url,
    };
    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    let port = match host.strip_prefix('[') {
        Some(address) => address.split_once(']').map(|(_, port)| port),
        None => Some(&host[host.rfind(':').unwrap_or(host.len())..]),
    };
    let is_port = |port: &str| {
        port.is_empty()
            || port.strip_prefix(':').is_some_and(|number| number.bytes().all(|b| b.is_ascii_digit()))
    };
    let has_bad_escape =
        |text: &str| text.split('%').skip(1).any(|rest| !starts_with_hex_pair(rest.as_bytes()));
    !port.is_some_and(is_port)
        || host.contains([' ', '\\', '^', '`', '{', '|', '}'])
        || has_bad_escape(rest)
        || has_bad_escape(fragment)
}

/// Splits a URL without a query at a colon in its first segment.
fn split_scheme(url: &str) -> Option<(&str, &str)> {
    url.split_once(':').filter(|(scheme, _)| !scheme.contains('/'))
}

fn starts_with_hex_pair(bytes: &[u8]) -> bool {
    bytes.get(..2).is_some_and(|pair| pair.iter().all(u8::is_ascii_hexdigit))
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
    let mut next = Get { scheme, port, path, ..get.clone() };
    // A custom `Host` applies only as long as the redirects are relative.
    next.headers.retain(|(name, _)| uri.host().is_none() || !name.eq_ignore_ascii_case("host"));
    Some(next)
}

/// Resolves a `Location` to a URL or an absolute path (RFC 3986, section 5.2).
fn resolve(get: &Get, location: &str) -> String {
    let (path, query) = location.split_at(location.find(['?', '#']).unwrap_or(location.len()));
    let base = get.path.split(['?', '#']).next().unwrap_or_default();
    if path.starts_with("//") {
        return format!("{}:{location}", get.scheme);
    }
    if location.is_empty() || path.starts_with('/') || split_scheme(path).is_some() {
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

/// Percent-encodes the characters that the kubelet encodes in a path, and those that [`Uri`] rejects.
fn escape(url: &str) -> String {
    let (bytes, mut escaped) = (url.as_bytes(), String::new());
    let path_end = url.find('?').unwrap_or(url.len());
    for (at, byte) in bytes.iter().enumerate() {
        let begins_escape = starts_with_hex_pair(&bytes[at + 1..]);
        let is_invalid_in_path = b"{}|^\\".contains(byte) || (*byte == b'%' && !begins_escape);
        if !byte.is_ascii_graphic() || b"\"<>`".contains(byte) || (at < path_end && is_invalid_in_path) {
            escaped += &format!("%{byte:02X}");
        } else {
            escaped.push(char::from(*byte));
        }
    }
    escaped
}

async fn send_once(get: &Get, purpose: Purpose) -> Result<Head, Error> {
    let failed = |e| Error::Request(get.url(), e);
    let address = authority(&get.host, get.port);
    let stream = TcpStream::connect(&address).await.map_err(|e| Error::Dial(get.url(), address, e))?;
    let mut is_http2 = false;
    let stream: Box<dyn Stream> = if get.scheme == "https" {
        let name = ServerName::try_from(get.host.clone()).map_err(|e| failed(e.into()))?;
        let mut config = Trust::insecure_unparsed().anonymous();
        if purpose == Purpose::Probe {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, stream).await.map_err(|e| failed(e.into()))?;
        is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
        Box::new(stream)
    } else {
        Box::new(stream)
    };
    let request = request(get, purpose, is_http2).map_err(|e| failed(e.into()))?;
    let head = if is_http2 {
        http_client::begin_http2_exchange(stream, request, limits::HTTP_BODY_BYTES_MAX)
    } else {
        http_client::begin_exchange(stream, request, limits::HTTP_BODY_BYTES_MAX)
    };
    head.await.map_err(|e| failed(e.into()))
}

fn request(get: &Get, purpose: Purpose, is_http2: bool) -> http::Result<Request<Bytes>> {
    let host = get.header("host").cloned().unwrap_or_else(|| authority(&get.host, get.port));
    let path = escape(&get.path);
    let mut request = if is_http2 {
        Request::get(format!("https://{host}{path}"))
    } else {
        Request::get(path).header(header::HOST, host)
    };
    match purpose {
        Purpose::Probe if !is_http2 => request = request.header(header::CONNECTION, "close"),
        Purpose::Hook if get.header("accept-encoding").or(get.header("range")).is_none() => {
            request = request.header(header::ACCEPT_ENCODING, "gzip");
        }
        Purpose::Probe | Purpose::Hook => {}
    }
    let defaults = [("user-agent", purpose.user_agent()), ("accept", "*/*")];
    for (name, value) in defaults.iter().filter(|(name, _)| get.header(name).is_none()) {
        request = request.header(*name, *value);
    }
    for (name, value) in &get.headers {
        // An empty value removes a default header.
        let is_removal =
            value.is_empty() && defaults.iter().any(|(known, _)| known.eq_ignore_ascii_case(name));
        if !is_removal && !name.eq_ignore_ascii_case("host") {
            request = request.header(name, value);
        }
    }
    request.body(Bytes::new())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::{api::core::v1::Container, apimachinery::pkg::util::intstr::IntOrString};

    use super::{Get, Purpose, is_malformed, port, redirected, request};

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
        for (path, expected) in [
            ("http://localhost:1/ok?a", "/ok?a"),
            ("https://x", "/"),
            ("ok?to=http://y", "/ok?to=http://y"),
            ("//app/healthz", "/healthz"),
            ("///app", "///app"),
            ("/\u{e9}|100%?a|b", "/%C3%A9%7C100%25?a|b"),
        ] {
            let empty =
                ["Host", "Accept", "User-Agent"].map(|name| serde_json::json!({"name": name, "value": ""}));
            let action = serde_json::json!({"port": 80, "path": path, "httpHeaders": empty});
            let get = Get::of(&serde_json::from_value(action).unwrap(), &Container::default(), "10.0.0.2");
            let request = request(&get.unwrap(), Purpose::Probe, false).unwrap();
            assert_eq!(request.uri(), expected);
            assert_eq!(request.headers()["host"], "10.0.0.2:80");
            assert_eq!(request.headers().len(), 2, "{request:?}");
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
        let named = Get { headers: vec![("Host".into(), "app".into())], ..get.clone() };
        assert_eq!(
            ["/x", "http://10.0.0.2/x"].map(|to| redirected(&named, to).unwrap().headers.len()),
            [1, 0]
        );
        assert_eq!(request(&named, Purpose::Probe, true).unwrap().uri(), "https://app/");

        let get = Get { path: "/a/b?c=/d".into(), ..get };
        for (location, expected) in [
            ("login", "/a/login"),
            ("./x/?to=http://y", "/a/x/?to=http://y"),
            ("../../x y", "/x%20y"),
            (".", "/a/"),
            ("x/y:z", "/a/x/y:z"),
            ("?e", "/a/b?e"),
        ] {
            assert_eq!(redirected(&get, location).unwrap().path, expected);
        }
        let get = Get { path: "/a b%20?q=\"<\"".into(), ..get };
        assert_eq!(request(&get, Purpose::Probe, false).unwrap().uri(), "/a%20b%20?q=%22%3C%22");
    }

    #[test]
    fn a_location_is_malformed_if_go_rejects_it() {
        for location in ["/100%", "/#%zz", ":x", "1a:b", "http://a:b/", "http://[::1/", "//a b/"] {
            assert!(is_malformed(location), "{location}");
        }
        for location in ["", "/a b%20?100%", "x/y:z", "mailto:a@b", "http://u:p@[::1]:80/", "http://a:/"] {
            assert!(!is_malformed(location), "{location}");
        }
    }

    #[test]
    fn hooks_and_redirects_have_the_headers_of_the_kubelet() {
        let of = |scheme: &str| {
            let action = serde_json::json!({"port": 80, "scheme": scheme});
            Get::of(&serde_json::from_value(action).unwrap(), &Container::default(), "10.0.0.2").unwrap()
        };
        let referred = of("HTTPS").referred_by(&of("HTTP"));
        let hook = request(&referred, Purpose::Hook, false).unwrap();
        assert_eq!(hook.headers()["referer"], "http://10.0.0.2:80/");
        assert_eq!(hook.headers()["accept-encoding"], "gzip");
        assert!(!hook.headers().contains_key("connection"));
        assert!(Get { scheme: "http".into(), ..referred }.referred_by(&of("HTTPS")).headers.is_empty());
    }
}
