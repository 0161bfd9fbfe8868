//! Compiled webhook configurations, cached until they change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::Status;
use arc_swap::ArcSwap;
use serde_json::Value;

use super::review::Version;
use crate::{
    admission::matching::Constraints,
    conditions::Conditions,
    contract::Encoded,
    limits,
    strategy::rules::{items, text},
};

/// A webhook's declared `sideEffects`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SideEffects {
    /// `None` or `NoneOnDryRun`.
    NoneOnDryRun,
    Some,
    /// The field is not set.
    Unset,
}

/// A compiled admission webhook.
#[derive(Debug)]
pub(crate) struct Webhook {
    pub(super) name: String,
    /// The name of the enclosing webhook configuration.
    pub(super) configuration: String,
    pub(in crate::admission) constraints: Constraints,
    pub(super) conditions: Conditions,
    /// The webhook's `clientConfig`.
    pub(super) client: Value,
    /// Whether the request is allowed if the call fails (`failurePolicy: Ignore`).
    pub(super) ignores_failure: bool,
    pub(super) timeout: Duration,
    pub(super) side_effects: SideEffects,
    /// The `AdmissionReview` version to send, or `None` if the webhook accepts no supported version.
    pub(super) version: Option<Version>,
    /// Whether the webhook is called again after later mutations (`reinvocationPolicy: IfNeeded`).
    pub(super) is_reinvoked: bool,
}

impl Webhook {
    fn compile(configuration: &str, webhook: &Value) -> Self {
        let ignores_failure = text(webhook, "/failurePolicy") == "Ignore";
        let timeout = webhook.get("timeoutSeconds").and_then(Value::as_u64).map(Duration::from_secs);
        Self {
            name: text(webhook, "/name").to_owned(),
            configuration: configuration.to_owned(),
            constraints: Constraints::of_webhook(webhook),
            conditions: Conditions::compile(webhook.get("matchConditions"), ignores_failure),
            client: webhook.get("clientConfig").cloned().unwrap_or_default(),
            ignores_failure,
            timeout: timeout.unwrap_or(limits::WEBHOOK_TIMEOUT),
            side_effects: match text(webhook, "/sideEffects") {
                "None" | "NoneOnDryRun" => SideEffects::NoneOnDryRun,
                "" => SideEffects::Unset,
                _ => SideEffects::Some,
            },
            version: Version::choose(items(webhook.get("admissionReviewVersions")).filter_map(Value::as_str)),
            is_reinvoked: text(webhook, "/reinvocationPolicy") == "IfNeeded",
        }
    }
}

/// All mutating or all validating webhooks, ordered by configuration name and then by position.
pub(crate) type Webhooks = Arc<[Arc<Webhook>]>;

/// Caches the compiled webhooks of one configuration kind.
#[derive(Default)]
pub(crate) struct CompiledCache(ArcSwap<Compiled>);

#[derive(Default)]
struct Compiled {
    /// The revision that this state was compiled from.
    revision: i64,
    /// Each configuration's revision and compiled webhooks, so that only changed configurations are
    /// recompiled.
    configurations: BTreeMap<String, (i64, Vec<Arc<Webhook>>)>,
    webhooks: Webhooks,
}

impl CompiledCache {
    /// Returns the cached webhooks, or `None` before the first compilation.
    pub(crate) fn last_compiled(&self) -> Option<Webhooks> {
        let compiled = self.0.load();
        (compiled.revision > 0).then(|| Arc::clone(&compiled.webhooks))
    }

    /// Compiles the configurations unless the cache is current. `revision` identifies their latest change.
    pub(crate) fn compile<'a>(
        &self,
        revision: i64,
        present: impl Iterator<Item = &'a Arc<Encoded>>,
    ) -> Result<Webhooks, Status> {
        let mut compiled = self.0.load_full();
        if revision != compiled.revision {
            compiled = Arc::new(Compiled::new(&compiled, revision, present)?);
            // This may overwrite a newer concurrent result. The next caller then detects the stale revision
            // and recompiles.
            self.0.store(Arc::clone(&compiled));
        }
        Ok(Arc::clone(&compiled.webhooks))
    }
}

impl Compiled {
    fn new<'a>(
        before: &Self,
        revision: i64,
        present: impl Iterator<Item = &'a Arc<Encoded>>,
    ) -> Result<Self, Status> {
        let mut configurations = BTreeMap::new();
        for configuration in present {
            let known = before.configurations.get(&configuration.name);
            let webhooks = match known.filter(|(revision, _)| *revision == configuration.revision) {
                Some((_, webhooks)) => webhooks.clone(),
                None => {
                    let tree = configuration.tree()?;
                    let compile = |webhook| Arc::new(Webhook::compile(&configuration.name, webhook));
                    items(tree.get("webhooks")).map(compile).collect()
                }
            };
            configurations.insert(configuration.name.clone(), (configuration.revision, webhooks));
        }
        let webhooks = configurations.values().flat_map(|(_, webhooks)| webhooks).cloned().collect();
        Ok(Self { revision, configurations, webhooks })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use crate::storage::codec;

    fn configuration(name: &str, revision: i64, webhooks: &[&str]) -> Arc<Encoded> {
        let webhooks: Vec<Value> = webhooks.iter().map(|name| json!({"name": name})).collect();
        let json = json!({"metadata": {"name": name}, "webhooks": webhooks}).to_string();
        codec::with_facts(Bytes::from(json), revision, &[].into()).unwrap()
    }

    fn names(compiled: &Compiled) -> Vec<&str> {
        compiled.webhooks.iter().map(|webhook| webhook.name.as_str()).collect()
    }

    #[test]
    fn webhooks_are_in_the_order_of_names_and_compiled_once() {
        let first = [configuration("b", 2, &["z", "y"]), configuration("a", 3, &["x"])];
        let before = Compiled::new(&Compiled::default(), 3, first.iter()).unwrap();
        assert_eq!(names(&before), ["x", "z", "y"]);
        let second = [configuration("a", 4, &["w"]), configuration("b", 2, &[])];
        let after = Compiled::new(&before, 4, second.iter()).unwrap();
        // A configuration with an unchanged revision is reused without being parsed.
        assert_eq!(names(&after), ["w", "z", "y"]);
    }
}
