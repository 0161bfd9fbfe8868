//! The k3s `registries.yaml` format, which configures the endpoints, credentials and certificates for image
//! pulls.
//!
//! ```yaml
//! mirrors:
//!   docker.io:                       # or "*" for all registries that have no entry
//!     endpoint: ["https://mirror.example:5000"]
//!     rewrite: {"^library/(.*)": "hub/$1"}
//! configs:
//!   mirror.example:5000:
//!     auth: {username: node, password: secret}
//!     tls: {ca_file: /etc/ssl/mirror.pem}
//! ```
//!
//! Unknown fields are ignored, as k3s does.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use proto::cri::AuthConfig;
use regex::Regex;
use reqwest::Url;
use serde::Deserialize;

use super::config::nullable;
use super::reference::{DEFAULT_REGISTRY, Reference, canonical_registry};
use crate::error::{Error, Result};

/// The `registries.yaml` file and its candidate paths. It is small, and is reread for every pull.
#[derive(Debug)]
pub struct File {
    places: Vec<PathBuf>,
    last_valid: Mutex<Option<Arc<Registries>>>,
}

/// The parsed contents of `registries.yaml`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Registries {
    #[serde(deserialize_with = "nullable")]
    mirrors: BTreeMap<String, Option<Mirror>>,
    #[serde(deserialize_with = "nullable")]
    configs: BTreeMap<String, Option<Config>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Mirror {
    #[serde(deserialize_with = "nullable")]
    endpoint: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    rewrite: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Config {
    auth: Option<Auth>,
    tls: Option<Tls>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Auth {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
    identity_token: Option<String>,
}

/// The TLS settings for an endpoint.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Tls {
    /// CAs to trust in addition to the system roots.
    pub ca_file: Option<PathBuf>,
    /// The client certificate.
    pub cert_file: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key_file: Option<PathBuf>,
    /// Disables verification of the server certificate.
    pub insecure_skip_verify: bool,
}

/// A registry or mirror from which to pull an image.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The API root, usually with the path `/v2`.
    pub url: Url,
    /// Whether `registries.yaml` lists this endpoint. Otherwise a pod chose it.
    pub is_listed: bool,
    /// The image's repository at this endpoint.
    pub repository: String,
    /// The upstream registry, if this endpoint is a mirror on another host.
    pub mirror_of: Option<String>,
    /// The credentials to try, in order, when the endpoint requires authentication.
    pub credentials: Vec<AuthConfig>,
    /// The TLS settings.
    pub tls: Tls,
}

impl Endpoint {
    /// Returns the TLS settings for loopback addresses, if this endpoint has one. A registry there may use
    /// plain HTTP, so its certificate is verified only if the file lists the registry or names a CA.
    pub fn loopback_tls(&self) -> Option<Tls> {
        let is_verified = self.is_listed || self.tls.ca_file.is_some();
        let insecure_skip_verify = self.tls.insecure_skip_verify || !is_verified;
        is_loopback(&self.url).then(|| Tls { insecure_skip_verify, ..self.tls.clone() })
    }
}

impl File {
    /// Creates a reader for the first of these paths that exists.
    pub fn new(places: Vec<PathBuf>) -> Self {
        Self { places, last_valid: Mutex::default() }
    }

    /// Reads the file, falling back to the last valid version if it is invalid. Fails if there is no valid
    /// version, because pulls must not bypass the mirrors. Blocks the calling thread.
    pub fn read(&self) -> Result<Arc<Registries>> {
        let mut found = self.places.iter().map(|path| (path, std::fs::read_to_string(path)));
        let found =
            found.find(|(_, text)| !text.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound));
        let Some((path, text)) = found else { return Ok(Arc::default()) };
        let mut last_valid = self.last_valid.lock();
        match text.map_err(Error::system("reading the file")).and_then(|text| Registries::parse(&text)) {
            Ok(registries) => *last_valid = Some(Arc::new(registries)),
            Err(error) => {
                tracing::error!(path = %path.display(), error = error.chain(), "the registries file is not valid")
            }
        }
        let invalid =
            || Error::State(format!("{} is not valid; see the node's log for details", path.display()));
        last_valid.clone().ok_or_else(invalid)
    }
}

impl Registries {
    fn parse(text: &str) -> Result<Self> {
        // Keep only the first line of the error. The other lines quote the file, which may contain passwords.
        let parsed: Option<Self> = api::yaml::from_str(text).map_err(|error| {
            Error::Invalid(error.to_string().lines().next().unwrap_or_default().to_string())
        })?;
        let registries = parsed.unwrap_or_default();
        for mirror in registries.mirrors.values().flatten() {
            if let Some(wrong) = mirror.endpoint.iter().find(|text| api_root(text).is_none()) {
                return Err(Error::Invalid(format!("the endpoint {wrong:?} is not an HTTP or HTTPS URL")));
            }
            if let Some(error) = mirror.rewrite.keys().find_map(|pattern| compile(pattern).err()) {
                return Err(Error::Invalid(error.to_string()));
            }
        }
        Ok(registries)
    }

    /// Returns the endpoints for an image: its mirrors in order, then the registry itself. `of_pod` holds the
    /// credentials from the `PullImage` request.
    pub fn endpoints(&self, name: &Reference, of_pod: Option<&AuthConfig>) -> Vec<Endpoint> {
        let mut places: Vec<(Url, String, bool)> = Vec::new();
        if let Some(Some(mirror)) = entry(&self.mirrors, &name.registry).or(self.mirrors.get("*")) {
            let repository = mirror.rewritten(&name.repository);
            let urls = mirror.endpoint.iter().filter_map(|text| api_root(text));
            places.extend(urls.map(|url| (url, repository.clone(), true)));
        }
        for url in default_roots(&name.registry) {
            if !places.iter().any(|(other, repository, _)| *other == url && *repository == name.repository) {
                places.push((url, name.repository.clone(), false));
            }
        }
        let endpoint = |(url, repository, is_listed): (Url, String, bool)| {
            let is_registry = hosts(&url).any(|host| is_same(&host, &name.registry));
            let own = hosts(&url).find_map(|host| entry(&self.configs, &host)?.as_ref());
            let wildcard = self.configs.get("*").and_then(Option::as_ref);
            // A pod can name any registry, so the credentials configured for `*` are sent only to configured
            // mirrors.
            let of_node = own.or(wildcard.filter(|_| is_listed)).and_then(|config| config.auth.as_ref());
            let of_pod =
                of_pod.filter(|auth| (is_registry || of_node.is_none()) && is_for(auth, &url)).cloned();
            Endpoint {
                mirror_of: (!is_registry).then(|| name.registry.clone()),
                credentials: of_pod.into_iter().chain(of_node.map(Auth::for_cri)).collect(),
                tls: [own, wildcard]
                    .into_iter()
                    .flatten()
                    .find_map(|config| config.tls.clone())
                    .unwrap_or_default(),
                url,
                is_listed,
                repository,
            }
        };
        places.into_iter().map(endpoint).collect()
    }
}

impl Mirror {
    /// Applies the first matching rewrite rule, in lexical order.
    fn rewritten(&self, repository: &str) -> String {
        let rewritten = self.rewrite.iter().find_map(|(pattern, replacement)| {
            let pattern = compile(pattern).ok().filter(|pattern| pattern.is_match(repository))?;
            Some(pattern.replace_all(repository, replacement.as_str()).into_owned())
        });
        rewritten.unwrap_or_else(|| repository.to_string())
    }
}

/// Compiles a rewrite rule, which has Go's syntax, as in k3s.
fn compile(pattern: &str) -> std::result::Result<Regex, regex::Error> {
    Regex::new(&api::pattern::translate(pattern))
}

impl Auth {
    fn for_cri(&self) -> AuthConfig {
        let [username, password, auth, identity_token] =
            [&self.username, &self.password, &self.auth, &self.identity_token]
                .map(|text| text.clone().unwrap_or_default());
        AuthConfig { username, password, auth, identity_token, ..AuthConfig::default() }
    }
}

/// Whether a credential may be sent to `url`. A CRI client can restrict it to one server.
fn is_for(auth: &AuthConfig, url: &Url) -> bool {
    let is_named = |server: Url| hosts(&server).any(|one| hosts(url).any(|other| is_same(&one, &other)));
    auth.server_address.is_empty() || api_root(&auth.server_address).is_some_and(is_named)
}

fn entry<'a, T>(all: &'a BTreeMap<String, T>, host: &str) -> Option<&'a T> {
    all.get(host).or_else(|| all.iter().find(|(key, _)| is_same(key, host)).map(|(_, value)| value))
}

fn is_same(one: &str, other: &str) -> bool {
    canonical_registry(one).eq_ignore_ascii_case(canonical_registry(other))
}

/// Returns the spellings of a URL's host: with the port, and also without it if it is the scheme's default.
fn hosts(url: &Url) -> impl Iterator<Item = String> {
    let host = url.host_str().unwrap_or_default();
    let with_port = url.port_or_known_default().map(|port| format!("{host}:{port}"));
    with_port.into_iter().chain(url.port().is_none().then(|| host.to_string()))
}

/// Parses a configured endpoint. The scheme defaults to HTTPS, except for a loopback address with a port. The
/// path defaults to `/v2`.
fn api_root(text: &str) -> Option<Url> {
    let has_scheme = text.contains("://");
    let mut url = Url::parse(&if has_scheme { text.to_string() } else { format!("https://{text}") }).ok()?;
    if !has_scheme && is_loopback(&url) && url.port().is_some() {
        url.set_scheme("http").ok()?;
    }
    let path = url.path().trim_end_matches('/').to_string();
    url.set_path(if path.is_empty() { "/v2" } else { &path });
    matches!(url.scheme(), "http" | "https").then_some(url)
}

/// Returns a registry's own API roots. As in containerd, a loopback registry may fall back to plain HTTP.
fn default_roots(registry: &str) -> Vec<Url> {
    let host = if registry == DEFAULT_REGISTRY { "registry-1.docker.io" } else { registry };
    let plain = api_root(&format!("http://{host}")).filter(is_loopback);
    api_root(&format!("https://{host}")).into_iter().chain(plain).collect()
}

/// Whether the URL's host is `localhost` or a loopback address.
pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost"
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
mirrors:
  docker.io:
    endpoint: ["https://hub.example:5000", "http://plain.example/v2/hub/"]
    rewrite: {"^library/(.*)": "official/$1", '^\w{255}$': long}
  own.example:
    endpoint: [own.example]
  direct.example:
  "*":
    endpoint: [all.example]
configs:
  "hub.example:5000":
    auth: {username: hub, password: 1234}
  own.example:
    auth: {username: own}
    tls: {ca_file: /ca.pem}
  "*":
    auth: {username: all}
    tls: {insecure_skip_verify: true}
"#;

    fn endpoints(registries: &Registries, image: &str) -> Vec<String> {
        let of_pod = AuthConfig { username: "pod".into(), ..AuthConfig::default() };
        let describe = |it: Endpoint| {
            let users: Vec<String> = it.credentials.into_iter().map(|auth| auth.username).collect();
            format!("{} {} {}", it.url, it.repository, users.join(","))
        };
        registries
            .endpoints(&Reference::parse(image).unwrap(), Some(&of_pod))
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn mirrors_come_first_and_each_endpoint_gets_only_its_credentials() {
        let registries = Registries::parse(FILE).unwrap();
        let hub = [
            "https://hub.example:5000/v2 official/traefik hub",
            "http://plain.example/v2/hub official/traefik all",
            "https://registry-1.docker.io/v2 library/traefik pod",
        ];
        assert_eq!(endpoints(&registries, "docker.io/traefik"), hub);
        assert_eq!(endpoints(&registries, "own.example/a"), ["https://own.example/v2 a pod,own"]);
        assert_eq!(endpoints(&registries, "direct.example/a"), ["https://direct.example/v2 a pod"]);
        let other = ["https://all.example/v2 a all", "https://evil.example/v2 a pod"];
        assert_eq!(endpoints(&registries, "evil.example/a"), other);
        let local = ["https://localhost:5000/v2 a pod", "http://localhost:5000/v2 a pod"];
        assert_eq!(endpoints(&Registries::default(), "localhost:5000/a"), local);
        let skips =
            |image| registries.endpoints(&Reference::parse(image).unwrap(), None)[0].tls.insecure_skip_verify;
        assert_eq!((skips("own.example/a"), skips("direct.example/a")), (false, true));
    }

    #[test]
    fn a_credential_with_a_server_address_is_not_sent_to_mirrors() {
        let registries = Registries::parse("mirrors: {docker.io: {endpoint: [hub.example]}}").unwrap();
        let auth =
            AuthConfig { server_address: "https://index.docker.io/v1/".into(), ..AuthConfig::default() };
        let endpoints = registries.endpoints(&Reference::parse("app").unwrap(), Some(&auth));
        assert_eq!(endpoints.iter().map(|it| it.credentials.len()).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn only_an_unconfigured_loopback_registry_may_have_any_certificate() {
        let file = "{mirrors: {a.example: {endpoint: ['https://localhost:1']}}, \
                    configs: {'localhost:2': {tls: {ca_file: /ca.pem}}}}";
        let registries = Registries::parse(file).unwrap();
        let skips = ["a.example/a", "localhost:2/a", "localhost:3/a", "b.example/a"].map(|image| {
            let endpoints = registries.endpoints(&Reference::parse(image).unwrap(), None);
            endpoints[0].loopback_tls().map(|tls| tls.insecure_skip_verify)
        });
        assert_eq!(skips, [Some(false), Some(false), Some(true), None]);
    }

    #[test]
    fn the_file_is_reloaded_and_ignored_if_invalid() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("registries.yaml");
        let file = File::new(vec![directory.path().join("none"), path.clone()]);
        let count = |text: &str| {
            std::fs::write(&path, text).unwrap();
            file.read().ok().map(|registries| endpoints(&registries, "app").len())
        };
        assert!(file.read().is_ok());
        let bad_rewrite = "mirrors: {a: {rewrite: {'(': b}}}";
        assert_eq!(
            ["mirrors: [", FILE, bad_rewrite, "# nothing\n"].map(count),
            [None, Some(3), Some(3), Some(1)]
        );
    }
}
