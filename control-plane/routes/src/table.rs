//! The routing table.
//!
//! Maps requests to rules. More specific hosts take precedence, then more specific rules.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, Method};

use crate::{
    Owner,
    affinity::Affinity,
    backends::{Shares, Target},
    behavior::Behavior,
    canary::Canary,
    claims::HostOwners,
    hosts::Hosts,
    limits,
    path::normalize,
    pattern::{Pattern, Work},
};

/// A path matcher.
#[derive(Clone, Debug)]
pub enum Path {
    /// Matches the whole path.
    Exact(String),
    /// Matches a prefix of whole segments: `/a` matches `/a/b`, but not `/ab`.
    Prefix(String),
    /// Matches a string prefix: `/a` also matches `/ab`.
    Start(String),
    /// A regular expression.
    Pattern {
        /// The compiled regex, including anchors.
        regex: Pattern,
        /// The length of the original pattern, used to order rules.
        length: usize,
    },
}

impl Path {
    /// Creates a segment prefix matcher. Normalizes the path and removes a trailing slash.
    pub fn prefix(path: &str) -> Self {
        Self::Prefix(normalize(path).unwrap_or(path.into()).trim_end_matches('/').to_owned())
    }

    /// Creates a string prefix matcher. A trailing slash makes it a segment prefix, so that `/a/` also
    /// matches `/a`.
    pub fn start(path: &str) -> Self {
        match normalize(path).unwrap_or(path.into()) {
            path if path.ends_with('/') => Self::prefix(&path),
            path => Self::Start(path.into_owned()),
        }
    }

    /// Creates an exact matcher for the normalized path.
    pub fn exact(path: &str) -> Self {
        Self::Exact(normalize(path).unwrap_or(path.into()).into_owned())
    }

    /// Returns the text that all matching paths start with, or `None` for a regex.
    pub fn literal(&self) -> Option<&str> {
        match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Start(text) => Some(text),
            Self::Pattern { .. } => None,
        }
    }

    /// Returns the capture groups of a regex for a matching path, by number.
    pub fn groups<'t>(&self, path: &'t str) -> Vec<&'t str> {
        if let Self::Pattern { regex, .. } = self {
            regex.groups(path).unwrap_or_default()
        } else {
            Vec::new()
        }
    }

    fn matches(&self, path: &str, work: &Work) -> bool {
        match self {
            Self::Exact(exact) => exact == path,
            Self::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Start(start) => path.starts_with(start.as_str()),
            Self::Pattern { regex, .. } => regex.is_match(path, work),
        }
    }

    /// A sort key that orders exact matches first, then longer paths.
    fn order(&self) -> (bool, usize) {
        let (is_exact, length) = match self {
            Self::Exact(text) => (true, text.len()),
            Self::Prefix(text) | Self::Start(text) => (false, text.len()),
            Self::Pattern { length, .. } => (false, *length),
        };
        (!is_exact, usize::MAX - length)
    }
}

/// A matcher for a header or query parameter value.
#[derive(Clone, Debug)]
pub enum Text {
    /// The whole value.
    Exact(String),
    /// A regular expression that must match the whole value.
    Pattern(Pattern),
}

impl Text {
    pub(crate) fn matches(&self, value: &str, work: &Work) -> bool {
        match self {
            Self::Exact(exact) => exact == value,
            Self::Pattern(pattern) => pattern.is_match(value, work),
        }
    }
}

/// A rule's match conditions other than the path.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The required method.
    pub method: Option<Method>,
    /// The required headers.
    pub headers: Vec<(HeaderName, Text)>,
    /// The required query parameters.
    pub query: Vec<(String, Text)>,
}

impl Conditions {
    fn match_request(&self, request: &RequestHead<'_>, work: &Work) -> bool {
        let header = |(name, text): &(HeaderName, Text)| {
            request
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .is_some_and(|value| text.matches(value, work))
        };
        let parameter = |(name, text): &(String, Text)| {
            let mut pairs = request.query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            work.spend(request.query.len() * limits::QUERY_BYTE_WORK)
                && pairs.find(|(known, _)| known == name).is_some_and(|(_, value)| text.matches(value, work))
        };
        self.method.as_ref().is_none_or(|method| method == request.method)
            && self.headers.iter().all(header)
            && self.query.iter().all(parameter)
    }
}

/// The order of rules before their paths are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// A rule that the object lists.
    Listed,
    /// The default backend of an Ingress.
    DefaultBackend,
    /// A rule for requests that the Ingress does not describe.
    LastResort,
}

/// A path and its backend, as written in an Ingress.
#[derive(Debug, Default)]
pub struct IngressPath {
    /// The path before normalization.
    pub text: Arc<str>,
    /// The name of the Service.
    pub service: String,
    /// The name or number of the Service's port.
    pub port: String,
}

/// A routing rule for requests, or for a host's connections.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The Ingress or route that defines the rule.
    pub owner: Arc<Owner>,
    /// Rules of a later rank apply only if no rule of an earlier rank matches.
    pub rank: Rank,
    /// The path matcher.
    pub path: Path,
    /// The source of the rule, if it is a path or the default backend of an Ingress.
    pub ingress_path: Option<Arc<IngressPath>>,
    /// Additional match conditions.
    pub conditions: Conditions,
    /// The weighted backends.
    pub backends: Arc<Shares>,
    /// The canary settings and backend, if any.
    pub canary: Option<Arc<(Arc<Canary>, Target)>>,
    /// The request processing settings.
    pub behavior: Arc<Behavior>,
    /// The settings of another Ingress that starts sessions with the same backend.
    pub shared_sessions: Option<Arc<Behavior>>,
}

impl Rule {
    /// Creates a rule that matches all requests for a path.
    pub fn new(owner: &Arc<Owner>, path: Path, backends: Shares, behavior: &Arc<Behavior>) -> Self {
        Self {
            owner: Arc::clone(owner),
            rank: Rank::Listed,
            path,
            ingress_path: None,
            conditions: Conditions::default(),
            backends: Arc::new(backends),
            canary: None,
            behavior: Arc::clone(behavior),
            shared_sessions: None,
        }
    }

    /// Returns the settings of the session cookie that requests for this rule follow.
    pub fn affinity(&self) -> Option<&Affinity> {
        self.behavior.affinity.as_ref().or_else(|| self.shared_sessions.as_ref()?.affinity.as_ref())
    }

    /// How much a copy of this rule counts toward [`limits::RULES_MAX`].
    pub(crate) fn cost(&self) -> usize {
        let path = self.path.literal().map_or(0, str::len);
        let bytes = |text: &Text| if let Text::Exact(text) = text { text.len() } else { 0 };
        let headers = self.conditions.headers.iter().map(|(_, text)| bytes(text));
        let query = self.conditions.query.iter().map(|(name, text)| name.len() + bytes(text));
        let fixed = size_of_val(&self.conditions.headers[..]) + size_of_val(&self.conditions.query[..]);
        1 + (fixed + path + headers.chain(query).sum::<usize>()) / limits::RULE_TEXT_BYTES
    }

    /// Selects the backend for a request. With session affinity, a client stays on the backend that contains
    /// the session's pod.
    pub fn target(&self, headers: &HeaderMap, random: u32) -> Option<&Target> {
        let main = self.backends.pick(random);
        let Some((canary, other)) = self.canary.as_deref() else { return main };
        let session = self.affinity();
        let has_session =
            |target: &Target| session.is_some_and(|of| of.pod(headers, &target.backend).is_some());
        let is_selected = || canary.is_requested(headers).unwrap_or_else(|| canary.weight.includes(random));
        let is_canary = !main.is_some_and(has_session) && (has_session(other) || is_selected());
        if is_canary && (!other.backend.pods.is_empty() || other.backend.name.is_some()) {
            Some(other)
        } else {
            main
        }
    }
}

/// The parts of a request that rules match.
#[derive(Clone, Copy, Debug)]
pub struct RequestHead<'a> {
    /// The lowercase host, without the port.
    pub host: &'a str,
    /// The path, without the query.
    pub path: &'a str,
    /// The query string, without the question mark.
    pub query: &'a str,
    /// The method.
    pub method: &'a Method,
    /// The headers.
    pub headers: &'a HeaderMap,
}

/// All rules of a listener.
#[derive(Clone, Debug, Default)]
pub struct Table {
    pub(crate) hosts: Hosts<Vec<Rule>>,
    /// Names the set of host claims that applies to this table: that of the node addresses, or that of a
    /// Gateway with dedicated addresses. See [`crate::claims`].
    pub(crate) scope: String,
    /// The namespace that owns each hostname on the addresses where this table is served.
    pub(crate) owners: Option<Arc<HostOwners>>,
    /// The namespaces of the Gateway and ListenerSet, which control attachment to this listener.
    pub(crate) parent_namespaces: Vec<String>,
    /// The host shared by all rules, for an Ingress listener.
    pub(crate) ingress_host: String,
}

impl Table {
    /// Adds a rule for a host in [`Hosts`] key format. Equivalent rules keep their insertion order.
    pub fn add(&mut self, host: &str, rule: Rule) {
        self.hosts.get_or_insert(host, Vec::new).push(rule);
    }

    /// Sorts the rules by Gateway API precedence. As in ingress-nginx, Ingress paths of equal length are in
    /// descending order, so that `/docs` precedes `/(.*)`.
    pub fn order(&mut self) {
        for rules in self.hosts.values_mut() {
            rules.sort_by_key(|Rule { rank, path, ingress_path, conditions: of, .. }| {
                let (is_inexact, length) = path.order();
                let text = ingress_path.as_ref().map(|path| &path.text);
                (
                    *rank,
                    is_inexact,
                    text.map_or(length, |text| usize::MAX - text.len()),
                    text.cloned().map(std::cmp::Reverse),
                    of.method.is_none(),
                    usize::MAX - of.headers.len(),
                    usize::MAX - of.query.len(),
                )
            });
        }
    }

    /// Finds the rule for a request. If the matching budget runs out, returns `None` instead of trying later
    /// rules, which may lack the access controls of the skipped rule.
    pub fn find(&self, request: &RequestHead<'_>) -> Option<&Rule> {
        let work = Work::default();
        let mut rules = self.candidates(request.host).take_while(|_| !work.is_exhausted());
        rules.find(|rule| {
            rule.path.matches(request.path, &work) && rule.conditions.match_request(request, &work)
        })
    }

    /// Finds the rule for a connection that is forwarded without inspection.
    pub fn for_connection(&self, server_name: &str) -> Option<&Rule> {
        self.candidates(server_name).next()
    }

    /// Returns the rules for a host, most specific first. Omits wildcard and hostless rules from namespaces
    /// that do not own the host, unless the owner shares the host with those namespaces or allows their
    /// routes on its own listener.
    fn candidates(&self, host: &str) -> impl Iterator<Item = &Rule> {
        let owner = self.owners.as_deref().and_then(|owners| owners.of(host));
        let owner = owner.filter(|owner| {
            owner.host != self.ingress_host && !self.parent_namespaces.contains(&owner.namespace)
        });
        self.hosts.matching(host).flat_map(move |rules| {
            // Skip the ownership check for rules that name exactly the owned host. They were checked when
            // they were added.
            let owner = owner
                .filter(|owner| !self.hosts.get(&owner.host).is_some_and(|named| std::ptr::eq(named, rules)));
            rules.iter().filter(move |rule| owner.is_none_or(|owner| owner.allows(&rule.owner.key.0)))
        })
    }

    /// All rules.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.hosts.values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::Backend;

    fn rule(number: u16, path: Path, conditions: Conditions) -> Rule {
        let backend = Arc::new(Backend::new(vec![([10, 0, 0, 1], number).into()]));
        let shares = Shares::one(Target { backend, ..Target::default() });
        Rule { conditions, ..Rule::new(&Arc::default(), path, shares, &Arc::default()) }
    }

    #[test]
    fn a_request_that_is_too_costly_to_match_finds_no_rule() {
        let mut table = Table::default();
        let regex = Pattern::new("^/x[a-z]{500}").unwrap();
        for _ in 0..100 {
            table.add("", rule(1, Path::Pattern { regex: regex.clone(), length: 9 }, Conditions::default()));
        }
        table.add("", rule(2, Path::prefix("/"), Conditions::default()));
        let is_found = |length: usize| {
            let (path, headers) = (format!("/{}", "a".repeat(length)), HeaderMap::new());
            table
                .find(&RequestHead {
                    host: "",
                    path: &path,
                    query: "",
                    method: &Method::GET,
                    headers: &headers,
                })
                .is_some()
        };
        assert_eq!([100, 60_000].map(is_found), [true, false]);
    }

    #[test]
    fn the_most_exact_host_and_rule_win() {
        let none = Conditions::default;
        let post = Conditions { method: Some(Method::POST), ..none() };
        let header = (HeaderName::from_static("x-tier"), Text::Exact("gold".into()));
        let gold = Conditions { headers: vec![header], ..none() };
        let debug = Conditions { query: vec![("debug".into(), Text::Exact(String::new()))], ..none() };
        let mut table = Table::default();
        for (number, (host, path, conditions)) in [
            ("", Path::prefix("/"), none()),
            ("example.com", Path::prefix("/"), none()),
            ("example.com", Path::prefix("/api/"), none()),
            ("example.com", Path::prefix("/api/v2"), none()),
            ("example.com", Path::Exact("/api/v2".into()), none()),
            ("*.example.com", Path::Pattern { regex: Pattern::new("^/v[0-9]+").unwrap(), length: 8 }, none()),
            ("example.com", Path::prefix("/api"), post),
            ("example.com", Path::prefix("/api"), gold),
            ("example.com", Path::prefix("/api"), debug),
            ("**.example.org", Path::prefix("/"), none()),
            ("example.com", Path::prefix("/%7eann/caf\u{e9}"), none()),
        ]
        .into_iter()
        .enumerate()
        {
            table.add(host, rule(number as u16, path, conditions));
        }
        table.order();
        let found = |method: &Method, host: &str, uri: &str, tier: &'static str| {
            let headers: HeaderMap =
                [(HeaderName::from_static("x-tier"), http::HeaderValue::from_static(tier))]
                    .into_iter()
                    .collect();
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let rule = table.find(&RequestHead { host, path, query, method, headers: &headers })?;
            Some(rule.backends.pick(0)?.backend.pods[0].port())
        };
        for (host, uri, expect) in [
            ("example.com", "/", Some(1)),
            ("example.com", "/apis", Some(1)),
            ("example.com", "/api", Some(2)),
            ("example.com", "/api?x&debug", Some(8)),
            ("example.com", "/api/v2", Some(4)),
            ("example.com", "/api/v2/x", Some(3)),
            ("a.example.com", "/v12", Some(5)),
            ("a.example.com", "/other", Some(0)),
            ("a.b.example.com", "/x", Some(0)),
            ("a.b.example.org", "/x", Some(9)),
            ("", "/x", Some(0)),
            ("example.com", "/~ann/caf%C3%A9/menu", Some(10)),
        ] {
            assert_eq!(found(&Method::GET, host, uri, ""), expect, "{host}{uri}");
        }
        assert_eq!(found(&Method::POST, "example.com", "/api", "gold"), Some(6));
        assert_eq!(found(&Method::GET, "example.com", "/api?debug", "gold"), Some(7));
    }
}
