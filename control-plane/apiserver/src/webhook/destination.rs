//! What a `WebhookClientConfig` names; pure.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

/// The port when none is named.
const HTTPS: u16 = 443;

/// A service of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Service {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The port that is called.
    pub port: u16,
}

/// Where a webhook is. Calls with the same `authority`, `service` and `bundle` can share connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// Host and port. For a service the host is `<name>.<namespace>.svc`, which its certificate must be for.
    pub authority: String,
    pub service: Option<Service>,
    /// CAs in PEM that the certificate must come from; empty for those of the system.
    pub bundle: Vec<u8>,
    path: String,
}

impl Destination {
    /// Reads a `WebhookClientConfig`.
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
        let rest = match url.split_once("://") {
            Some(("https", rest)) => rest,
            Some((scheme, _)) => return Err(format!("unsupported protocol scheme {scheme:?}")),
            None => return Err("webhook configuration must have either service or URL".into()),
        };
        let (authority, way) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(Self { authority: authority.to_owned(), service: None, bundle, path: path(way) })
    }

    /// The URL of a call that may take so long. The webhook is told, so that it can give up in time.
    pub fn url(&self, timeout: Duration) -> String {
        format!("https://{}{}?timeout={}s", self.authority, self.path, timeout.as_secs().max(1))
    }
}

/// With one slash before each segment and none at the end, as upstream's client writes it.
fn path(text: &str) -> String {
    let segments: Vec<&str> = text.split('/').filter(|segment| !segment.is_empty()).collect();
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn services_and_urls_become_one_url() {
        for (config, expected) in [
            (
                json!({"service": {"name": "s", "namespace": "d", "path": "/a/b/", "port": 8443}}),
                "https://s.d.svc:8443/a/b?timeout=10s",
            ),
            (json!({"service": {"name": "s", "namespace": "d"}}), "https://s.d.svc:443/?timeout=10s"),
            (json!({"url": "https://h.io/x"}), "https://h.io/x?timeout=10s"),
            (json!({"url": "https://h.io:1"}), "https://h.io:1/?timeout=10s"),
            (json!({"url": "http://h.io"}), "unsupported protocol scheme \"http\""),
            (json!({}), "webhook configuration must have either service or URL"),
        ] {
            let read = Destination::read(&config).map(|to| to.url(Duration::from_secs(10)));
            assert_eq!(read.unwrap_or_else(|why| why), expected);
        }
    }
}
