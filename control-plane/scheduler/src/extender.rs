//! Extenders: HTTP services that take part in scheduling, in kube-scheduler's protocol. They can refuse nodes, score them, and bind
//! the pod themselves. This module knows the messages; how they travel is behind [`Transport`].

use std::{
    collections::{HashMap, HashSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use client::{Client, PluginError, error::chain, refs};
use k8s_openapi::api::core::v1::{Node, Pod as KubePod};
use serde_json::{Value, json};
use tracing::warn;

use crate::{framework::SCORE_MAX, pod::Pod};

/// Highest score that an extender gives.
const EXTENDER_SCORE_MAX: i64 = 10;

/// Reaches one extender.
#[async_trait]
pub trait Transport: fmt::Debug + Send + Sync {
    /// Posts JSON to the extender's URL with `/verb` behind it. Answers the body if the status is 200.
    async fn post(&self, verb: &str, body: Bytes) -> Result<Bytes, PluginError>;
}

/// One extender. It is not asked for what it has no verb for.
#[derive(Clone, Debug)]
pub struct Extender {
    /// What messages call it: its URL.
    pub name: String,
    /// How it is reached.
    pub transport: Arc<dyn Transport>,
    /// Where it is asked which nodes fit.
    pub filter_verb: Option<String>,
    /// Where it is asked for scores.
    pub prioritize_verb: Option<String>,
    /// Where it is asked to bind.
    pub bind_verb: Option<String>,
    /// How much its scores count.
    pub weight: i64,
    /// Whether it knows the nodes, so that their names are enough.
    pub node_cache_capable: bool,
    /// It is asked only about pods that want one of these extended resources; about all if there are none.
    pub managed_resources: Vec<String>,
    /// Whether pods are scheduled without it when it fails.
    pub ignorable: bool,
    /// Longest that a call may take.
    pub timeout: Duration,
}

/// What all extenders said of the nodes that a pod fits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The nodes that are left, with the weighted sum of their scores.
    scores: HashMap<String, i64>,
    /// Why others are not, where that was said.
    refusals: HashMap<String, String>,
}

impl Verdict {
    /// Why the pod cannot go to a node, if so. A node that began to fit after the extenders were asked waits for the next cycle.
    pub(crate) fn refusal(&self, node: &str) -> Option<String> {
        let said = || {
            self.refusals.get(node).map_or("node(s) didn't satisfy extender(s)", String::as_str).to_owned()
        };
        (!self.scores.contains_key(node)).then(said)
    }

    pub(crate) fn score(&self, node: &str) -> i64 {
        self.scores.get(node).copied().unwrap_or(0)
    }
}

/// A pod and the nodes that it fits, for the extenders that care for it.
pub(crate) struct Consultation {
    pub(crate) client: Client,
    pub(crate) extenders: Vec<Arc<Extender>>,
    pub(crate) pod: Pod,
    pub(crate) nodes: Vec<Arc<Node>>,
}

impl Consultation {
    /// Each extender filters what the one before has left; then all score.
    pub(crate) async fn run(self) -> Result<Verdict, String> {
        let Self { client, extenders, pod, mut nodes } = self;
        // Extenders get the whole pod, which the scheduler does not keep.
        let whole = client.find::<KubePod>(&pod.namespace, &pod.name).await.map_err(|why| chain(&why))?;
        let pod = whole.filter(|whole| refs::uid(whole) == pod.uid).ok_or("pod does not exist any more")?;
        let mut verdict = Verdict::default();
        for extender in &extenders {
            let Some(verb) = extender.filter_verb.as_ref().filter(|_| !nodes.is_empty()) else { continue };
            match extender.call(verb, extender.arguments(&pod, &nodes)).await {
                Ok(answer) => {
                    let passed = passed(&answer);
                    nodes.retain(|node| passed.contains(refs::name(&**node)));
                    for failed in ["FailedNodes", "FailedAndUnresolvableNodes"] {
                        let said = field(&answer, failed).as_object().into_iter().flatten();
                        verdict.refusals.extend(
                            said.filter_map(|(node, why)| Some((node.clone(), why.as_str()?.to_owned()))),
                        );
                    }
                }
                Err(why) if extender.ignorable => warn!(why, "an extender that may be ignored has failed"),
                Err(why) => return Err(why),
            }
        }
        verdict.scores = nodes.iter().map(|node| (refs::name(&**node).to_owned(), 0)).collect();
        for extender in &extenders {
            let Some(verb) = extender.prioritize_verb.as_ref().filter(|_| nodes.len() > 1) else { continue };
            // The pod fits all of these nodes, so it need not wait for a preference.
            let answer = extender.call(verb, extender.arguments(&pod, &nodes)).await;
            let answer =
                answer.inspect_err(|why| warn!(why, "an extender gave no scores")).unwrap_or_default();
            for one in answer.as_array().into_iter().flatten() {
                if let Some(total) = field(one, "Host").as_str().and_then(|node| verdict.scores.get_mut(node))
                {
                    // Some extenders score up to 100, and kube-scheduler lets them.
                    let score = field(one, "Score").as_i64().unwrap_or(0).clamp(0, i64::from(u16::MAX));
                    *total += score * extender.weight * (SCORE_MAX / EXTENDER_SCORE_MAX);
                }
            }
        }
        Ok(verdict)
    }
}

impl Extender {
    /// Whether it is asked about this pod. An extended resource is requested as much as it is limited.
    pub(crate) fn cares_for(&self, pod: &Pod) -> bool {
        let asked = &pod.requirements.requests.extended;
        self.managed_resources.is_empty()
            || self.managed_resources.iter().any(|name| asked.contains_key(name))
    }

    /// Whether it has a say in the choice of a node.
    pub(crate) fn judges(&self) -> bool {
        self.filter_verb.is_some() || self.prioritize_verb.is_some()
    }

    /// Has it bind a pod.
    pub(crate) async fn bind(&self, pod: &Pod, node: &str) -> Result<(), String> {
        let arguments =
            json!({"PodName": pod.name, "PodNamespace": pod.namespace, "PodUID": pod.uid, "Node": node});
        self.call(self.bind_verb.as_deref().unwrap_or_default(), arguments).await.map(drop)
    }

    fn arguments(&self, pod: &KubePod, nodes: &[Arc<Node>]) -> Value {
        if self.node_cache_capable {
            let names: Vec<&str> = nodes.iter().map(|node| refs::name(&**node)).collect();
            json!({"Pod": pod, "Nodes": null, "NodeNames": names})
        } else {
            json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
        }
    }

    async fn call(&self, verb: &str, arguments: Value) -> Result<Value, String> {
        let failed =
            |why: &dyn fmt::Display| format!("failed {verb} with extender at URL {}: {why}", self.name);
        let sent = self.transport.post(verb, Bytes::from(arguments.to_string()));
        let answer = tokio::time::timeout(self.timeout, sent).await.map_err(|why| failed(&why))?;
        let answer: Value =
            serde_json::from_slice(&answer.map_err(|why| failed(&why))?).map_err(|why| failed(&why))?;
        match field(&answer, "Error").as_str() {
            None | Some("") => Ok(answer),
            Some(why) => Err(failed(&why)),
        }
    }
}

/// Go reads the names of fields in any case, and extenders rely on that.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let found = object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

/// The nodes that an answer lets pass, whether it names them or sends them back.
fn passed(answer: &Value) -> HashSet<&str> {
    let named = field(answer, "NodeNames").as_array().into_iter().flatten();
    let whole = field(answer, "Nodes")["items"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|node| &node["metadata"]["name"]);
    named.chain(whole).filter_map(Value::as_str).collect()
}
