//! Parses the DNS configuration in the ConfigMap `kube-system/kube-dns`.
//!
//! `stubDomains` and `upstreamNameservers` use the kube-dns format; `autopath` is `"true"` or `"false"`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use hickory_server::proto::rr::Name;

/// Namespace of the ConfigMap.
pub const NAMESPACE: &str = client::protected::DNS.namespace;
/// Name of the ConfigMap.
pub const NAME: &str = client::protected::DNS.name;

/// An invalid entry of the ConfigMap, with its key.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub struct Invalid(String, Fault);

/// The reason why an entry is invalid.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("expected stubDomains, upstreamNameservers or autopath")]
    UnknownKey,
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    #[error("{0:?} is not a valid address")]
    Address(String),
    #[error(transparent)]
    Bool(std::str::ParseBoolError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Cluster-wide DNS settings, which can change at runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Domains with dedicated name servers.
    pub stub_domains: Vec<(Name, Vec<SocketAddr>)>,
    /// The name servers for all other names. If empty, the node's name servers are used.
    pub upstream: Vec<SocketAddr>,
    /// Whether the server resolves the search path for pods, which saves round trips.
    pub autopath: bool,
}

impl Config {
    /// Parses the ConfigMap's data. The error names the invalid key.
    pub fn read(data: &BTreeMap<String, String>) -> Result<Self, Invalid> {
        let mut config = Self::default();
        for (key, value) in data {
            let read = match key.as_str() {
                "stubDomains" => stub_domains(value).map(|domains| config.stub_domains = domains),
                "upstreamNameservers" => upstream(value).map(|servers| config.upstream = servers),
                "autopath" => value.trim().parse().map(|on| config.autopath = on).map_err(Fault::Bool),
                _ => Err(Fault::UnknownKey),
            };
            read.map_err(|why| Invalid(key.clone(), why))?;
        }
        Ok(config)
    }
}

fn stub_domains(json: &str) -> Result<Vec<(Name, Vec<SocketAddr>)>, Fault> {
    let domains: BTreeMap<String, Vec<String>> = api::json::from_str(json)?;
    let read = |(domain, servers): (&String, &Vec<String>)| {
        let name = absolute(domain).ok_or_else(|| Fault::Name(domain.clone()))?;
        Ok((name, addresses(servers)?))
    };
    domains.iter().map(read).collect()
}

fn upstream(json: &str) -> Result<Vec<SocketAddr>, Fault> {
    addresses(&api::json::from_str::<Vec<String>>(json)?)
}

fn addresses(servers: &[String]) -> Result<Vec<SocketAddr>, Fault> {
    let read = |server: &String| {
        let without_port = server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
        without_port.or_else(|_| server.parse()).map_err(|_| Fault::Address(server.clone()))
    };
    servers.iter().map(read).collect()
}

/// Parses a name with an optional trailing dot as fully qualified.
fn absolute(name: &str) -> Option<Name> {
    Name::from_utf8(format!("{}.", name.trim_end_matches('.'))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(key: &str, value: &str) -> Result<Config, Invalid> {
        Config::read(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn server_ports_are_optional() {
        let config = read("upstreamNameservers", r#"["192.0.2.1", "fd00::1", "[fd00::1]:8600"]"#).unwrap();
        let rendered: Vec<_> = config.upstream.iter().map(ToString::to_string).collect();
        assert_eq!(rendered, ["192.0.2.1:53", "[fd00::1]:53", "[fd00::1]:8600"]);
    }

    #[test]
    fn a_whole_network_can_have_reverse_zones() {
        let zones = (0..256).map(|n| format!(r#""{n}.10.in-addr.arpa": ["192.0.2.1"]"#));
        let json = format!("{{{}}}", zones.collect::<Vec<_>>().join(","));
        assert_eq!(read("stubDomains", &json).unwrap().stub_domains.len(), 256);
    }

    #[test]
    fn errors_include_the_key() {
        let why = read("stubDomains", r#"{"corp": ["ns1"]}"#).unwrap_err().to_string();
        assert_eq!(why, r#"stubDomains: "ns1" is not a valid address"#);
        assert!(read("autopath", "yes").unwrap_err().to_string().starts_with("autopath: "));
        assert!(read("stubdomains", "{}").unwrap_err().to_string().starts_with("stubdomains: expected"));
    }
}
