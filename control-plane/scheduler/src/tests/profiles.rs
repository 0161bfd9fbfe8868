//! Tests for profiles and the configuration file.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{choose, cluster, node, pod, service::Api, spread};
use crate::{Options, configuration, cycle::Scheduler, profile::Profile};

fn read(rest: &str) -> Result<Options, String> {
    let text =
        format!("apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n{rest}");
    configuration::read(&text, crate::Registry::default(), &|_| Err("not reached".into()))
        .map_err(|why| why.to_string())
}

pub(super) fn profile(written: Value) -> Profile {
    read(&format!("profiles: [{written}]")).unwrap().profiles.remove(0)
}

/// Schedules three replicas across a half-used node, an empty node and a fuller tainted node, and returns
/// their nodes.
fn placements(profile: Profile) -> Vec<String> {
    let tainted = json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
    let mut cluster =
        cluster(vec![node("half", json!({})), node("empty", json!({})), node("tainted", tainted)]);
    for (at, node) in ["half", "half", "tainted", "tainted", "tainted"].into_iter().enumerate() {
        cluster.place(&pod(&format!("old{at}"), json!({})), node);
    }
    spread::add_replica_set(&mut cluster);
    let mut scheduler = Scheduler::new(profile);
    ["1", "2", "3"]
        .map(|name| choose(&mut scheduler, &mut cluster, &spread::replica(name)).unwrap_or_else(|why| why))
        .into()
}

#[test]
fn profiles_spread_or_pack() {
    assert_eq!(placements(Profile::default()), ["empty", "half", "empty"]);
    assert_eq!(placements(Profile::bin_packing()), ["half", "half", "empty"]);
    let only_fit = json!({"disabled": [{"name": "*"}], "enabled": [{"name": "NodeResourcesFit"}]});
    let scoring =
        |strategy: Value| json!([{"name": "NodeResourcesFit", "args": {"scoringStrategy": strategy}}]);
    let shape = json!({"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]});
    let ratio = scoring(json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": shape}));
    assert_eq!(
        placements(profile(json!({"plugins": {"score": only_fit}, "pluginConfig": ratio}))),
        ["half", "half", "empty"]
    );
    let careless = json!({"plugins": {"multiPoint": only_fit}, "pluginConfig": scoring(json!({"type": "MostAllocated"}))});
    assert_eq!(placements(profile(careless)), ["tainted", "half", "half"]);
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["half"]}]});
    let added = json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    let confined = placements(profile(json!({"pluginConfig": [{"name": "NodeAffinity", "args": added}]})));
    assert_eq!(confined[..2], ["half", "half"]);
    assert!(confined[2].contains("1 node(s) didn't match scheduler-enforced node affinity"), "{confined:?}");
}

#[test]
fn a_configuration_that_would_be_misunderstood_is_refused() {
    let tuned = "leaderElection:\n  leaderElect: false\npercentageOfNodesToScore: 50\nprofiles:\n- schedulerName: default-scheduler";
    assert_eq!(read(tuned).unwrap().profiles, [Profile::default()]);
    assert_eq!(
        profile(json!({"plugins": {"placementGenerate": {}, "placementScore": {}}})),
        Profile::default()
    );
    for (rest, part) in [
        ("profile: []", "unknown field `profile`"),
        ("profiles: [{schedulerName: ''}]", "schedulerName is required"),
        (
            "profiles: [{pluginConfig: [{name: NodeAffinity}, {name: NodeAffinity}]}]",
            "duplicate pluginConfig",
        ),
        (
            "profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {requestedToCapacityRatio: {shape: [{score: 1}]}}}}]}]",
            "requires the type",
        ),
        ("profiles: [{}, {}]", "duplicate schedulerName \"default-scheduler\""),
        (
            "profiles: [{plugins: {score: {enabled: [{name: Trimaran}]}}}]",
            "the plugin \"Trimaran\" does not exist",
        ),
        ("profiles: [{plugins: {scores: {}}}]", "unknown extension point"),
        (
            "profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: Fullest}}}]}]",
            "\"Fullest\"",
        ),
        (
            "extenders: [{urlPrefix: 'http://x', prioritizeVerb: p}]",
            "extenders[0]: weight must be greater than 0",
        ),
        ("podInitialBackoffSeconds: 20", "at most podMaxBackoffSeconds"),
    ] {
        let why = read(rest).unwrap_err();
        assert!(why.contains(part), "{rest}: {why}");
    }
}

#[test]
fn a_weight_can_have_32_bits() {
    let enabled = json!([{"name": "ImageLocality", "weight": 1_000_000}]);
    assert_eq!(
        profile(json!({"plugins": {"score": {"enabled": enabled}}})).weights["ImageLocality"],
        1_000_000
    );
}

#[test]
fn null_and_empty_fields_are_unset() {
    let args = json!({"defaultingType": "", "defaultConstraints": null});
    for written in [
        json!({"plugins": null, "pluginConfig": null}),
        json!({"plugins": {"score": {"enabled": null}}}),
        json!({"pluginConfig": [{"name": "PodTopologySpread", "args": args}]}),
    ] {
        assert_eq!(profile(written), Profile::default());
    }
}

#[test]
fn invalid_default_constraints_are_rejected() {
    let good = json!({"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"});
    let list = |change: Value| {
        let mut second = good.clone();
        super::merge(&mut second, &change);
        json!({"defaultingType": "List", "defaultConstraints": [good, second]})
    };
    for (args, part) in [
        (json!({"defaultConstraints": [good]}), "requires defaultingType List"),
        (json!({"defaultingType": "None"}), "unknown defaultingType"),
        (list(json!({})), "defaultConstraints[1]: another constraint has the same"),
        (list(json!({"maxSkew": 0})), "maxSkew must"),
        (list(json!({"topologyKey": ""})), "topologyKey is required"),
        (list(json!({"whenUnsatisfiable": "Wait"})), "whenUnsatisfiable must"),
        (list(json!({"labelSelector": {}})), "labelSelector is forbidden"),
        (list(json!({"minDomain": 2})), "unknown field `minDomain`"),
    ] {
        let written = json!({"pluginConfig": [{"name": "PodTopologySpread", "args": args}]});
        let why = read(&format!("profiles: [{written}]")).unwrap_err();
        assert!(why.contains(part), "{args}: {why}");
    }
}

#[tokio::test(start_paused = true)]
async fn pods_wait_for_their_gates_and_for_a_profile_of_their_name() {
    let api = Api::start().await;
    api.pod("foreign", json!({"schedulerName": "other"})).await;
    api.pod(
        "gated",
        json!({"schedulingGates": [{"name": "example.com/quota"}], "containers": [{"name": "c"}]}),
    )
    .await;
    api.pod("packed", json!({"schedulerName": "kontiki-bin-packing"})).await;
    assert_eq!(api.bound("packed").await, "n");
    for name in ["foreign", "gated"] {
        assert_eq!(api.get_pod(name).await.spec.unwrap().node_name, None);
    }
    api.client
        .namespaced::<Pod>("ns")
        .merge("gated", &json!({"spec": {"schedulingGates": null}}))
        .await
        .unwrap();
    assert_eq!(api.bound("gated").await, "n");
}
