//! Tests for extenders, using an in-memory transport.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::service::Api;
use crate::{
    configuration,
    extender::{ExtenderCall, Transport},
    pod::Pod,
};

/// An extender that rejects the node `n`, prefers `best`, and records bind requests. A verb that is JSON
/// text is returned as the response.
#[derive(Debug, Default)]
struct FakeExtender {
    bound: Mutex<Vec<Value>>,
}

#[async_trait]
impl Transport for FakeExtender {
    async fn post(&self, verb: &str, body: Bytes) -> Result<Bytes, client::PluginError> {
        let mut request: Value = serde_json::from_slice(&body).unwrap();
        let response = match verb {
            "filter" => {
                request["Nodes"]["items"]
                    .as_array_mut()
                    .unwrap()
                    .retain(|node| node["metadata"]["name"] != "n");
                json!({"nodes": request["Nodes"], "failedNodes": {"n": "no licence here"}})
            }
            "prioritize" => json!([{"Host": "best", "Score": 10}]),
            "penalize" => json!([{"Host": "large", "Score": -10}]),
            "annotated" => {
                let nodes = request["Nodes"]["items"].as_array_mut().unwrap();
                nodes.retain(|node| node["metadata"]["annotations"]["free"] == "yes");
                json!({"Nodes": request["Nodes"]})
            }
            "both" => json!({"NodeNames": ["named"], "Nodes": {"Items": [{"Metadata": {"Name": "whole"}}]}}),
            "first" => json!({"Nodes": {"items": [request["Nodes"]["items"][0]]}}),
            "bind" => {
                self.bound.lock().unwrap().push(request);
                json!({"Error": ""})
            }
            text if text.starts_with(['{', '[']) => return Ok(text.to_owned().into()),
            _ => return Err("code 404".into()),
        };
        Ok(response.to_string().into())
    }
}

async fn start(mut extender: Value) -> (Api, Arc<FakeExtender>) {
    let picky = Arc::new(FakeExtender::default());
    extender["urlPrefix"] = json!("http://picky/");
    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration", "extenders": [extender]});
    let options =
        configuration::read(&file.to_string(), crate::Registry::default(), &|_| Ok(picky.clone())).unwrap();
    (Api::start_with(options).await, picky)
}

async fn add_node(api: &Api, name: &str, cpu: &str) {
    api.create::<Node>(
        json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "pods": "10"}}}),
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_extender_refuses_and_scores_nodes() {
    let (api, _) = start(json!({"filterVerb": "filter", "prioritizeVerb": "prioritize", "weight": 2})).await;
    api.pod("p", json!({})).await;
    api.event("FailedScheduling", "0/1 nodes are available: 1 no licence here.").await;
    add_node(&api, "emptier", "64").await;
    assert_eq!(api.bound("p").await, "emptier");
    add_node(&api, "best", "1").await;
    api.pod("q", json!({})).await;
    assert_eq!(api.bound("q").await, "best");
}

#[tokio::test(start_paused = true)]
async fn an_extender_binds_the_pods_whose_resources_it_manages() {
    let managed = json!([{"name": "example.com/licence", "ignoredByScheduler": true}]);
    let (api, picky) = start(json!({"bindVerb": "bind", "managedResources": managed})).await;
    let licensed =
        json!({"containers": [{"name": "c", "resources": {"requests": {"example.com/licence": "1"}}}]});
    let uid = api.pod("licensed", licensed).await.metadata.uid;
    api.pod("plain", json!({})).await;
    assert_eq!(api.bound("plain").await, "n");
    api.event("Scheduled", "ns/licensed").await;
    let expect = json!({"PodName": "licensed", "PodNamespace": "ns", "PodUID": uid, "Node": "n"});
    assert_eq!(*picky.bound.lock().unwrap(), [expect]);
}

#[tokio::test(start_paused = true)]
async fn an_extender_that_fails_holds_pods_back_unless_it_may_be_ignored() {
    let (api, _) = start(json!({"filterVerb": "missing"})).await;
    api.pod("p", json!({})).await;
    api.event("FailedScheduling", "failed missing with extender at URL http://picky: code 404").await;
    let (api, _) = start(json!({"filterVerb": "missing", "ignorable": true})).await;
    api.pod("p", json!({})).await;
    assert_eq!(api.bound("p").await, "n");
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_is_reported_unless_the_extender_may_be_ignored() {
    let (api, _) = start(json!({"bindVerb": "missing"})).await;
    api.pod("p", json!({})).await;
    let conditions = api.wait("a condition", async |api| api.get_pod("p").await.status?.conditions).await;
    assert_eq!(conditions[0].reason.as_deref(), Some("SchedulerError"));
    let (api, _) = start(json!({"bindVerb": "missing", "ignorable": true})).await;
    api.pod("p", json!({})).await;
    assert_eq!(api.bound("p").await, "n");
}

#[tokio::test(start_paused = true)]
async fn a_negative_score_is_a_penalty() {
    let (api, _) = start(json!({"prioritizeVerb": "penalize", "weight": 5})).await;
    add_node(&api, "large", "64").await;
    api.pod("p", json!({})).await;
    assert_eq!(api.bound("p").await, "n");
}

#[test]
fn ignorable_extenders_are_called_last() {
    let extenders = json!([{"urlPrefix": "http://a", "filterVerb": "f", "ignorable": true},
        {"urlPrefix": "http://b", "filterVerb": "f"}]);
    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration", "extenders": extenders});
    let transport = Arc::new(FakeExtender::default());
    let options =
        configuration::read(&file.to_string(), crate::Registry::default(), &|_| Ok(transport.clone()));
    assert_eq!(options.unwrap().extenders[0].name, "http://b");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_an_extender_rejected_is_retried_when_a_node_is_annotated() {
    let (api, _) = start(json!({"filterVerb": "annotated"})).await;
    api.pod("p", json!({})).await;
    assert!(api.all_bound().await.is_empty());
    api.client
        .all::<Node>()
        .merge("n", &json!({"metadata": {"annotations": {"free": "yes"}}}))
        .await
        .unwrap();
    assert_eq!(api.all_bound().await, ["p"]);
}

#[tokio::test(start_paused = true)]
async fn a_filter_is_offered_the_nominated_node_first_and_returns_one_list() {
    const NODES: [&str; 3] = ["n", "named", "whole"];
    let api = Api::start().await;
    let pod = Pod::read(&api.pod("p", json!({})).await).unwrap();
    for (verb, caches_nodes, nominated, expect) in [
        ("both", true, None, vec!["named"]),
        ("both", false, None, vec!["whole"]),
        ("first", false, None, vec!["n"]),
        ("first", false, Some("whole"), vec!["whole"]),
        ("filter", false, Some("n"), vec!["named", "whole"]),
    ] {
        let extenders =
            json!([{"urlPrefix": "http://a", "filterVerb": verb, "nodeCacheCapable": caches_nodes}]);
        let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration", "extenders": extenders});
        let transport = Arc::new(FakeExtender::default());
        let options =
            configuration::read(&file.to_string(), crate::Registry::default(), &|_| Ok(transport.clone()));
        let node = |name: &str| {
            Arc::new(serde_json::from_value::<Node>(json!({"metadata": {"name": name}})).unwrap())
        };
        let call = ExtenderCall {
            client: api.client.clone(),
            extenders: options.unwrap().extenders,
            pod: pod.clone(),
            nodes: NODES.into_iter().map(node).collect(),
            nominated: nominated.map(str::to_owned),
        };
        let verdict = call.run().await.unwrap();
        let passed: Vec<&str> = NODES.into_iter().filter(|name| verdict.refusal(name).is_none()).collect();
        assert_eq!(passed, expect, "{verb} {caches_nodes} {nominated:?}");
    }
}

#[test]
fn an_extender_without_verbs_needs_no_url() {
    let extenders = json!([{"managedResources": [{"name": "a.io/b", "ignoredByScheduler": true}]}]);
    let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration", "extenders": extenders});
    let options =
        configuration::read(&file.to_string(), crate::Registry::default(), &|_| Err("no URL".into()));
    assert_eq!(options.unwrap().profiles[0].fit.ignored, ["a.io/b"]);
}

#[tokio::test(start_paused = true)]
async fn a_response_is_its_first_value_and_must_have_the_right_types() {
    for (verb, response, reason, part) in [
        ("bindVerb", r#"{"Error": {}}"#, "FailedScheduling", "wrong type"),
        ("bindVerb", "[]", "FailedScheduling", "wrong type"),
        ("filterVerb", r#"{"FailedNodes": {"n": 1}}"#, "FailedScheduling", "wrong type"),
        ("bindVerb", r#"{"Error": null} done"#, "Scheduled", "ns/p"),
    ] {
        let (api, _) = start(json!({verb: response})).await;
        api.pod("p", json!({})).await;
        api.event(reason, part).await;
    }
}
