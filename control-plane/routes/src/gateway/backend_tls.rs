//! Selects the BackendTLSPolicy for a Service port, and computes policy statuses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rustls_pki_types::ServerName;
use serde_json::Value;

use super::{
    Condition, Objects, ParentStatus,
    kinds::{BackendTLSPolicy, GROUP, ParentRef},
};
use crate::{
    Key, Owner, key,
    material::Lookup,
    precedence_key,
    tls::{AlternativeName, BackendTls, Bundles, Trust},
};

/// The maximum number of ancestors in a policy's status.
const ANCESTORS_MAX: usize = 16;

/// All policies. Each is resolved only when a route references its Service, so that nodes read only the
/// ConfigMaps that they need.
pub(super) struct Policies<'a> {
    /// Sorted oldest first.
    all: Vec<Policy<'a>>,
    /// The policies by target, because every backend of every route looks them up.
    services: BTreeMap<Key, Targeted<'a>>,
    lookup: Lookup<'a>,
    bundles: Bundles,
}

struct Policy<'a> {
    object: &'a BackendTLSPolicy,
    read: Option<ParsedPolicy>,
}

/// A Service that policies target. The numbers are indexes into all policies.
#[derive(Default)]
struct Targeted<'a> {
    /// The Service's policies, until a route references it.
    unread: Vec<usize>,
    /// The oldest policy for each port name, and for the whole Service.
    winners: BTreeMap<Option<&'a str>, usize>,
    /// The Gateways with routes to the Service.
    gateways: BTreeSet<Key>,
}

struct ParsedPolicy {
    /// The TLS settings, or a false `Accepted` condition.
    tls: Result<Arc<BackendTls>, Condition>,
    references: Condition,
}

impl<'a> Policy<'a> {
    /// Returns the target Services, each with an optional port name.
    fn targets(&self) -> impl Iterator<Item = (Key, Option<&'a str>)> + use<'a> {
        let (namespace, _) = key(&self.object.metadata);
        self.object.spec.target_refs.iter().filter_map(move |target| {
            let key = match (target.group.as_deref().unwrap_or_default(), target.kind.as_deref()?) {
                ("", "Service") => (namespace.clone(), target.name.clone()),
                (crate::backends::MULTICLUSTER, "ServiceImport") => import_target(&namespace, &target.name),
                _ => return None,
            };
            Some((key, target.section_name.as_deref()))
        })
    }
}

/// Returns the target key for a ServiceImport. It is distinct from that of a Service with the same name,
/// whose policy does not apply.
pub(super) fn import_target(namespace: &str, name: &str) -> Key {
    (namespace.to_owned(), format!("ServiceImport/{name}"))
}

impl<'a> Policies<'a> {
    pub fn new(all: &'a [Arc<BackendTLSPolicy>], lookup: Lookup<'a>, bundles: Bundles) -> Self {
        let mut all: Vec<_> = all.iter().map(|object| Policy { object, read: None }).collect();
        all.sort_by_key(|policy| precedence_key(&policy.object.metadata));
        let mut services: BTreeMap<Key, Targeted<'a>> = BTreeMap::new();
        for (at, policy) in all.iter().enumerate() {
            for (service, port) in policy.targets() {
                let targeted = services.entry(service).or_default();
                targeted.unread.push(at);
                targeted.winners.entry(port).or_insert(at);
            }
        }
        Self { all, services, lookup, bundles }
    }

    /// Returns the TLS settings for a Service port, if a policy applies. A port-specific policy takes
    /// precedence.
    pub fn find(
        &mut self,
        objects: &Objects,
        service: &Key,
        port: &str,
    ) -> Option<Result<Arc<BackendTls>, Condition>> {
        for at in std::mem::take(&mut self.services.get_mut(service)?.unread) {
            let policy = &mut self.all[at];
            policy.read.get_or_insert_with(|| read(objects, policy.object, self.lookup, &mut self.bundles));
        }
        let at = self.winner(service, Some(port)).or_else(|| self.winner(service, None))?;
        Some(self.all[at].read.as_ref()?.tls.clone())
    }

    /// Records that a route on a Gateway references a Service.
    pub fn record_reference(&mut self, service: &Key, gateway: &Key) {
        if let Some(targeted) = self.services.get_mut(service) {
            targeted.gateways.insert(gateway.clone());
        }
    }

    pub fn statuses(&self) -> BTreeMap<Key, Vec<ParentStatus>> {
        let status = |(at, policy): (usize, &Policy<'_>)| {
            let read = policy.read.as_ref()?;
            let accepted =
                match policy.targets().any(|(service, port)| self.winner(&service, port) == Some(at)) {
                    true => read.tls.clone().err().unwrap_or_else(|| Condition::yes("Accepted")),
                    false => Condition::no("Accepted", "Conflicted", "an older policy has the same target"),
                };
            let targeted = policy.targets().filter_map(|(service, _)| self.services.get(&service));
            let gateways: BTreeSet<&Key> =
                targeted.flat_map(|one| one.gateways.iter().take(ANCESTORS_MAX)).collect();
            let ancestors = gateways.into_iter().take(ANCESTORS_MAX).map(|(namespace, name)| ParentStatus {
                parent: ParentRef {
                    group: Some(GROUP.into()),
                    kind: Some("Gateway".into()),
                    namespace: Some(namespace.clone()),
                    name: name.clone(),
                    ..ParentRef::default()
                },
                conditions: vec![accepted.clone(), read.references.clone()],
            });
            Some((key(&policy.object.metadata), ancestors.collect()))
        };
        self.all.iter().enumerate().filter_map(status).collect()
    }

    fn winner(&self, service: &Key, port: Option<&str>) -> Option<usize> {
        let winners: &BTreeMap<Option<&str>, usize> = &self.services.get(service)?.winners;
        winners.get(&port).copied()
    }
}

fn read(
    objects: &Objects,
    policy: &BackendTLSPolicy,
    lookup: Lookup<'_>,
    bundles: &mut Bundles,
) -> ParsedPolicy {
    let validation = &policy.spec.validation;
    let owner = Owner { kind: "BackendTLSPolicy", key: key(&policy.metadata) };
    let found = objects.authorities(&owner, validation, lookup, bundles, "InvalidKind");
    let trust = match validation["wellKnownCACertificates"].as_str().unwrap_or_default() {
        "System" => Ok(Trust::System),
        "" => found
            .bundle
            .map(|bundle| Trust::Authorities(bundle.roots))
            .ok_or(("NoValidCACertificate", "no CA certificate can be read")),
        _ => Err(("Invalid", "wellKnownCACertificates must be System")),
    };
    let tls = trust.and_then(|trust| {
        let name = ServerName::try_from(validation["hostname"].as_str().unwrap_or_default().to_owned());
        let server_name = Some(name.map_err(|_| ("Invalid", "the hostname is not a valid DNS name"))?);
        let alternative_names =
            validation["subjectAltNames"].as_array().into_iter().flatten().map(alternative_name).collect();
        let version = format!("{validation} {}", found.version).into();
        Ok(Arc::new(BackendTls { version, server_name, alternative_names, trust }))
    });
    ParsedPolicy {
        tls: tls.map_err(|(reason, why)| Condition::no("Accepted", reason, why)),
        references: found.fault.unwrap_or_else(|| Condition::yes("ResolvedRefs")),
    }
}

fn alternative_name(of: &Value) -> AlternativeName {
    let text = |name: &str| of[name].as_str().unwrap_or_default().to_owned();
    if of["type"] == "URI" {
        AlternativeName::Uri(text("uri"))
    } else {
        AlternativeName::Hostname(text("hostname"))
    }
}
