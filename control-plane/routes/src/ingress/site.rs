//! Parses one Ingress in isolation into rules, certificates and errors.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule, IngressSpec};

use super::{
    IGNORED, NOT_SERVED,
    aliases::{self, Alias},
    annotations::Annotations,
    guards,
    settings::{self, Settings},
};
use crate::{
    Fault, Key, Owner,
    access::Access,
    backends::{Backends, PortRef, Shares, Target},
    behavior::{Behavior, Redirect, RedirectTarget, Rewrite},
    key, limits,
    material::Lookup,
    path::ACME_CHALLENGES,
    pattern::{Budget, Pattern, Patterns},
    quota::Copies,
    table::{IngressPath, Path, Rank, Rule},
    tls::Identity,
};

/// The response status when an Ingress's access controls cannot be enforced, as in ingress-nginx.
pub(super) const UNPROTECTED: u16 = 503;

pub(super) struct Site {
    pub ingress: Arc<Ingress>,
    pub owner: Arc<Owner>,
    pub settings: Settings,
    pub entries: Vec<Entry>,
    /// Each certificate with its host, which may be a wildcard.
    pub certificates: Vec<(String, Identity)>,
    pub faults: Vec<Fault>,
}

/// A rule with its host.
#[derive(Clone)]
pub(super) struct Entry {
    pub host: String,
    /// The path as written, or `None` for the default backend. Used to match a canary to its primary rule.
    pub path: Option<String>,
    pub rule: Rule,
    /// Set if the host is an alias.
    pub alias: Option<Alias>,
}

impl Entry {
    /// Identifies the primary rule of a canary. The same path can be listed as an exact path and as a prefix.
    pub fn place(&self) -> (String, Option<String>, bool) {
        (self.host.clone(), self.path.clone(), matches!(self.rule.path, Path::Exact(_)))
    }

    /// How much a copy of this entry counts toward [`limits::RULES_MAX`].
    pub fn cost(&self) -> usize {
        1 + self.path.as_ref().map_or(0, String::len) / limits::RULE_TEXT_BYTES
    }
}

impl Site {
    pub fn read(
        ingress: &Arc<Ingress>,
        regex_hosts: &HashSet<Key>,
        backends: &mut Backends<'_>,
        lookup: Lookup<'_>,
        patterns: &mut Patterns,
        copies: &mut Copies,
    ) -> Self {
        let owner = Arc::new(Owner { kind: "Ingress", key: key(&ingress.metadata) });
        let no_spec = IngressSpec::default();
        let spec = ingress.spec.as_ref().unwrap_or(&no_spec);
        let mut annotations = Annotations::new(ingress.metadata.annotations.as_ref());
        let access = guards::read(&mut annotations, &owner.key.0, backends, lookup);
        if access.external.as_ref().is_some_and(|server| server.host == "$host") && !names_all_hosts(spec) {
            // Unless every rule names an exact host, `$host` would let a client choose its own authentication
            // server.
            annotations.broken.push("auth-url may have $host only if all rules name an exact host".into());
        }
        let mut budget = patterns.budget(&owner.key.0);
        let rules = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref());
        let paths: Vec<&str> = rules.flat_map(|http| &http.paths).map(text_of).collect();
        let mut settings = settings::read(&mut annotations, &paths, access, &mut budget);
        annotations.finish();
        settings.behavior.refusal = (!annotations.broken.is_empty()).then_some(UNPROTECTED);
        let (entries, certificates, faults) = Default::default();
        let mut site = Self { ingress: Arc::clone(ingress), owner, settings, entries, certificates, faults };
        for why in annotations.broken {
            site.fault(NOT_SERVED, format!("all requests are refused: {why}"));
        }
        annotations.ignored.into_iter().for_each(|why| site.fault(IGNORED, why));
        site.read_rules(spec, annotations.has_guard, regex_hosts, backends, &mut budget);
        site.add_root_redirects();
        aliases::add(&mut site);
        site.read_certificates(spec, lookup, copies);
        site
    }

    pub fn fault(&mut self, reason: &'static str, message: String) {
        if self.faults.len() < limits::FAULTS_MAX && !self.faults.iter().any(|known| known.message == message)
        {
            self.faults.push(Fault { ingress: Arc::clone(&self.ingress), reason, message });
        }
    }

    fn read_rules(
        &mut self,
        spec: &IngressSpec,
        has_guard: bool,
        regex_hosts: &HashSet<Key>,
        backends: &mut Backends<'_>,
        budget: &mut Budget<'_>,
    ) {
        let behavior = Arc::new(self.settings.behavior.clone());
        let challenges = for_challenges(&behavior);
        // ingress-nginx does not rewrite a path that equals the target, such as `/` with the target `/`.
        let unchanged = match &behavior.rewrite {
            Some(Rewrite::Template(to)) => {
                let mut plain = Behavior { rewrite: None, ..Behavior::clone(&behavior) };
                plain.request_templates.retain(|(name, _)| name.as_str() != "x-forwarded-prefix");
                Some((to.as_str(), Arc::new(plain)))
            }
            _ => None,
        };
        let behavior_of = |path: &str| {
            unchanged.as_ref().filter(|(to, _)| *to == path).map_or(&behavior, |(_, plain)| plain)
        };
        for one in spec.rules.iter().flatten() {
            let host = host_of(one);
            let has_patterns = regex_hosts.contains(&(self.owner.key.0.clone(), host.clone()));
            for path in one.http.iter().flat_map(|http| &http.paths) {
                let text = text_of(path);
                let shares = Shares::one(self.target(&path.backend, backends));
                let is_pattern =
                    self.settings.is_pattern || has_patterns && path.path_type == "ImplementationSpecific";
                let rule = match read_path(path, text, is_pattern, &behavior, budget) {
                    Ok(_) if text.starts_with(ACME_CHALLENGES) => {
                        Rule::new(&self.owner, challenge_path(path, text), shares, &challenges)
                    }
                    Ok(path) => Rule::new(&self.owner, path, shares, behavior_of(text)),
                    Err(why) => {
                        self.fault(NOT_SERVED, format!("path \"{text:.200}\" {why}"));
                        if !has_guard {
                            continue;
                        }
                        // Keep the invalid rule and reject its requests. Dropping it would let them fall
                        // through to a broader, unprotected rule.
                        let refusing = Behavior { refusal: Some(UNPROTECTED), ..Behavior::default() };
                        Rule::new(&self.owner, plain_start(text), shares, &Arc::new(refusing))
                    }
                };
                self.entries.push(Entry {
                    host: host.clone(),
                    path: Some(text.to_owned()),
                    rule: Rule { ingress_path: Some(as_written(text, &path.backend)), ..rule },
                    alias: None,
                });
            }
        }
        let default = spec.default_backend.as_ref().map(|backend| {
            let shares = Shares::one(self.target(backend, backends));
            Rule {
                rank: Rank::DefaultBackend,
                ingress_path: Some(as_written("/", backend)),
                ..Rule::new(&self.owner, Path::prefix("/"), shares, behavior_of("/"))
            }
        });
        self.add_fallbacks(spec, default, &behavior);
    }

    /// Adds the rules for requests that match none of the listed paths.
    fn add_fallbacks(&mut self, spec: &IngressSpec, default: Option<Rule>, behavior: &Arc<Behavior>) {
        let entry = |host, rule| Entry { host, path: None, rule, alias: None };
        let rules = spec.rules.as_deref().unwrap_or_default();
        if let Some(default) = default {
            self.entries.extend(rules.iter().map(|one| entry(host_of(one), default.clone())));
            // An Ingress without rules exists to serve unknown hosts, so it has priority for them.
            let rank = if rules.is_empty() { Rank::DefaultBackend } else { Rank::LastResort };
            self.entries.push(entry(String::new(), Rule { rank, ..default }));
        } else if self.settings.canary.is_none() {
            // Redirects and access controls apply to the whole host, before the response 404.
            let rule = Rule::new(&self.owner, Path::prefix("/"), Shares::default(), behavior);
            let rule = Rule { rank: Rank::LastResort, ..rule };
            let hosts = rules.iter().filter(|one| needs_fallback(one));
            let hosts = hosts.map(host_of).filter(|host| !host.is_empty());
            self.entries.extend(hosts.map(|host| entry(host, rule.clone())));
        }
    }

    /// Redirects `/` on each host to `app-root`, whichever Ingress serves that path.
    fn add_root_redirects(&mut self) {
        let Some(root) = self.settings.root.clone().filter(|_| self.settings.canary.is_none()) else {
            return;
        };
        let redirect = Some(Redirect { code: 302, to: RedirectTarget::Url(root) });
        let behavior = Behavior { redirect, access: Access::default(), ..self.settings.behavior.clone() };
        let rule = Rule::new(&self.owner, Path::exact("/"), Shares::default(), &Arc::new(behavior));
        let mut seen = BTreeSet::new();
        let hosts = self.entries.iter().map(|entry| &entry.host).filter(|host| seen.insert(*host));
        let entry = |host: &String| Entry { host: host.clone(), path: None, rule: rule.clone(), alias: None };
        let mut entries: Vec<Entry> = hosts.map(entry).collect();
        entries.append(&mut self.entries);
        self.entries = entries;
    }

    fn target(&mut self, backend: &IngressBackend, backends: &mut Backends<'_>) -> Target {
        let service = backend.service.as_ref().ok_or("only Service backends are supported".to_owned());
        let found = service.and_then(|service| {
            backends.find_or_follow((self.owner.key.0.clone(), service.name.clone()), port_of(backend))
        });
        let backend = found.map_err(|why| self.fault(NOT_SERVED, why)).unwrap_or_default();
        self.settings.target(backend)
    }

    fn read_certificates(&mut self, spec: &IngressSpec, lookup: Lookup<'_>, copies: &mut Copies) {
        let for_all: Vec<Entry> =
            self.entries.iter().filter(|entry| entry.host.is_empty()).cloned().collect();
        let mut served: BTreeSet<String> = self.entries.iter().map(|entry| entry.host.clone()).collect();
        let host_cost: usize = for_all.iter().map(Entry::cost).sum();
        let mut cost = self.entries.len();
        let all = spec.tls.as_deref().unwrap_or_default();
        let mut unlisted = served.clone();
        for host in all.iter().flat_map(|tls| tls.hosts.iter().flatten()) {
            unlisted.remove(&host.to_ascii_lowercase());
        }
        // A single entry without hosts serves all of them, whichever names its certificate has.
        if matches!(all, [only] if only.hosts.as_ref().is_none_or(Vec::is_empty)) {
            unlisted.clear();
        }
        for (number, tls) in all.iter().enumerate() {
            let mut hosts: Vec<String> =
                tls.hosts.iter().flatten().map(|host| host.to_ascii_lowercase()).collect();
            let rules = cost + hosts.len() * host_cost;
            if number == limits::CERTIFICATES_MAX || rules.max(self.certificates.len()) > limits::RULES_MAX {
                return self.fault(
                    NOT_SERVED,
                    format!("spec.tls is too large: entry {number} and later entries are ignored"),
                );
            }
            let copied = match hosts.is_empty() && number > 0 {
                // Each further entry without hosts repeats all of them.
                true => served.len(),
                false => hosts.iter().filter(|host| !served.contains(*host)).count() * host_cost,
            };
            if !copies.spend(&self.owner.key.0, copied) {
                self.fault(NOT_SERVED, format!("spec.tls entry {number}: the namespace has too many rules"));
                return;
            }
            // A host listed only in `spec.tls` is served by the hostless rules.
            for host in &hosts {
                if !for_all.is_empty() && served.insert(host.clone()) {
                    cost += host_cost;
                    self.entries
                        .extend(for_all.iter().map(|entry| Entry { host: host.clone(), ..entry.clone() }));
                }
            }
            if hosts.is_empty() {
                hosts = served.iter().filter(|host| !host.is_empty()).cloned().collect();
            }
            let is_used = |name: &String| !name.is_empty() && self.settings.canary.is_none();
            let Some(secret) = tls.secret_name.clone().filter(is_used) else { continue };
            let secret = (self.owner.key.0.clone(), secret);
            let current = Identity::read(lookup, secret.clone()).map_err(|why| self.fault(NOT_SERVED, why));
            let Some(identity) = current.ok().or_else(|| Identity::read_earlier(lookup, secret)) else {
                continue;
            };
            // A certificate that is valid for an unlisted host precedes entries without hosts.
            if !unlisted.is_empty() && copies.spend(&self.owner.key.0, unlisted.len() * identity.cost()) {
                let mut named: Vec<_> =
                    identity.take_valid_hosts(&mut unlisted).map(|host| (host, identity.clone())).collect();
                named.append(&mut self.certificates);
                self.certificates = named;
            }
            self.certificates.extend(hosts.into_iter().map(|host| (host, identity.clone())));
        }
    }
}

/// Returns the hosts of an Ingress, each with the namespace, on which ingress-nginx reads the paths of all
/// Ingresses as regular expressions.
pub(super) fn regex_hosts(ingress: &Ingress) -> Vec<Key> {
    let mut annotations = Annotations::new(ingress.metadata.annotations.as_ref());
    if settings::is_canary(&mut annotations) {
        return Vec::new();
    }
    let target = annotations.peek("rewrite-target");
    let is_pattern = annotations.flag("use-regex").unwrap_or_default();
    let has_pattern = |rule: &&IngressRule| {
        let mut paths = rule.http.iter().flat_map(|http| &http.paths);
        paths.any(|path| is_pattern || target.is_some_and(|to| to != text_of(path)))
    };
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.filter(has_pattern).map(|rule| (key(&ingress.metadata).0, host_of(rule))).collect()
}

/// Whether a rule leaves paths of its host unmatched. A rule for ACME challenges alone does not count, because
/// cert-manager adds it temporarily to a host that may be an alias.
fn needs_fallback(rule: &IngressRule) -> bool {
    rule.http.as_ref().is_none_or(|http| {
        !http.paths.iter().any(|path| text_of(path) == "/" && path.path_type != "Exact")
            && !http.paths.iter().all(|path| text_of(path).starts_with(ACME_CHALLENGES))
    })
}

fn as_written(text: &str, backend: &IngressBackend) -> Arc<IngressPath> {
    let service = backend.service.as_ref().map(|service| service.name.clone()).unwrap_or_default();
    Arc::new(IngressPath { text: text.into(), service, port: port_of(backend).to_string() })
}

fn port_of(backend: &IngressBackend) -> PortRef {
    let port = backend.service.as_ref().and_then(|service| service.port.clone()).unwrap_or_default();
    port.name.map_or(PortRef::Number(port.number.unwrap_or_default()), PortRef::Name)
}

fn host_of(rule: &IngressRule) -> String {
    rule.host.as_deref().unwrap_or_default().to_ascii_lowercase()
}

fn text_of(path: &HTTPIngressPath) -> &str {
    match path.path.as_deref().unwrap_or_default() {
        "" => "/",
        text if ACME_CHALLENGES.strip_suffix('/') == Some(text) && path.path_type != "Exact" => {
            ACME_CHALLENGES
        }
        text => text,
    }
}

fn names_all_hosts(spec: &IngressSpec) -> bool {
    let is_exact = |host: &str| !host.is_empty() && !host.starts_with('*');
    spec.default_backend.is_none()
        && spec.rules.iter().flatten().all(|rule| rule.host.as_deref().is_some_and(is_exact))
}

fn read_path(
    path: &HTTPIngressPath,
    text: &str,
    is_pattern: bool,
    behavior: &Behavior,
    budget: &mut Budget<'_>,
) -> Result<Path, &'static str> {
    match (path.path_type.as_str(), is_pattern) {
        ("Exact", _) => Ok(Path::exact(text)),
        (_, true) => {
            let regex = budget.compile(&format!("(?i)^(?:{})", with_escapes(text)))?;
            Ok(Path::Pattern { regex, length: text.len() })
        }
        // Access controls for `/admin` also cover `/admin.php`, which could otherwise reach an open rule.
        ("ImplementationSpecific", false) if !behavior.access.is_open() || behavior.refusal.is_some() => {
            Ok(Path::start(text))
        }
        (_, false) => Ok(literal_path(path, text)),
    }
}

/// Percent-encodes a regex's spaces and non-ASCII characters outside character classes, because it is
/// matched against normalized paths.
fn with_escapes(regex: &str) -> String {
    let (mut text, mut class_depth, mut is_quoted) = (String::new(), 0_usize, false);
    for character in regex.chars() {
        match character {
            '[' if !is_quoted => class_depth += 1,
            ']' if !is_quoted => class_depth = class_depth.saturating_sub(1),
            _ => {}
        }
        if class_depth == 0 && (character == ' ' || !character.is_ascii()) {
            text.truncate(text.len() - usize::from(is_quoted));
            text.extend(["(?:", api::percent::encode(&character.to_string()).as_str(), ")"]);
        } else {
            text.push(character);
        }
        is_quoted = !is_quoted && character == '\\';
    }
    text
}

fn literal_path(path: &HTTPIngressPath, text: &str) -> Path {
    if path.path_type == "Exact" { Path::exact(text) } else { Path::prefix(text) }
}

/// Returns the matcher for an ACME challenge path. It is never a regex, which could match other paths. A
/// pattern such as `.*` in place of the token matches all challenges.
fn challenge_path(path: &HTTPIngressPath, text: &str) -> Path {
    let is_expression = text[ACME_CHALLENGES.len()..].contains(['*', '+', '(', '[']);
    if is_expression { Path::prefix(ACME_CHALLENGES) } else { literal_path(path, text) }
}

/// Disables authentication, rewrites and redirects for ACME challenge paths, which cert-manager can add to a
/// site's Ingress. The CA has no credentials, and must reach the solver at that exact path.
fn for_challenges(usual: &Behavior) -> Arc<Behavior> {
    let access = Access { basic: None, external: None, ..usual.access.clone() };
    Arc::new(Behavior { access, rewrite: None, redirect: None, ..usual.clone() })
}

/// Matches all paths that start with a regex's literal prefix.
fn plain_start(text: &str) -> Path {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).unwrap_or(text.len());
    Path::Pattern { regex: Pattern::starting_with(text[..end].trim_end_matches('/')), length: text.len() }
}
