//! The rules of a route, with their backends.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Condition, Objects, Route,
    backend_tls::{Policies, import_target},
    filters,
    kinds::{Match, ObjectRef, RouteRule},
    matches,
};
use crate::{
    Key, Owner,
    backends::{Backends, PortRef, Shares, Target},
    behavior::Behavior,
    key,
    pattern::{Budget, Patterns},
    table::{Rank, Rule},
};

/// The annotation that enables access logging for a route.
const ACCESS_LOG: &str = "kontiki.io/enable-access-log";

/// A parsed route.
pub(super) struct ParsedRules {
    pub rules: Vec<Rule>,
    /// The `Accepted` condition. False if every rule is invalid.
    pub accepted: Condition,
    /// The `PartiallyInvalid` condition, if only some rules are invalid.
    pub partly_invalid: Option<Condition>,
    /// The `ResolvedRefs` condition.
    pub references: Condition,
    /// The backend Services.
    pub services: BTreeSet<Key>,
}

struct Reader<'r, 'b, 'p> {
    owner: Arc<Owner>,
    logs_access: bool,
    objects: &'r Objects,
    backends: &'r mut Backends<'b>,
    policies: &'r mut Policies<'p>,
    budget: Budget<'r>,
    references: Condition,
    services: BTreeSet<Key>,
}

/// Parses all rules of a route. If a rule has an invalid filter, its requests fail, because skipping the
/// filter could bypass a security control. The share of requests that would go to a missing backend also
/// fails, as the Gateway API specification requires.
pub(super) fn read(
    route: Route<'_>,
    objects: &Objects,
    backends: &mut Backends<'_>,
    policies: &mut Policies<'_>,
    patterns: &mut Patterns,
) -> ParsedRules {
    let owner = Arc::new(Owner { kind: route.kind, key: key(route.metadata) });
    let logs_access = route
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(ACCESS_LOG))
        .is_some_and(|is| is == "true");
    let (references, services) = (Condition::yes("ResolvedRefs"), BTreeSet::new());
    let budget = patterns.budget(&owner.key.0);
    let mut reader = Reader { owner, logs_access, objects, backends, policies, budget, references, services };
    let (mut rules, mut faults) = (Vec::new(), Vec::new());
    for (number, rule) in route.spec.rules.iter().enumerate() {
        faults.extend(reader.rule(rule, &mut rules).err().map(|why| format!("Dropped Rule {number}: {why}")));
    }
    let (accepted, partly_invalid) = match faults.len() {
        0 => (Condition::yes("Accepted"), None),
        all if all == route.spec.rules.len() => {
            (Condition::no("Accepted", "UnsupportedValue", faults.join("; ")), None)
        }
        _ => (
            Condition::yes("Accepted"),
            Some(Condition::because("PartiallyInvalid", "UnsupportedValue", faults.join("; "))),
        ),
    };
    ParsedRules { rules, accepted, partly_invalid, references: reader.references, services: reader.services }
}

impl Reader<'_, '_, '_> {
    fn is_grpc(&self) -> bool {
        self.owner.kind == "GRPCRoute"
    }

    /// Adds one proxy routing rule for each entry in the route rule's `matches`.
    fn rule(&mut self, rule: &RouteRule, to: &mut Vec<Rule>) -> Result<(), String> {
        let (behavior, shares, mut result) = match self.action(rule) {
            Ok((behavior, shares)) => (behavior, shares, Ok(())),
            Err(why) => (Behavior { refusal: Some(500), ..Behavior::default() }, Shares::default(), Err(why)),
        };
        let (behavior, backends) = (Arc::new(behavior), Arc::new(shares));
        let everything = [Match::default()];
        for one in if rule.matches.is_empty() { &everything[..] } else { &rule.matches } {
            match matches::read(one, self.is_grpc(), &mut self.budget) {
                Ok((path, conditions)) => to.push(Rule {
                    owner: Arc::clone(&self.owner),
                    rank: Rank::Listed,
                    path,
                    ingress_path: None,
                    shared_sessions: None,
                    conditions,
                    backends: Arc::clone(&backends),
                    canary: None,
                    behavior: Arc::clone(&behavior),
                }),
                Err(why) => result = Err(why),
            }
        }
        result
    }

    /// Returns a route rule's request processing settings and weighted backends.
    fn action(&mut self, rule: &RouteRule) -> Result<(Behavior, Shares), String> {
        let mut behavior = Behavior {
            timeouts: filters::timeouts(rule, self.is_grpc())?,
            retry: filters::retry(&rule.retry)?,
            logs_access: self.logs_access,
            ..Behavior::default()
        };
        filters::add(&mut behavior, &rule.filters, &mut |mirror| self.target(mirror))?;
        let mut shares = Shares::default();
        for one in &rule.backend_refs {
            let mut target = self.target(one).unwrap_or_default();
            if !one.filters.is_empty() {
                let mut own = behavior.clone();
                filters::add(&mut own, &one.filters, &mut |mirror| self.target(mirror))?;
                target.behavior = Some(Arc::new(own));
            }
            shares.0.push((one.weight.unwrap_or(1), target));
        }
        Ok((behavior, shares))
    }

    /// Resolves a backend reference. Returns `None` if it is unusable.
    fn target(&mut self, one: &ObjectRef) -> Option<Target> {
        let (service, mut target) = self.find(one).map_err(|fault| self.references = fault).ok()?;
        target.speaks_http2 |= self.is_grpc();
        if !matches!(self.owner.kind, "TCPRoute" | "UDPRoute") {
            let tls = self.policies.find(self.objects, &service, &target.backend.port_name);
            self.services.insert(service);
            // Never fall back to plaintext if the backend's TLS policy is invalid.
            target.tls = tls.transpose().ok()?;
        }
        Some(target)
    }

    /// Resolves a backend reference. Also returns the key under which its BackendTLSPolicy is looked up.
    fn find(&mut self, one: &ObjectRef) -> Result<(Key, Target), Condition> {
        let not_found = |why: String| Condition::unresolved("BackendNotFound", why);
        let (named, service) = if one.is("Service") {
            let service = self.objects.permitted_key(&self.owner, "Service", one)?;
            (service.clone(), service)
        } else if one.is_import() {
            let import = self.objects.permitted_key(&self.owner, "ServiceImport", one)?;
            (import_target(&import.0, &import.1), self.backends.derived_service(&import).map_err(not_found)?)
        } else {
            let why = "only Services and ServiceImports are served as backends";
            return Err(Condition::unresolved("InvalidKind", why));
        };
        let protocol = if self.owner.kind == "UDPRoute" { "UDP" } else { "TCP" };
        let found = self.backends.find(service, PortRef::Number(one.port.unwrap_or_default()), protocol);
        Ok((named, found.map_err(not_found)?.into()))
    }
}
