//! A reader for Ingress annotations that tracks unread and invalid values.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use ipnet::IpNet;

use crate::limits;

/// The recognized annotation prefixes, in order of precedence.
const PREFIXES: [&str; 3] = ["kontiki.io/", "nginx.ingress.kubernetes.io/", "ingress.kubernetes.io/"];

/// Name fragments that identify a *guard*, which is an annotation that may be security-relevant. Matching on
/// fragments also catches most misspelled names.
const GUARDS: [&str; 13] = [
    "auth",
    "whitelist",
    "allowlist",
    "denylist",
    "blacklist",
    "source-range",
    "limit-",
    "body-size",
    "snippet",
    "modsecurity",
    "owasp",
    "proxy-ssl",
    "ssl-passthrough",
];

/// Prefixes of annotation names that look security-relevant, but can be ignored without granting more access.
const HARMLESS: [&str; 7] = [
    "auth-request-redirect",
    "auth-signin",
    "auth-cache-",
    "auth-keepalive",
    "auth-always-set-cookie",
    "enable-global-auth",
    "limit-rate",
];

/// The annotation domains of other ingress controllers, including subdomains. These annotations are reported
/// but never applied.
const FOREIGN_DOMAINS: [&str; 9] = [
    "ingress.kubernetes.io",
    "traefik.io",
    "haproxy.org",
    "haproxy.com",
    "haproxy-ingress.github.io",
    "nginx.org",
    "nginx.com",
    "konghq.com",
    "apisix.apache.org",
];

/// Substrings that identify the access control annotations of other ingress controllers, in addition to
/// [`GUARDS`].
const FOREIGN_GUARDS: [&str; 11] = [
    "middlewares",
    "tls.options",
    "plugin",
    "policies",
    "jwt",
    "waf",
    "app-protect",
    "allow-list",
    "deny-list",
    "blocklist",
    "inbound-cidrs",
];

pub(super) struct Annotations<'a> {
    /// The full key and value of each unread annotation, by unprefixed name.
    unread: BTreeMap<&'a str, (&'a str, &'a str)>,
    /// Whether any annotation may be security-relevant.
    pub has_guard: bool,
    /// Errors for security-relevant annotations that cannot be applied.
    pub broken: Vec<String>,
    /// Warnings for other annotations that have no effect.
    pub ignored: Vec<String>,
}

impl<'a> Annotations<'a> {
    pub fn new(all: Option<&'a BTreeMap<String, String>>) -> Self {
        let mut unread = BTreeMap::new();
        for prefix in PREFIXES.iter().rev() {
            let named = all
                .into_iter()
                .flatten()
                .filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, (key.as_str(), value.trim()))));
            unread.extend(named);
        }
        // `kontiki.io/prune` is not an Ingress setting. It applies to objects of any kind that come from the
        // manifests directory.
        unread.retain(|_, (key, _)| *key != "kontiki.io/prune");
        // Store other ingress controllers' annotations under their full key, so that no lookup consumes them
        // and they are reported as unsupported.
        let foreign = all.into_iter().flatten().filter(|(key, _)| is_foreign(key));
        unread.extend(foreign.map(|(key, value)| (key.as_str(), (key.as_str(), value.trim()))));
        // Charts render unset values as empty, which ingress-nginx ignores. The exceptions would open the
        // site if a value is missing by mistake.
        unread.retain(|name, (_, value)| {
            !value.is_empty()
                || matches!(*name, "auth-type" | "auth-url" | "cors-allow-origin")
                || name.ends_with("-source-range") && !name.starts_with("denylist")
        });
        let has_guard = unread.keys().any(|name| is_guard(name));
        Self { unread, has_guard, broken: Vec::new(), ignored: Vec::new() }
    }

    /// Returns the value of an unread annotation without consuming it.
    pub fn peek(&self, name: &str) -> Option<&'a str> {
        self.unread.get(name).map(|(_, value)| *value)
    }

    /// Consumes and parses an annotation. Records an error if it is invalid.
    pub fn read<T>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let (key, value) = self.unread.remove(name)?;
        let lists_networks = name.ends_with("-source-range") || name.ends_with("list");
        if value.len() > limits::ANNOTATION_BYTES_MAX && !lists_networks {
            // Fail closed, because a default such as that of `cors-allow-origin` can grant more access.
            self.broken.push(format!("{key} is longer than {} bytes", limits::ANNOTATION_BYTES_MAX));
            return None;
        }
        let parsed = parse(value);
        if parsed.is_none() {
            self.fault(name, format!("{key}: {value:?} is not valid"));
        }
        parsed
    }

    /// Like [`Self::read`], parsing with `FromStr`.
    pub fn parse<T: std::str::FromStr>(&mut self, name: &str) -> Option<T> {
        self.read(name, |value| value.parse().ok())
    }

    /// Like [`Self::read`], for a boolean in Go's syntax.
    pub fn flag(&mut self, name: &str) -> Option<bool> {
        self.read(name, |value| match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" => Some(false),
            _ => None,
        })
    }

    /// Reports all unread annotations. Call this last.
    pub fn finish(&mut self) {
        for (name, (key, value)) in std::mem::take(&mut self.unread) {
            let why = format!("{key} is not supported, or has no effect without another annotation");
            // A disabled security annotation is safe to ignore.
            if matches!(value, "false" | "off") { self.ignored.push(why) } else { self.fault(name, why) }
        }
    }

    fn fault(&mut self, name: &str, why: String) {
        if is_guard(name) { self.broken.push(why) } else { self.ignored.push(why) }
    }
}

fn is_foreign(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    FOREIGN_DOMAINS.iter().any(|foreign| domain.ends_with(foreign))
        && !PREFIXES.iter().any(|own| key.starts_with(own))
}

fn is_guard(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    if is_foreign(&name) && FOREIGN_GUARDS.iter().any(|part| name.contains(part)) {
        return true;
    }
    GUARDS.iter().any(|part| name.contains(part)) && !HARMLESS.iter().any(|start| name.starts_with(start))
}

/// Splits a comma-separated list.
pub(super) fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|word| !word.is_empty())
}

/// Parses a non-empty list of CIDRs or addresses.
pub(super) fn networks(value: &str) -> Option<Vec<IpNet>> {
    let network = |text: &str| text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    list(value).map(network).collect::<Option<Vec<_>>>().filter(|networks| !networks.is_empty())
}

pub(super) fn seconds(value: &str) -> Option<Duration> {
    let seconds = value.trim_end_matches('s').parse().ok().filter(|seconds| *seconds > 0)?;
    Some(Duration::from_secs(seconds).min(limits::TIMEOUT_MAX))
}

/// Parses a size in nginx syntax, such as `8m`, into bytes.
pub(super) fn bytes(value: &str) -> Option<u64> {
    let (digits, unit) = value.split_at(value.find(|c: char| !c.is_ascii_digit()).unwrap_or(value.len()));
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prune_annotation_is_not_reported_as_unsupported() {
        let all = BTreeMap::from([("kontiki.io/prune".to_owned(), "false".to_owned())]);
        let mut annotations = Annotations::new(Some(&all));
        annotations.finish();
        assert!(annotations.ignored.is_empty() && annotations.broken.is_empty());
    }

    #[test]
    fn protection_by_another_controller_fails_closed() {
        for (key, broken, ignored) in [
            ("traefik.ingress.kubernetes.io/router.middlewares", 1, 0),
            ("haproxy.org/auth-type", 1, 0),
            ("konghq.com/plugins", 1, 0),
            ("traefik.ingress.kubernetes.io/router.priority", 0, 1),
            ("example.com/author", 0, 0),
        ] {
            let all = BTreeMap::from([(key.to_owned(), "value".to_owned())]);
            let mut annotations = Annotations::new(Some(&all));
            annotations.finish();
            assert_eq!((annotations.broken.len(), annotations.ignored.len()), (broken, ignored), "{key}");
        }
    }
}
