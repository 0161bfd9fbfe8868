//! Webhooks as their configurations describe them, compiled once for each change.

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

/// What a webhook does besides answering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SideEffects {
    /// Nothing, or nothing in a dry run.
    NoneOnDryRun,
    Some,
    /// It does not say.
    Unset,
}

/// One webhook.
#[derive(Debug)]
pub(crate) struct Webhook {
    pub(super) name: String,
    /// The name of the configuration that it is in.
    pub(super) configuration: String,
    pub(in crate::admission) constraints: Constraints,
    pub(super) conditions: Conditions,
    /// Its `clientConfig`.
    pub(super) client: Value,
    /// Whether a request passes if the webhook cannot be asked.
    pub(super) ignores_failure: bool,
    pub(super) timeout: Duration,
    pub(super) side_effects: SideEffects,
    /// `None` when it understands no version that we know.
    pub(super) version: Option<Version>,
    /// Whether it wants to see the object again when others change it later.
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

/// All webhooks of one kind of configuration, by the name of the configuration and then in its own order.
pub(crate) type Webhooks = Arc<[Arc<Webhook>]>;

/// Keeps the compiled webhooks of one kind of configuration.
#[derive(Default)]
pub(crate) struct Configured(ArcSwap<Compiled>);

#[derive(Default)]
struct Compiled {
    /// The revision of the last change that is in here.
    revision: i64,
    /// Compiled webhooks by configuration, with the revision of each: a change of one does not compile the others again.
    configurations: BTreeMap<String, (i64, Vec<Arc<Webhook>>)>,
    webhooks: Webhooks,
}

impl Configured {
    /// What was compiled last; nothing before the first time.
    pub(crate) fn known(&self) -> Option<Webhooks> {
        let compiled = self.0.load();
        (compiled.revision > 0).then(|| Arc::clone(&compiled.webhooks))
    }

    /// Compiles what is present, unless it was the last time. `revision` is that of the last change.
    pub(crate) fn compile<'a>(
        &self,
        revision: i64,
        present: impl Iterator<Item = &'a Arc<Encoded>>,
    ) -> Result<Webhooks, Status> {
        let mut compiled = self.0.load_full();
        if revision != compiled.revision {
            compiled = Arc::new(Compiled::new(&compiled, revision, present)?);
            // Somebody else may have compiled a later state meanwhile; whoever comes next sees that this one is older, and does it again.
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
        // What did not change is taken as it was, so its text is not even read.
        assert_eq!(names(&after), ["w", "z", "y"]);
    }
}
