//! The key ring.
//!
//! Holds each resource's encryption key and all decryption keys of one configuration.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Connect,
    configuration::{Configuration, Pattern, Source},
    envelope::{Id, Sealed, Secret, seal},
    service::{Service, StoredKey},
};
use crate::clock;

/// A key from the configuration file.
struct Key {
    /// The provider and key name, such as `aesgcm/key1`.
    label: String,
    secret: Arc<Secret>,
}

/// How new values of a resource are encrypted.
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

/// The key ring: all encryption keys, and the rules that assign them to resources. An empty key ring encrypts
/// nothing.
#[derive(Default)]
pub(super) struct Ring {
    rules: Vec<Rule>,
    keys: HashMap<Id, Key>,
    services: Vec<Arc<Service>>,
}

impl Ring {
    /// Builds the ring for a configuration. Unchanged KMS plugins are reused from `before`, with their cached
    /// keys.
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

    /// Returns the first rule that matches a store key's resource. A secret-bearing resource without its own
    /// rule uses the rule for Secrets.
    fn rule(&self, store_key: &[u8]) -> Option<&Rule> {
        let (resource, group) = resource(store_key)?;
        let of = |resource: &str, group: &str| {
            self.rules
                .iter()
                .find(|rule| rule.patterns.iter().any(|pattern| pattern.matches(resource, group)))
        };
        of(resource, group)
            .or_else(|| api::protected::is_secret(group, resource).then(|| of("secrets", ""))?)
    }

    /// Returns how new values under a store key are encrypted.
    pub(super) fn writer(&self, store_key: &[u8]) -> Writer {
        self.rule(store_key).map_or(Writer::Plain, |rule| rule.writer.clone())
    }

    /// Whether any rule matches a store key, even one with the `identity` provider.
    pub(super) fn has_rule(&self, store_key: &[u8]) -> bool {
        self.rule(store_key).is_some()
    }

    pub(super) fn secret(&self, id: &Id) -> Option<Arc<Secret>> {
        self.keys.get(id).map(|key| Arc::clone(&key.secret))
    }

    /// Unwraps a key using the KMS plugin that wrapped it.
    pub(super) async fn unwrap(
        &self,
        id: &Id,
        wrapped: &[u8],
        max_wait: Duration,
    ) -> Result<Arc<Secret>, String> {
        let stored = StoredKey::parse(wrapped).ok_or("the wrapped key of a value is damaged")?;
        match self.services.iter().find(|service| service.name() == stored.service) {
            Some(service) => service.unwrap(id, &stored, max_wait).await,
            None => Err(format!("the KMS plugin {} is not in the encryption configuration", stored.service)),
        }
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.iter()
    }

    /// Returns the configured keys, each with the resources that it encrypts.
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

    /// Returns a human-readable name for the key that encrypted a value.
    pub(super) fn label(&self, stored: &[u8]) -> String {
        let Some(sealed) = Sealed::parse(stored) else { return PLAIN.to_owned() };
        if let Some(stored) = StoredKey::parse(sealed.wrapped) {
            return service_label(&stored.service, &stored.key_id);
        }
        self.keys
            .get(&sealed.id)
            .map_or_else(|| format!("unknown key {}", sealed.id), |key| key.label.clone())
    }

    /// Whether a stored value matches the current configuration.
    pub(super) fn is_wanted(&self, store_key: &[u8], stored: &[u8]) -> bool {
        match (self.writer(store_key), Sealed::parse(stored)) {
            (Writer::Plain, sealed) => sealed.is_none(),
            (_, None) => false,
            (Writer::Key(secret), Some(sealed)) => sealed.id == secret.id,
            (Writer::Service(service), Some(sealed)) => {
                StoredKey::parse(sealed.wrapped).is_some_and(|stored| {
                    stored.service == service.name() && Some(stored.key_id) == service.key_id()
                })
            }
        }
    }

    /// Whether values under this store key are configured to be encrypted.
    pub(super) fn encrypts(&self, store_key: &[u8]) -> bool {
        !matches!(self.writer(store_key), Writer::Plain)
    }
}

const PLAIN: &str = "plain text";

fn service_label(name: &str, key_id: &str) -> String {
    format!("kms/{name}/{key_id}")
}

impl Writer {
    /// Encrypts a value and binds it to its store key.
    pub(super) async fn seal(&self, store_key: &[u8], value: Bytes) -> Result<Bytes, String> {
        match self {
            Self::Plain => Ok(value),
            Self::Key(secret) => Ok(seal(secret, &[], clock::random_bytes(), store_key, &value)),
            Self::Service(service) => {
                let current = service.current().await?;
                Ok(seal(&current.secret, &current.wrapped, clock::random_bytes(), store_key, &value))
            }
        }
    }
}

/// Extracts the resource and group from a store key, such as `deployments` and `apps` from
/// `/registry/apps/deployments/ns/name`.
pub(super) fn resource(store_key: &[u8]) -> Option<(&str, &str)> {
    let mut parts = store_key.strip_prefix(b"/registry/")?.splitn(3, |byte| *byte == b'/');
    let (group, resource) = (parts.next()?, parts.next()?);
    parts.next()?;
    let group = std::str::from_utf8(group).ok()?;
    Some((std::str::from_utf8(resource).ok()?, if group == "core" { "" } else { group }))
}
