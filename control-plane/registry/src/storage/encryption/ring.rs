//! The key ring.
//!
//! The keys of one configuration: which one writes a resource, and all that can read.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Connect,
    configuration::{Configuration, Pattern, Source},
    envelope::{Id, Sealed, Secret, seal},
    service::{Service, Stored},
};
use crate::clock;

/// A key of the file.
struct Key {
    /// `aesgcm/key1`
    label: String,
    secret: Arc<Secret>,
}

/// What writes a resource.
#[derive(Clone)]
pub(super) enum Writer {
    Plain,
    Key(Arc<Secret>),
    Service(Arc<Service>),
}

struct Rule {
    patterns: Vec<Pattern>,
    names: Vec<String>,
    writer: Writer,
}

/// All keys and rules. The empty one leaves values as they are.
#[derive(Default)]
pub(super) struct Ring {
    rules: Vec<Rule>,
    keys: HashMap<Id, Key>,
    services: Vec<Arc<Service>>,
}

impl Ring {
    /// Takes the keys of a configuration. Key services that `before` knows are taken over, with the keys that they unwrapped.
    pub(super) fn new(
        configuration: &Configuration,
        connect: &Connect,
        before: &Self,
    ) -> Result<Self, String> {
        let mut ring = Self::default();
        for rule in &configuration.resources {
            let mut writer = None;
            for provider in &rule.providers {
                let own = match provider.source()? {
                    Source::Plain => Writer::Plain,
                    Source::Keys(kind, keys) => {
                        let secrets: Vec<_> =
                            keys.iter().map(|key| Arc::new(Secret::new(&key.secret()))).collect();
                        for (key, secret) in keys.iter().zip(&secrets) {
                            let label = format!("{kind}/{}", key.name);
                            ring.keys.entry(secret.id).or_insert(Key { label, secret: Arc::clone(secret) });
                        }
                        let first = secrets.into_iter().next().ok_or("a provider without keys")?;
                        Writer::Key(first)
                    }
                    Source::Service(kms) => {
                        let known = ring.services.iter().chain(&before.services).find(|known| known.is(kms));
                        let service = match known {
                            Some(known) => Arc::clone(known),
                            None => {
                                Arc::new(Service::new(kms, connect(&kms.endpoint).map_err(|why| why.0)?)?)
                            }
                        };
                        if !ring.services.iter().any(|known| Arc::ptr_eq(known, &service)) {
                            ring.services.push(Arc::clone(&service));
                        }
                        Writer::Service(service)
                    }
                };
                writer.get_or_insert(own);
            }
            let patterns = rule.resources.iter().map(|name| Pattern::parse(name)).collect();
            let writer = writer.unwrap_or(Writer::Plain);
            ring.rules.push(Rule { patterns, names: rule.resources.clone(), writer });
        }
        Ok(ring)
    }

    /// The rule for a key of the store: the first that names its resource. A secret resource without a rule of its own
    /// follows the rule for Secrets.
    fn rule(&self, place: &[u8]) -> Option<&Rule> {
        let (resource, group) = resource(place)?;
        let of = |resource: &str, group: &str| {
            self.rules
                .iter()
                .find(|rule| rule.patterns.iter().any(|pattern| pattern.matches(resource, group)))
        };
        of(resource, group)
            .or_else(|| api::protected::is_secret(group, resource).then(|| of("secrets", ""))?)
    }

    /// What writes the value of a key of the store.
    pub(super) fn writer(&self, place: &[u8]) -> Writer {
        self.rule(place).map_or(Writer::Plain, |rule| rule.writer.clone())
    }

    /// Whether there is a rule for a key of the store, be it that its value stays as it is.
    pub(super) fn has_rule(&self, place: &[u8]) -> bool {
        self.rule(place).is_some()
    }

    pub(super) fn secret(&self, id: &Id) -> Option<Arc<Secret>> {
        self.keys.get(id).map(|key| Arc::clone(&key.secret))
    }

    /// The key that a service has wrapped.
    pub(super) async fn unwrap(
        &self,
        id: &Id,
        wrapped: &[u8],
        patience: Duration,
    ) -> Result<Arc<Secret>, String> {
        let stored = Stored::parse(wrapped).ok_or("the wrapped key of a value is damaged")?;
        match self.services.iter().find(|service| service.name() == stored.service) {
            Some(service) => service.unwrap(id, &stored, patience).await,
            None => {
                Err(format!("the key service {} is not in the configuration of encryption", stored.service))
            }
        }
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.iter()
    }

    /// The keys of the file, each with the resources that it writes.
    pub(super) fn uses(&self) -> Vec<(String, Vec<String>)> {
        let of = |id: &Id| -> Vec<String> {
            let writes = |rule: &&Rule| matches!(&rule.writer, Writer::Key(secret) if secret.id == *id);
            self.rules.iter().filter(writes).flat_map(|rule| rule.names.clone()).collect()
        };
        let mut uses: Vec<_> = self.keys.iter().map(|(id, key)| (key.label.clone(), of(id))).collect();
        for service in &self.services {
            let writes =
                |rule: &&Rule| matches!(&rule.writer, Writer::Service(by) if Arc::ptr_eq(by, service));
            let resources = self.rules.iter().filter(writes).flat_map(|rule| rule.names.clone()).collect();
            uses.push((service_label(service.name(), &service.key_id().unwrap_or_default()), resources));
        }
        uses.sort();
        uses
    }

    /// What a stored value is encrypted with, for people.
    pub(super) fn label(&self, stored: &[u8]) -> String {
        let Some(sealed) = Sealed::parse(stored) else { return PLAIN.to_owned() };
        if let Some(stored) = Stored::parse(sealed.wrapped) {
            return service_label(&stored.service, &stored.key_id);
        }
        self.keys
            .get(&sealed.id)
            .map_or_else(|| format!("unknown key {}", sealed.id), |key| key.label.clone())
    }

    /// Whether a stored value is as it would be written now.
    pub(super) fn is_wanted(&self, place: &[u8], stored: &[u8]) -> bool {
        match (self.writer(place), Sealed::parse(stored)) {
            (Writer::Plain, sealed) => sealed.is_none(),
            (_, None) => false,
            (Writer::Key(secret), Some(sealed)) => sealed.id == secret.id,
            (Writer::Service(service), Some(sealed)) => Stored::parse(sealed.wrapped).is_some_and(|stored| {
                stored.service == service.name() && Some(stored.key_id) == service.key_id()
            }),
        }
    }

    /// Whether the rules say that the values of a place are encrypted.
    pub(super) fn encrypts(&self, place: &[u8]) -> bool {
        !matches!(self.writer(place), Writer::Plain)
    }
}

const PLAIN: &str = "plain text";

fn service_label(name: &str, key_id: &str) -> String {
    format!("kms/{name}/{key_id}")
}

impl Writer {
    /// Encrypts a value for its place.
    pub(super) async fn seal(&self, place: &[u8], value: Bytes) -> Result<Bytes, String> {
        match self {
            Self::Plain => Ok(value),
            Self::Key(secret) => Ok(seal(secret, &[], clock::random_bytes(), place, &value)),
            Self::Service(service) => {
                let current = service.current().await?;
                Ok(seal(&current.secret, &current.wrapped, clock::random_bytes(), place, &value))
            }
        }
    }
}

/// Resource and group of a key of the store: `deployments` and `apps` of `/registry/apps/deployments/ns/name`.
pub(super) fn resource(place: &[u8]) -> Option<(&str, &str)> {
    let mut parts = place.strip_prefix(b"/registry/")?.splitn(3, |byte| *byte == b'/');
    let (group, resource) = (parts.next()?, parts.next()?);
    parts.next()?;
    let group = std::str::from_utf8(group).ok()?;
    Some((std::str::from_utf8(resource).ok()?, if group == "core" { "" } else { group }))
}
