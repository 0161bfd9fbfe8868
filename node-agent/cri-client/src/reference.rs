//! Image references, normalized as in other Kubernetes runtimes.
//!
//! The node agent uses an image reference to select registry credentials, and the runtime uses it to pull the
//! image. Both use this parser, so that they agree on the registry (invariant C6).

use std::fmt;

/// The registry used when a reference does not specify one.
pub const DEFAULT_REGISTRY: &str = "docker.io";

/// An error parsing an image reference.
#[derive(Clone, Debug, thiserror::Error)]
#[error("invalid image name {text:?}: {why}")]
pub struct InvalidReference {
    text: String,
    why: &'static str,
}

/// A complete image name: registry, repository, and a tag or a digest or both.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    /// Registry host, with a port if any.
    pub registry: String,
    /// Path inside the registry.
    pub repository: String,
    /// Tag; `latest` when neither tag nor digest was given.
    pub tag: Option<String>,
    /// The digest (`sha256:...`). Takes precedence over the tag.
    pub digest: Option<String>,
}

impl Reference {
    /// Parses and normalizes a reference, which may be a short name such as `busybox`.
    pub fn parse(text: &str) -> Result<Self, InvalidReference> {
        let invalid = |why| InvalidReference { text: text.to_owned(), why };
        if text.is_empty() || text.len() > 1024 {
            return Err(invalid("it is empty or longer than 1024 bytes"));
        }
        if is_digest(&format!("sha256:{text}")) {
            return Err(invalid("it is an image ID"));
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) if is_digest(digest) => (rest, Some(digest.to_string())),
            Some(_) => return Err(invalid("@ must be followed by a sha256, sha384 or sha512 digest")),
            None => (text, None),
        };
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        if tag.is_some_and(|tag| !is_tag(tag)) {
            return Err(invalid("the tag contains invalid characters"));
        }
        let marks_host = |letter: char| matches!(letter, '.' | ':' | 'A'..='Z');
        let (registry, path) = match name.split_once('/') {
            Some((host, path)) if host == "localhost" || host.contains(marks_host) => {
                (canonical_registry(host), path)
            }
            _ => (DEFAULT_REGISTRY, name),
        };
        if !is_host(registry) {
            return Err(invalid("the registry must be a host name or address with an optional port"));
        }
        let is_official = registry == DEFAULT_REGISTRY && !path.contains('/');
        let repository = if is_official { format!("library/{path}") } else { path.to_string() };
        if repository.len() > 255 {
            return Err(invalid("the repository is longer than 255 bytes"));
        }
        if !repository.split('/').all(is_component) {
            return Err(invalid(
                "a path component must be lower-case letters, digits, dots, dashes and underscores",
            ));
        }
        let tag = tag.map(str::to_string).or_else(|| digest.is_none().then(|| "latest".to_string()));
        Ok(Self { registry: registry.to_string(), repository, tag, digest })
    }

    /// Registry and repository without tag and digest.
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    /// Returns the reference in the form `name:tag`, or `None` if it has no tag.
    pub fn tagged(&self) -> Option<String> {
        self.tag.as_ref().map(|tag| format!("{}:{tag}", self.name()))
    }

    /// Returns the reference in the form `name@digest`.
    pub fn at(&self, digest: &str) -> String {
        format!("{}@{digest}", self.name())
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.name())?;
        if let Some(tag) = &self.tag {
            write!(formatter, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(formatter, "@{digest}")?;
        }
        Ok(())
    }
}

/// Resolves registry aliases to the canonical host name.
pub fn canonical_registry(host: &str) -> &str {
    match host {
        "index.docker.io" | "registry-1.docker.io" => DEFAULT_REGISTRY,
        other => other,
    }
}

/// Whether `text` is a well-formed sha256, sha384 or sha512 digest.
pub fn is_digest(text: &str) -> bool {
    text.split_once(':').is_some_and(|(algorithm, hex)| {
        matches!((algorithm, hex.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128))
            && hex.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
    })
}

/// Validates a registry host. It is inserted into a URL, where special characters could select a different
/// host.
fn is_host(text: &str) -> bool {
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    let host = text.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(text, |(host, _)| host);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    }
}

fn is_tag(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn is_component(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_separator = |run: &str| matches!(run, "." | "_" | "__") || run.bytes().all(|byte| byte == b'-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_mean_docker_hub() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, expect) in [
            ("busybox", "docker.io/library/busybox:latest".to_string()),
            ("nginx:1.25", "docker.io/library/nginx:1.25".into()),
            ("docker.io/traefik:v3", "docker.io/library/traefik:v3".into()),
            ("index.docker.io/traefik", "docker.io/library/traefik:latest".into()),
            ("[::1]:5000/app", "[::1]:5000/app:latest".into()),
            ("Host/a__b--c", "Host/a__b--c:latest".into()),
            ("team/app:v1", "docker.io/team/app:v1".into()),
            ("localhost:5000/app", "localhost:5000/app:latest".into()),
            ("registry.k8s.io/pause:3.9", "registry.k8s.io/pause:3.9".into()),
            (&format!("app@{digest}"), format!("docker.io/library/app@{digest}")),
            (&format!("quay.io/app:1@{digest}"), format!("quay.io/app:1@{digest}")),
        ] {
            assert_eq!(Reference::parse(text).unwrap().to_string(), expect, "{text}");
        }
    }

    #[test]
    fn names_no_registry_accepts_are_refused() {
        for text in [
            "",
            "upper/Case",
            "a..b",
            "a_-b",
            "a___b",
            &"a".repeat(64),
            &"z".repeat(250),
            "a:b:c d",
            "app@sha256:12",
            &format!("app@sha512:{}", "a".repeat(64)),
            "app:",
            "a//b",
            "app:-x",
            "https://x/y",
            "a.io#.b.io/c",
            "a.io:x/b",
        ] {
            assert!(Reference::parse(text).is_err(), "{text}");
        }
    }
}
