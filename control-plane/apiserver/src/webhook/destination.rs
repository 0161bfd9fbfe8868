//! Parses a `WebhookClientConfig`, without I/O.

use std::{net::IpAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

/// The default port.
const HTTPS: u16 = 443;

/// A reference to a port of an in-cluster Service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Service {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// The Service port.
    pub port: u16,
}

/// The address of a webhook. Calls with the same `authority`, `service` and `bundle` can share connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// The host and port. For a Service, the host is `<name>.<namespace>.svc`, which the serving certificate
    /// must match.
    pub authority: String,
    pub service: Option<Service>,
    /// PEM CA bundle that verifies the serving certificate. If empty, the system roots are used.
    pub bundle: Vec<u8>,
    path: String,
}

impl Destination {
    /// Parses a `WebhookClientConfig`.
    pub(crate) fn read(config: &Value) -> Result<Self, String> {
        let bundle = config.get("caBundle").and_then(Value::as_str).unwrap_or_default();
        let mut bundle =
            STANDARD.decode(bundle).map_err(|why| format!("illegal base64 data in caBundle: {why}"))?;
        if bundle.trim_ascii().is_empty() {
            bundle.clear();
        }
        if let Some(service) = config.get("service").filter(|service| !service.is_null()) {
            let text =
                |field: &str| service.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
            let port = service.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
            let service =
                Service { namespace: text("namespace"), name: text("name"), port: port.unwrap_or(HTTPS) };
            let authority = format!("{}.{}.svc:{}", service.name, service.namespace, service.port);
            return Ok(Self { authority, path: path(&text("path")), service: Some(service), bundle });
        }
        let url = config.get("url").and_then(Value::as_str).unwrap_or_default();
        // Validation accepts an empty query or fragment.
        let rest = match url.trim_end_matches(['?', '#']).split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => rest,
            Some((scheme, _)) => return Err(format!("unsupported protocol scheme {scheme:?}")),
            None => return Err("webhook configuration must have either service or URL".into()),
        };
        let (authority, way) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(Self { authority: authority.to_owned(), service: None, bundle, path: path(way) })
    }

    /// Whether the webhook runs on this machine.
    pub fn is_loopback(&self) -> bool {
        let Ok(authority) = self.authority.parse::<http::uri::Authority>() else { return false };
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Returns the request URL, with a `timeout` parameter that tells the webhook its deadline.
    pub fn url(&self, timeout: Duration) -> String {
        format!("https://{}{}?timeout={}s", self.authority, self.path, timeout.as_secs().max(1))
    }
}

/// Normalizes a path like upstream's client: one slash before each segment, and no trailing slash or dot
/// segments.
fn path(text: &str) -> String {
    let mut segments = Vec::new();
    for segment in text.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn loopback_hosts_are_recognized() {
        let is_loopback = |host: &str| {
            Destination::read(&json!({"url": format!("https://{host}/")})).unwrap().is_loopback()
        };
        assert_eq!(["LocalHost", "127.0.0.2:1", "[::1]:1"].map(is_loopback), [true; 3]);
        assert_eq!(["localhost.io", "10.0.0.1"].map(is_loopback), [false; 2]);
    }

    #[test]
    fn services_and_urls_become_one_url() {
        for (config, expected) in [
            (
                json!({"service": {"name": "s", "namespace": "d", "path": "/a/b/", "port": 8443}}),
                "https://s.d.svc:8443/a/b?timeout=10s",
            ),
            (json!({"service": {"name": "s", "namespace": "d"}}), "https://s.d.svc:443/?timeout=10s"),
            (json!({"url": "https://h.io/x"}), "https://h.io/x?timeout=10s"),
            (json!({"url": "HTTPS://h.io/a/.././x?"}), "https://h.io/x?timeout=10s"),
            (json!({"url": "https://h.io:1"}), "https://h.io:1/?timeout=10s"),
            (json!({"url": "http://h.io"}), "unsupported protocol scheme \"http\""),
            (json!({}), "webhook configuration must have either service or URL"),
        ] {
            let read = Destination::read(&config).map(|to| to.url(Duration::from_secs(10)));
            assert_eq!(read.unwrap_or_else(|why| why), expected);
        }
    }
}
