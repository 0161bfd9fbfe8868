//! Parses one Ingress in isolation into rules, certificates and errors.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};

use super::{
    IGNORED, NOT_SERVED,
    aliases::{self, Alias},
    annotations::Annotations,
    guards,
    settings::{self, Settings},
};
use crate::{
    Fault, Owner,
    access::Access,
    backends::{Backends, PortRef, Shares, Target},
    behavior::Behavior,
    key, limits,
    material::Lookup,
    path::ACME_CHALLENGES,
    pattern::{Budget, Pattern, Patterns},
    quota::Copies,
    table::{Path, Rule},
    tls::{BackendTls, Identity, Trust},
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
    /// How much a copy of this entry counts toward [`limits::RULES_MAX`].
    pub fn cost(&self) -> usize {
        1 + self.path.as_ref().map_or(0, String::len) / limits::RULE_TEXT_BYTES
    }
}

impl Site {
    pub fn read(
        ingress: &Arc<Ingress>,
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
        let mut settings = settings::read(&mut annotations, access, &mut budget);
        annotations.finish();
        settings.behavior.refusal = (!annotations.broken.is_empty()).then_some(UNPROTECTED);
        let (entries, certificates, faults) = Default::default();
        let mut site = Self { ingress: Arc::clone(ingress), owner, settings, entries, certificates, faults };
        for why in annotations.broken {
            site.fault(NOT_SERVED, format!("all requests are refused: {why}"));
        }
        annotations.ignored.into_iter().for_each(|why| site.fault(IGNORED, why));
        site.read_rules(spec, annotations.has_guard, backends, &mut budget);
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
        backends: &mut Backends<'_>,
        budget: &mut Budget<'_>,
    ) {
        let behavior = Arc::new(self.settings.behavior.clone());
        let challenges = for_challenges(&behavior);
        let default = spec.default_backend.as_ref().map(|backend| {
            let shares = Shares::one(self.target(backend, backends));
            Rule::new(&self.owner, Path::prefix("/"), shares, &behavior)
        });
        let mut hosts = Vec::new();
        for one in spec.rules.iter().flatten() {
            let host = one.host.as_deref().unwrap_or_default().to_ascii_lowercase();
            for path in one.http.iter().flat_map(|http| &http.paths) {
                let text = path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/");
                let shares = Shares::one(self.target(&path.backend, backends));
                let rule = match read_path(path, text, self.settings.is_pattern, budget) {
                    Ok(_) if text.starts_with(ACME_CHALLENGES) => {
                        Rule::new(&self.owner, challenge_path(path, text), shares, &challenges)
                    }
                    Ok(path) => Rule::new(&self.owner, path, shares, &behavior),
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
                    rule,
                    alias: None,
                });
            }
            hosts.push(host);
        }
        hosts.push(String::new());
        for host in hosts {
            self.entries.extend(default.clone().map(|rule| Entry { host, path: None, rule, alias: None }));
        }
    }

    fn target(&mut self, backend: &IngressBackend, backends: &mut Backends<'_>) -> Target {
        let service = backend.service.as_ref().ok_or("only Service backends are supported".to_owned());
        let found = service.and_then(|service| {
            let port = service.port.clone().unwrap_or_default();
            let port = port.name.map_or(PortRef::Number(port.number.unwrap_or_default()), PortRef::Name);
            backends.find_or_follow((self.owner.key.0.clone(), service.name.clone()), port)
        });
        let mut target = Target::from(found.map_err(|why| self.fault(NOT_SERVED, why)).unwrap_or_default());
        target.speaks_http2 |= self.settings.speaks_http2;
        target.tls = self.settings.backend_tls.clone();
        if let (Some((name, _)), Some(tls)) = (&target.backend.name, &mut target.tls) {
            // Most external servers require SNI.
            *tls = Arc::new(BackendTls::new(name.clone().try_into().ok(), Trust::Insecure));
        }
        target
    }

    fn read_certificates(&mut self, spec: &IngressSpec, lookup: Lookup<'_>, copies: &mut Copies) {
        let for_all: Vec<Entry> =
            self.entries.iter().filter(|entry| entry.host.is_empty()).cloned().collect();
        let mut served: BTreeSet<String> = self.entries.iter().map(|entry| entry.host.clone()).collect();
        let host_cost: usize = for_all.iter().map(Entry::cost).sum();
        let mut cost = self.entries.len();
        for (number, tls) in spec.tls.iter().flatten().enumerate() {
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
            let Some(secret) = tls.secret_name.clone().filter(|name| !name.is_empty()) else { continue };
            match Identity::read(lookup, (self.owner.key.0.clone(), secret)) {
                Ok(identity) => {
                    self.certificates.extend(hosts.into_iter().map(|host| (host, identity.clone())))
                }
                Err(why) => self.fault(NOT_SERVED, why),
            }
        }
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
    budget: &mut Budget<'_>,
) -> Result<Path, &'static str> {
    match (path.path_type.as_str(), is_pattern) {
        ("Exact", _) => Ok(Path::exact(text)),
        (_, true) => {
            Ok(Path::Pattern { regex: budget.compile(&format!("(?i)^(?:{text})"))?, length: text.len() })
        }
        (_, false) => Ok(literal_path(path, text)),
    }
}

fn literal_path(path: &HTTPIngressPath, text: &str) -> Path {
    match path.path_type.as_str() {
        "Exact" => Path::exact(text),
        "ImplementationSpecific" => Path::start(text),
        _ => Path::prefix(text),
    }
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
