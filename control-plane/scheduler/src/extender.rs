//! Scheduler extenders: HTTP services that filter nodes, score them or bind pods, using kube-scheduler's
//! protocol. This module implements the messages, and a [`Transport`] delivers them.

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
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tracing::warn;

use crate::{framework::SCORE_MAX, pod::Pod};

/// Highest score that an extender gives.
const EXTENDER_SCORE_MAX: i64 = 10;
/// Largest magnitude of a score that is used unchanged. The weighted sums must not overflow.
const SCORE_LIMIT: i64 = u16::MAX as i64;

/// The expected JSON type of a response or one of its parts. Null matches every type.
enum Shape {
    Text,
    Integer,
    List(&'static Self),
    Map(&'static Self),
    /// An object, with the fields that are checked.
    Object(&'static [(&'static str, Self)]),
}

const NODE: Shape = Shape::Object(&[("metadata", Shape::Object(&[("name", Shape::Text)]))]);
const FILTER_RESULT: Shape = Shape::Object(&[
    ("Nodes", Shape::Object(&[("items", Shape::List(&NODE))])),
    ("NodeNames", Shape::List(&Shape::Text)),
    ("FailedNodes", Shape::Map(&Shape::Text)),
    ("FailedAndUnresolvableNodes", Shape::Map(&Shape::Text)),
    ("Error", Shape::Text),
]);
const PRIORITIES: Shape = Shape::List(&Shape::Object(&[("Host", Shape::Text), ("Score", Shape::Integer)]));
const BINDING_RESULT: Shape = Shape::Object(&[("Error", Shape::Text)]);

impl Shape {
    fn matches(&self, value: &Value) -> bool {
        match (self, value) {
            (_, Value::Null) => true,
            (Self::Text, _) => value.is_string(),
            (Self::Integer, _) => value.is_i64(),
            (Self::List(item), Value::Array(all)) => all.iter().all(|one| item.matches(one)),
            (Self::Map(item), Value::Object(all)) => all.values().all(|one| item.matches(one)),
            (Self::Object(fields), Value::Object(_)) => {
                fields.iter().all(|(name, shape)| shape.matches(field(value, name)))
            }
            (Self::List(_) | Self::Map(_) | Self::Object(_), _) => false,
        }
    }
}

/// The HTTP transport to one extender.
#[async_trait]
pub trait Transport: fmt::Debug + Send + Sync {
    /// Posts JSON to `<URL>/<verb>`. Returns the response body if the status is 200.
    async fn post(&self, verb: &str, body: Bytes) -> Result<Bytes, PluginError>;
}

/// A configured extender. Calls without a configured verb are skipped.
#[derive(Clone, Debug)]
pub struct Extender {
    /// The extender's URL, used as its name in messages.
    pub name: String,
    /// The transport for requests to the extender.
    pub transport: Arc<dyn Transport>,
    /// The URL suffix for filter calls.
    pub filter_verb: Option<String>,
    /// The URL suffix for prioritize calls.
    pub prioritize_verb: Option<String>,
    /// The URL suffix for bind calls.
    pub bind_verb: Option<String>,
    /// The multiplier for the extender's node scores.
    pub weight: i64,
    /// Whether the extender caches nodes, so that only node names are sent.
    pub node_cache_capable: bool,
    /// The extender is called only for pods that request one of these extended resources. Empty means all
    /// pods.
    pub managed_resources: Vec<String>,
    /// Whether scheduling continues if the extender fails.
    pub ignorable: bool,
    /// The timeout of each call.
    pub timeout: Duration,
}

/// The combined filter and score results of all extenders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The nodes that passed, with their weighted total scores.
    scores: HashMap<String, i64>,
    /// Rejection reasons by node, where provided.
    refusals: HashMap<String, String>,
}

impl Verdict {
    /// Returns why a node was rejected, if it was. A node that became feasible after the extender calls is
    /// excluded until the next cycle.
    pub(crate) fn refusal(&self, node: &str) -> Option<String> {
        let reported = || {
            self.refusals.get(node).map_or("node(s) didn't satisfy extender(s)", String::as_str).to_owned()
        };
        (!self.scores.contains_key(node)).then(reported)
    }

    pub(crate) fn score(&self, node: &str) -> i64 {
        self.scores.get(node).copied().unwrap_or(0)
    }
}

/// A pod and its feasible nodes, to be sent to the interested extenders.
pub(crate) struct ExtenderCall {
    pub(crate) client: Client,
    pub(crate) extenders: Vec<Arc<Extender>>,
    pub(crate) pod: Pod,
    pub(crate) nodes: Vec<Arc<Node>>,
    /// The name of the pod's nominated node, if any.
    pub(crate) nominated: Option<String>,
}

impl ExtenderCall {
    /// Runs the extenders' filters in sequence, then collects their scores.
    pub(crate) async fn run(self) -> Result<Verdict, String> {
        let Self { client, extenders, pod, mut nodes, nominated } = self;
        // Fetch the full Pod, which extenders need but the scheduler does not cache.
        let whole = client
            .namespaced::<KubePod>(&pod.namespace)
            .get_opt(&pod.name)
            .await
            .map_err(|why| chain(&why))?;
        let pod = whole.filter(|whole| refs::uid(whole) == pod.uid).ok_or("pod does not exist any more")?;
        let mut verdict = Verdict::default();
        // Offer the nominated node alone first, because an extender may return only the node that it prefers.
        let is_nominated = |node: &&Arc<Node>| nominated.as_deref() == Some(refs::name(&***node));
        let mut first: Vec<Arc<Node>> = nodes.iter().filter(is_nominated).cloned().collect();
        if nodes.len() > 1
            && filter(&extenders, &pod, &mut first, &mut verdict).await.is_ok()
            && !first.is_empty()
        {
            nodes = first;
        } else {
            filter(&extenders, &pod, &mut nodes, &mut verdict).await?;
        }
        verdict.scores = nodes.iter().map(|node| (refs::name(&**node).to_owned(), 0)).collect();
        for extender in &extenders {
            let Some(verb) = extender.prioritize_verb.as_ref().filter(|_| nodes.len() > 1) else { continue };
            // Ignore scoring errors, since all remaining nodes are feasible.
            let response = extender.call(verb, extender.arguments(&pod, &nodes), &PRIORITIES).await;
            let response =
                response.inspect_err(|why| warn!(why, "extender failed to score nodes")).unwrap_or_default();
            for one in response.as_array().into_iter().flatten() {
                if let Some(total) = field(one, "Host").as_str().and_then(|node| verdict.scores.get_mut(node))
                {
                    // Do not clamp to the protocol's range. Some extenders return penalties, or scores up to
                    // 100, which kube-scheduler accepts.
                    let score = field(one, "Score").as_i64().unwrap_or(0).clamp(-SCORE_LIMIT, SCORE_LIMIT);
                    *total += score * extender.weight * (SCORE_MAX / EXTENDER_SCORE_MAX);
                }
            }
        }
        Ok(verdict)
    }
}

impl Extender {
    /// Whether the extender applies to this pod. Checking requests suffices, because an extended resource's
    /// request equals its limit.
    pub(crate) fn is_interested(&self, pod: &Pod) -> bool {
        let requested = &pod.requirements.requests.extended;
        self.managed_resources.is_empty()
            || self.managed_resources.iter().any(|name| requested.contains_key(name))
    }

    /// Whether the extender filters or scores nodes.
    pub(crate) fn filters_or_scores(&self) -> bool {
        self.filter_verb.is_some() || self.prioritize_verb.is_some()
    }

    /// Calls the extender to bind a pod.
    pub(crate) async fn bind(&self, pod: &Pod, node: &str) -> Result<(), String> {
        let arguments =
            json!({"PodName": pod.name, "PodNamespace": pod.namespace, "PodUID": pod.uid, "Node": node});
        self.call(self.bind_verb.as_deref().unwrap_or_default(), arguments, &BINDING_RESULT).await.map(drop)
    }

    fn arguments(&self, pod: &KubePod, nodes: &[Arc<Node>]) -> Value {
        if self.node_cache_capable {
            let names: Vec<&str> = nodes.iter().map(|node| refs::name(&**node)).collect();
            json!({"Pod": pod, "Nodes": null, "NodeNames": names})
        } else {
            json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
        }
    }

    async fn call(&self, verb: &str, arguments: Value, shape: &Shape) -> Result<Value, String> {
        let failed =
            |why: &dyn fmt::Display| format!("failed {verb} with extender at URL {}: {why}", self.name);
        let sent = self.transport.post(verb, Bytes::from(arguments.to_string()));
        let response = tokio::time::timeout(self.timeout, sent).await.map_err(|why| failed(&why))?;
        let response = first_value(&response.map_err(|why| failed(&why))?).map_err(|why| failed(&why))?;
        // Reading such a value as absent could turn an error into a success.
        if !shape.matches(&response) {
            return Err(failed(&"the response has a value of the wrong type"));
        }
        match field(&response, "Error").as_str() {
            None | Some("") => Ok(response),
            Some(why) => Err(failed(&why)),
        }
    }
}

/// Removes the nodes that an extender rejects, and records the reasons in `verdict`.
async fn filter(
    extenders: &[Arc<Extender>],
    pod: &KubePod,
    nodes: &mut Vec<Arc<Node>>,
    verdict: &mut Verdict,
) -> Result<(), String> {
    for extender in extenders {
        let Some(verb) = extender.filter_verb.as_ref().filter(|_| !nodes.is_empty()) else { continue };
        match extender.call(verb, extender.arguments(pod, nodes), &FILTER_RESULT).await {
            Ok(response) => {
                let passed = feasible_nodes(&response, extender.node_cache_capable);
                nodes.retain(|node| passed.contains(refs::name(&**node)));
                for failed in ["FailedNodes", "FailedAndUnresolvableNodes"] {
                    let reported = field(&response, failed).as_object().into_iter().flatten();
                    verdict.refusals.extend(
                        reported.filter_map(|(node, why)| Some((node.clone(), why.as_str()?.to_owned()))),
                    );
                }
            }
            Err(why) if extender.ignorable => warn!(why, "ignorable extender failed"),
            Err(why) => return Err(why),
        }
    }
    Ok(())
}

/// Parses the first JSON value of a response. Like kube-scheduler, ignores any text after it.
fn first_value(body: &[u8]) -> serde_json::Result<Value> {
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<IgnoredAny>();
    values.next().transpose()?;
    api::json::from_slice(&body[..values.byte_offset()])
}

/// Looks up a field case-insensitively, as Go does. Extenders rely on this.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let found = object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

/// Returns the nodes that passed a filter call. `NodeNames` counts only from an extender that caches nodes,
/// and then takes precedence over `Nodes`.
fn feasible_nodes(response: &Value, caches_nodes: bool) -> HashSet<&str> {
    if let Some(names) = field(response, "NodeNames").as_array().filter(|_| caches_nodes) {
        return names.iter().filter_map(Value::as_str).collect();
    }
    let nodes = field(field(response, "Nodes"), "items").as_array().into_iter().flatten();
    nodes.filter_map(|node| field(field(node, "metadata"), "name").as_str()).collect()
}
