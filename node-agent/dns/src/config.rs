//! What the administrator says in the ConfigMap `kube-system/kube-dns`. Pure.
//!
//! `stubDomains` and `upstreamNameservers` are written as kube-dns has them; `autopath` is `"true"` or `"false"`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use hickory_server::proto::rr::Name;

use crate::limits::STUB_DOMAINS_MAX;

/// Namespace of the ConfigMap.
pub const NAMESPACE: &str = client::protected::DNS.namespace;
/// Its name.
pub const NAME: &str = client::protected::DNS.name;

/// An invalid entry of the ConfigMap, with its key.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub struct Invalid(String, Fault);

/// What is wrong with an entry.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("expected stubDomains, upstreamNameservers or autopath")]
    UnknownKey,
    #[error("there are more than {STUB_DOMAINS_MAX}")]
    TooManyDomains,
    #[error("{0:?} is no DNS name")]
    Name(String),
    #[error("{0:?} is no address")]
    Address(String),
    #[error(transparent)]
    Bool(std::str::ParseBoolError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Settings that all nodes share, and that may change while they run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Domains that have name servers of their own.
    pub stub_domains: Vec<(Name, Vec<SocketAddr>)>,
    /// Who is asked for all other names; the node's own name servers when empty.
    pub upstream: Vec<SocketAddr>,
    /// Whether the search path of pods is followed here, which saves them questions.
    pub autopath: bool,
}

impl Config {
    /// Reads the data of the ConfigMap, or says which key is wrong.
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
    let domains: BTreeMap<String, Vec<String>> = serde_json::from_str(json)?;
    if domains.len() > STUB_DOMAINS_MAX {
        return Err(Fault::TooManyDomains);
    }
    let read = |(domain, servers): (&String, &Vec<String>)| {
        let name = absolute(domain).ok_or_else(|| Fault::Name(domain.clone()))?;
        Ok((name, addresses(servers)?))
    };
    domains.iter().map(read).collect()
}

fn upstream(json: &str) -> Result<Vec<SocketAddr>, Fault> {
    addresses(&serde_json::from_str::<Vec<String>>(json)?)
}

fn addresses(servers: &[String]) -> Result<Vec<SocketAddr>, Fault> {
    let read = |server: &String| {
        let without_port = server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
        without_port.or_else(|_| server.parse()).map_err(|_| Fault::Address(server.clone()))
    };
    servers.iter().map(read).collect()
}

/// A name as people write it, with or without the last dot.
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
    fn servers_have_a_port_or_the_usual_one() {
        let config = read("upstreamNameservers", r#"["192.0.2.1", "fd00::1", "[fd00::1]:8600"]"#).unwrap();
        let shown: Vec<_> = config.upstream.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["192.0.2.1:53", "[fd00::1]:53", "[fd00::1]:8600"]);
    }

    #[test]
    fn a_mistake_is_named_with_its_key() {
        let why = read("stubDomains", r#"{"corp": ["ns1"]}"#).unwrap_err().to_string();
        assert_eq!(why, r#"stubDomains: "ns1" is no address"#);
        assert!(read("autopath", "yes").unwrap_err().to_string().starts_with("autopath: "));
        assert!(read("stubdomains", "{}").unwrap_err().to_string().starts_with("stubdomains: expected"));
    }
}
