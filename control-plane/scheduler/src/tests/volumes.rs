//! Tests for the volume plugins.

use std::sync::Arc;

use client::ObjectKey;
use serde_json::{Value, json};

use super::{choose, cluster, node, pod};
use crate::{
    cluster::Cluster,
    cycle::Scheduler,
    plugins::volume_binding::VolumeBinding,
    pod::Pod,
    storage::{Decision, Storage},
};

fn claim(storage: &mut Storage, name: &str, more: Value) {
    let mut claim = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "late",
                 "resources": {"requests": {"storage": "1Gi"}}},
    });
    super::merge(&mut claim, &more);
    storage.claims.insert(ObjectKey::new("default", name), Arc::new(serde_json::from_value(claim).unwrap()));
}

fn bound_to(volume: &str) -> Value {
    json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": volume}})
}

fn volume(storage: &mut Storage, name: &str, host: &str, more: Value) {
    let terms = json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]);
    let mut volume = json!({
        "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "late", "capacity": {"storage": "1Gi"},
                 "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
        "status": {"phase": "Available"},
    });
    super::merge(&mut volume, &more);
    storage.volumes.insert(name.to_owned(), Arc::new(serde_json::from_value(volume).unwrap()));
}

fn class(storage: &mut Storage, name: &str, provisioner: &str, mode: &str) {
    let class = json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
    storage.classes.insert(name.to_owned(), Arc::new(serde_json::from_value(class).unwrap()));
}

fn with_claims(name: &str, claims: &[&str]) -> Pod {
    let volumes: Vec<Value> = claims
        .iter()
        .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}))
        .collect();
    pod(name, json!({"spec": {"volumes": volumes}}))
}

fn two_nodes() -> Cluster {
    let mut cluster = cluster(vec![node("a", json!({})), node("b", json!({}))]);
    class(&mut cluster.storage, "late", "kontiki.io/local", "WaitForFirstConsumer");
    class(&mut cluster.storage, "static", "kubernetes.io/no-provisioner", "WaitForFirstConsumer");
    class(&mut cluster.storage, "now", "example.com/disk", "Immediate");
    cluster
}

#[test]
fn a_pod_waits_for_claims_that_are_not_ready_for_it() {
    let check = |claim_of: Option<Value>, expect: &str| {
        let mut cluster = two_nodes();
        if let Some(more) = claim_of {
            claim(&mut cluster.storage, "data", more);
        }
        let why = choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"]));
        assert_eq!(why, Err(format!("0/2 nodes are available: {expect}.")));
    };
    check(None, "persistentvolumeclaim \"data\" not found");
    let unbound = "pod has unbound immediate PersistentVolumeClaims";
    check(Some(json!({"spec": {"storageClassName": "now"}})), unbound);
    check(Some(json!({"spec": {"volumeName": "v"}})), unbound);
    let ending = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    check(Some(ending), "persistentvolumeclaim \"data\" is being deleted");
    check(
        Some(bound_to("gone")),
        "2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)",
    );
    let nothing = "2 node(s) didn't find available persistent volumes to bind";
    check(Some(json!({"spec": {"storageClassName": "static"}})), nothing);
}

#[test]
fn a_pod_follows_its_data() {
    for host in ["a", "b"] {
        let mut cluster = two_nodes();
        claim(&mut cluster.storage, "data", bound_to("v"));
        volume(&mut cluster.storage, "v", host, json!({}));
        let chosen = choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"]));
        assert_eq!(chosen.as_deref(), Ok(host));
    }
    let mut cluster = two_nodes();
    for (name, host) in [("one", "a"), ("two", "b")] {
        claim(&mut cluster.storage, name, bound_to(name));
        volume(&mut cluster.storage, name, host, json!({}));
    }
    let torn = choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["one", "two"]));
    let why = "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.";
    assert_eq!(torn, Err(why.to_owned()));
}

#[test]
fn claims_that_wait_get_free_volumes_or_new_ones() {
    let mut cluster = two_nodes();
    claim(&mut cluster.storage, "small", json!({}));
    claim(&mut cluster.storage, "large", json!({"spec": {"resources": {"requests": {"storage": "5Gi"}}}}));
    volume(&mut cluster.storage, "free", "a", json!({}));
    let pod = with_claims("p", &["large", "small"]);
    let decide = |cluster: &Cluster, name: &str| {
        let node = cluster.nodes.iter().find(|node| node.name == name).unwrap();
        let binding = VolumeBinding::prepare(&pod.requirements, &cluster.storage);
        binding
            .decide(node)
            .map(|all| all.into_iter().map(|(key, decision)| (key.name, decision)).collect::<Vec<_>>())
    };
    let small = |decision| ("small".to_owned(), decision);
    let made = |node: &str| ("large".to_owned(), Decision::Node(node.to_owned()));
    let free = Decision::Volume("free".to_owned());
    assert_eq!(decide(&cluster, "a"), Ok(vec![small(free.clone()), made("a")]));
    assert_eq!(decide(&cluster, "b"), Ok(vec![small(Decision::Node("b".to_owned())), made("b")]));

    // A PVC binding that is chosen but not yet written also applies to the next pod, and no other PVC gets
    // the volume.
    cluster.storage.decide(&[(ObjectKey::new("default", "small"), free.clone())]);
    assert_eq!(decide(&cluster, "a"), Ok(vec![small(free), made("a")]));
    assert!(decide(&cluster, "b").is_err());
    claim(&mut cluster.storage, "other", json!({}));
    let binding = VolumeBinding::prepare(&with_claims("q", &["other"]).requirements, &cluster.storage);
    let a = cluster.nodes.iter().find(|node| node.name == "a").unwrap();
    let expect = (ObjectKey::new("default", "other"), Decision::Node("a".to_owned()));
    assert_eq!(binding.decide(a), Ok(vec![expect]));
}

#[test]
fn a_node_that_was_selected_stays() {
    let mut cluster = two_nodes();
    let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "b"}}});
    claim(&mut cluster.storage, "data", selected);
    let chosen = choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"]));
    assert_eq!(chosen.as_deref(), Ok("b"));
}

#[test]
fn exclusive_claims_and_node_volume_limits_are_enforced() {
    let mut cluster = two_nodes();
    let mut exclusive = bound_to("v");
    exclusive["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    claim(&mut cluster.storage, "data", exclusive);
    volume(&mut cluster.storage, "v", "a", json!({}));
    let mut scheduler = Scheduler::default();
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("p", &["data"])).as_deref(), Ok("a"));
    let second = choose(&mut scheduler, &mut cluster, &with_claims("q", &["data"])).unwrap_err();
    assert!(
        second.contains("2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod"),
        "{second}"
    );
    cluster.remove_node("a");
    volume(&mut cluster.storage, "v", "b", json!({}));
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("q", &["data"])).as_deref(), Ok("b"));

    let mut cluster = two_nodes();
    let drivers = json!({"metadata": {"name": "a"}, "spec": {"drivers": [
        {"name": "disk", "nodeID": "a", "allocatable": {"count": 1}}]}});
    cluster.storage.drivers.insert("a".to_owned(), Arc::new(serde_json::from_value(drivers).unwrap()));
    for name in ["one", "two"] {
        claim(&mut cluster.storage, name, bound_to(name));
        volume(
            &mut cluster.storage,
            name,
            "a",
            json!({"spec": {"csi": {"driver": "disk", "volumeHandle": name}}}),
        );
    }
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("p", &["one"])).as_deref(), Ok("a"));
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("q", &["one"])).as_deref(), Ok("a"));
    let full = choose(&mut scheduler, &mut cluster, &with_claims("r", &["two"])).unwrap_err();
    assert!(full.contains("1 node(s) exceed max volume count"), "{full}");

    cluster.displace("p");
    cluster.displace("q");
    let spec = json!({"attacher": "disk", "nodeName": "a", "source": {"persistentVolumeName": "one"}});
    let attachment = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
    cluster.storage.put_attachment("one", Some(Arc::new(attachment)));
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("r", &["two"])), Err(full));
    cluster.storage.put_attachment("one", None);
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("r", &["two"])).as_deref(), Ok("a"));
}

#[test]
fn volumes_are_provisioned_where_there_is_capacity() {
    let mut cluster = two_nodes();
    class(&mut cluster.storage, "disk", "disk.example.com", "WaitForFirstConsumer");
    claim(&mut cluster.storage, "data", json!({"spec": {"storageClassName": "disk"}}));
    let pool = |storage: &mut Storage, host: &str, more: Value| {
        let mut pool = json!({"metadata": {"name": host, "namespace": "csi"}, "storageClassName": "disk",
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": host}}});
        super::merge(&mut pool, &more);
        let pool = Arc::new(serde_json::from_value(pool).unwrap());
        storage.capacities.insert(ObjectKey::new("csi", host), pool);
    };
    let driver = |storage: &mut Storage, enabled: bool| {
        let driver = json!({"metadata": {"name": "disk.example.com"}, "spec": {"storageCapacity": enabled}});
        storage
            .provisioners
            .insert("disk.example.com".to_owned(), Arc::new(serde_json::from_value(driver).unwrap()));
    };
    let place = |cluster: &mut Cluster, name: &str| {
        choose(&mut Scheduler::default(), cluster, &with_claims(name, &["data"]))
    };
    driver(&mut cluster.storage, false);
    assert!(place(&mut cluster, "any").is_ok(), "its driver does not say how much room there is");
    driver(&mut cluster.storage, true);
    let full = Err("0/2 nodes are available: 2 node(s) did not have enough free storage.".to_owned());
    assert_eq!(place(&mut cluster, "p"), full);
    pool(&mut cluster.storage, "a", json!({"capacity": "100Gi", "maximumVolumeSize": "500Mi"}));
    pool(&mut cluster.storage, "b", json!({"capacity": "1Gi"}));
    assert_eq!(place(&mut cluster, "p").as_deref(), Ok("b"));
    pool(&mut cluster.storage, "b", json!({"nodeTopology": null, "capacity": "1Gi"}));
    assert_eq!(place(&mut cluster, "q"), full);
    for (large, small) in [("a", "b"), ("b", "a")] {
        pool(&mut cluster.storage, large, json!({"capacity": "100Gi"}));
        pool(&mut cluster.storage, small, json!({"capacity": "1Gi"}));
        assert_eq!(place(&mut cluster, large).as_deref(), Ok(large));
        cluster.displace(large);
    }
}

#[test]
fn volume_zone_labels_are_enforced() {
    let zone = |name: &str, label: &str| node(name, json!({"metadata": {"labels": {label: name}}}));
    let (old, new) = ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone");
    let place = |nodes: Vec<k8s_openapi::api::core::v1::Node>, label: &str, value: &str| {
        let mut cluster = cluster(nodes);
        claim(&mut cluster.storage, "data", bound_to("v"));
        let anywhere = json!({"metadata": {"labels": {label: value}}, "spec": {"nodeAffinity": null}});
        volume(&mut cluster.storage, "v", "", anywhere);
        choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"]))
    };
    assert_eq!(place(vec![zone("a", new), zone("b", new)], new, "b__c").as_deref(), Ok("b"));
    assert_eq!(place(vec![zone("a", new), zone("b", new)], old, "b").as_deref(), Ok("b"));
    let none = Err("0/1 nodes are available: 1 node(s) had no available volume zone.".to_owned());
    assert_eq!(place(vec![zone("a", new)], new, "b"), none);
    assert_eq!(place(vec![node("a", json!({}))], new, "b").as_deref(), Ok("a"), "it is in no zone");
}

#[test]
fn a_driver_can_keep_pods_off_the_nodes_that_lack_it() {
    let (mut cluster, mut scheduler) = (two_nodes(), Scheduler::default());
    claim(&mut cluster.storage, "data", bound_to("v"));
    volume(&mut cluster.storage, "v", "a", json!({"spec": {"csi": {"driver": "disk", "volumeHandle": "v"}}}));
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("p", &["data"])).as_deref(), Ok("a"));

    let driver = json!({"metadata": {"name": "disk"}, "spec": {"preventPodSchedulingIfMissing": true}});
    cluster.storage.provisioners.insert("disk".to_owned(), Arc::new(serde_json::from_value(driver).unwrap()));
    let why = choose(&mut scheduler, &mut cluster, &with_claims("q", &["data"])).unwrap_err();
    assert!(why.contains("disk CSI driver is not installed on the node"), "{why}");

    let drivers = json!({"metadata": {"name": "a"}, "spec": {"drivers": [{"name": "disk", "nodeID": "a"}]}});
    cluster.storage.drivers.insert("a".to_owned(), Arc::new(serde_json::from_value(drivers).unwrap()));
    assert_eq!(choose(&mut scheduler, &mut cluster, &with_claims("r", &["data"])).as_deref(), Ok("a"));
}

#[test]
fn a_claim_gets_the_smallest_volume_that_fits() {
    let mut cluster = two_nodes();
    claim(&mut cluster.storage, "data", json!({}));
    volume(&mut cluster.storage, "large", "a", json!({"spec": {"capacity": {"storage": "9Gi"}}}));
    volume(
        &mut cluster.storage,
        "small",
        "a",
        json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"]}}),
    );
    let reference = json!({"namespace": "default", "name": "data"});
    volume(
        &mut cluster.storage,
        "tiny",
        "b",
        json!({"spec": {"capacity": {"storage": "1"}, "claimRef": reference}}),
    );
    let expect = vec![(ObjectKey::new("default", "data"), Decision::Volume("small".to_owned()))];
    for claims in [&["data"][..], &["data", "data"][..]] {
        let binding = VolumeBinding::prepare(&with_claims("p", claims).requirements, &cluster.storage);
        assert_eq!(binding.decide(&cluster.nodes[0]).unwrap(), expect);
    }
}

#[test]
fn an_empty_allowed_topology_matches_no_node() {
    let mut cluster = two_nodes();
    claim(&mut cluster.storage, "data", json!({}));
    let class = Arc::make_mut(cluster.storage.classes.get_mut("late").unwrap());
    class.allowed_topologies = Some(vec![Default::default()]);
    assert!(choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"])).is_err());
}

#[test]
fn pods_on_one_node_share_an_inline_disk_only_for_reading() {
    for (kind, source, can_share) in [
        ("awsElasticBlockStore", json!({"volumeID": "v"}), false),
        ("gcePersistentDisk", json!({"pdName": "v"}), true),
        ("iscsi", json!({"iqn": "v", "lun": 0, "targetPortal": "t"}), true),
        ("rbd", json!({"image": "v", "monitors": ["m"]}), true),
    ] {
        let mounting = |name: &str, read_only: bool| {
            let mut source = source.clone();
            source["readOnly"] = json!(read_only);
            pod(name, json!({"spec": {"volumes": [{"name": "v", kind: source}]}}))
        };
        let mut cluster = cluster(vec![node("a", json!({}))]);
        cluster.place(&mounting("reader", true), "a");
        let mut fits =
            |read_only| Scheduler::default().choose(&mounting("p", read_only), &mut cluster).is_ok();
        assert_eq!([fits(false), fits(true)], [false, can_share], "{kind}");
    }
}

#[test]
fn a_node_with_a_roomy_free_volume_is_preferred() {
    for host in ["a", "b"] {
        let mut cluster = two_nodes();
        claim(&mut cluster.storage, "data", json!({}));
        volume(&mut cluster.storage, "v", host, json!({"spec": {"capacity": {"storage": "2Gi"}}}));
        let chosen = choose(&mut Scheduler::default(), &mut cluster, &with_claims("p", &["data"]));
        assert_eq!(chosen.as_deref(), Ok(host));
    }
}
