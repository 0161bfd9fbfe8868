use super::*;
use crate::Objects;

/// Summarizes writes of the form `KIND NAME MANAGER...`. The manager `-` deletes the object.
fn summarize(writes: &[&str]) -> Summary {
    let (mut objects, mut summary) = (Objects::default(), Summary::default());
    for write in writes {
        let words: Vec<_> = write.split(' ').collect();
        let managers: Vec<_> = words[2..].iter().map(|name| json!({"manager": name})).collect();
        let owners = (words[1] == "owned").then(|| json!([{"uid": "input"}]));
        let metadata =
            json!({"name": words[1], "uid": words[1], "managedFields": managers, "ownerReferences": owners});
        let object = json!({"kind": words[0], "metadata": metadata, "data": write});
        let value = if write.ends_with('-') { String::new() } else { format!("KTJ10000{object}") };
        summary.record(&objects.apply(&words[..2].concat().into(), value.as_bytes(), 1).unwrap(), &[]);
    }
    summary
}

#[test]
fn objects_of_the_control_plane_are_compared_once_a_client_writes_them() {
    for (write, is_compared) in [
        ("APIService a kontiki", false),
        ("APIService a operator kube-apiserver", true),
        ("ServiceAccount default", false),
        ("ServiceAccount default operator", true),
        ("ServiceAccount a", true),
        ("Pod a kube-controller-manager", true),
        ("Endpoints a operator", true),
        ("Endpoints a operator kube-controller-manager", false),
        ("PersistentVolumeClaim a kube-controller-manager", true),
    ] {
        assert_eq!(summarize(&[write]).0.len(), usize::from(is_compared), "{write}");
    }
    let summary = summarize(&["Namespace a", "Namespace a kube-controller-manager", "Namespace a -"]);
    assert_eq!(summary.0["Namespace a"].deletions, 1);
}

#[test]
fn a_dependent_is_derived_only_if_its_owner_creates_such_objects() {
    for (kind, version, owner, is_scheduled, expected) in [
        ("Pod", "apps/v1", "StatefulSet", false, true),
        ("Pod", "apps/v1", "Deployment", false, false),
        ("Pod", "example.com/v1", "Job", false, false),
        ("Job", "apps/v1", "Deployment", false, false),
        ("Job", "batch/v1", "CronJob", true, true),
        ("Job", "batch/v1", "CronJob", false, false),
    ] {
        let owners = json!([{"apiVersion": version, "kind": owner, "controller": true}]);
        let annotations = is_scheduled.then(|| json!({SCHEDULED_AT: "noon"}));
        let metadata = json!({"ownerReferences": owners, "annotations": annotations});
        let version = if kind == "Job" { "batch/v1" } else { "v1" };
        let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata});
        assert_eq!(is_derived(&object), expected, "{object}");
    }
}

#[test]
fn the_dependents_of_a_deleted_owner_are_not_counted() {
    for (owner, count) in [("App input workload", 1), ("App input -", 0)] {
        let group = &summarize(&["App input", owner, "Secret owned", "Secret owned -"]).0["Secret owned"];
        assert_eq!((group.creations, group.deletions), (count, count));
    }
}

fn summarize_objects(writes: &[(&str, Value)]) -> Summary {
    let (mut objects, mut summary) = (Objects::default(), Summary::default());
    for (key, object) in writes {
        let value = if object.is_null() { String::new() } else { format!("KTJ10000{object}") };
        summary.record(&objects.apply(&key.to_string().into(), value.as_bytes(), 1).unwrap(), &[]);
    }
    summary
}

#[test]
fn a_dependent_counts_if_its_owner_is_unknown_or_replaced() {
    assert_eq!(summarize(&["Secret owned"]).0["Secret owned"].creations, 1);
    let owned = |uid| json!({"kind": "Job", "metadata": {"name": "b", "ownerReferences": [{"uid": uid}]}});
    let old = json!({"metadata": {"uid": "old"}});
    let writes = [("a", old), ("a", Value::Null), ("b", owned("old")), ("b", owned("new"))];
    assert_eq!(summarize_objects(&writes).0["Job b"].creations, 1);
}

#[test]
fn a_creation_may_win_the_race_with_the_deletion_of_its_owner() {
    let mut expected = crate::Expected::default();
    expected.add(summarize(&["App input", "App input -", "Secret owned", "Secret owned -"]));
    let run = summarize(&["App input", "Secret owned", "App input -", "Secret owned -"]);
    assert_eq!(expected.check(&run), Ok(()));
}

#[test]
fn the_deletion_of_a_built_in_object_counts_unless_its_namespace_terminates() {
    for time in [None, Some("2027-01-01T00:00:00Z")] {
        let namespace = json!({"kind": "Namespace", "metadata": {"name": "a", "deletionTimestamp": time}});
        let account = json!({"kind": "ServiceAccount", "metadata": {"namespace": "a", "name": "default"}});
        let summary = summarize_objects(&[("a", namespace), ("b", account), ("b", Value::Null)]);
        assert_eq!(summary.0.contains_key("ServiceAccount a/default"), time.is_none());
    }
}

#[test]
fn an_optional_annotation_masks_no_other_metadata() {
    let run = |metadata: Value| summarize_objects(&[("a", json!({"kind": "App", "metadata": metadata}))]);
    let mut expected = crate::Expected::default();
    expected.add(run(json!({})));
    expected.add(run(json!({"annotations": {"a": "b"}})));
    assert!(expected.check(&run(json!({"annotations": {"c": "d"}}))).is_ok());
    assert!(expected.check(&run(json!({"finalizers": ["a"]}))).is_err());
}

#[test]
fn an_announced_retry_has_any_offset_and_postpones_a_failing_check() {
    for time in ["00:01:00", "00:01:00Z", "02:01:00+02:00"] {
        let summary = summarize(&[&format!("App a 1970-01-01T{time}")]);
        assert_eq!(summary.announced_retry_ms(Timestamp::UNIX_EPOCH), Some(60_000), "{time}");
    }
    let summary = summarize(&[&format!("App a {}", Timestamp::now() + jiff::SignedDuration::from_mins(4))]);
    let mut activity = crate::verdict::Activity::default();
    activity.extensions = 1;
    let mut verdict =
        |ms| activity.verdict(ms, &Default::default(), &summary, Err(crate::Failure::new("check", "")));
    assert!(verdict(1).is_none() && verdict(ANNOUNCED_RETRY_MS_MAX).is_some());
}

#[test]
fn init_containers_keep_their_order() {
    let spec = json!({"initContainers": [{"name": "b"}, {"name": "a"}]});
    assert_eq!(sorted(&spec), spec);
}

#[test]
fn only_an_outdated_observed_generation_is_a_difference() {
    let of = |last: u8, seen: u8| {
        fields(
            &json!({"metadata": {"generation": last}, "status": {"observedGeneration": seen}}),
            &[".metadata"],
        )
    };
    assert_eq!(of(2, 2), of(3, 3));
    assert_ne!(of(2, 2), of(2, 1));
}

#[test]
fn leftovers_are_reported_after_the_last_deletion() {
    let writes = [
        "Secret webhook operator",
        "Secret input kubectl-create",
        "App a workload",
        "App b workload",
        "Secret leaked helm-controller",
        "Secret owned operator",
        "Secret cleaned operator",
        "Secret cleaned -",
        "App a -",
        "App b -",
    ];
    let startup = summarize(&writes[..1]);
    assert!(summarize(&writes[..9]).leftovers(&startup).is_empty());
    assert_eq!(summarize(&writes).leftovers(&startup), ["Secret leaked"]);
}

#[test]
fn no_exception_for_a_built_in_kind_applies_to_a_custom_resource() {
    let summary = |version: &str, kind: &str| {
        summarize_objects(&[("a", json!({"apiVersion": version, "kind": kind, "status": 1}))])
    };
    for kind in IGNORED.iter().filter_map(|rule| rule.split('.').next()).chain(["Endpoints"]) {
        let custom = summary("example.com/v1", kind);
        assert!(custom.0.values().any(|group| group.values(".status").is_some()), "{kind}");
    }
    assert!(summary("networking.k8s.io/v1", "IPAddress").0.is_empty());
}

#[test]
fn empty_list_items_and_selectors_are_compared() {
    let spec = json!({"egress": [{}], "from": [{"podSelector": {}}], "labels": {}});
    assert!(fields(&spec, &[]).keys().eq([".egress.0", ".from.0.podSelector"]));
}

#[test]
fn a_misspelled_rule_matches_nothing() {
    let matches = |rule: &str| is_matched(rule, &json!({"kind": "App", "status": {"attempts": 1}}));
    assert!(["App", "*.status", "App.status.attempts"].into_iter().all(matches));
    assert!(!["app", "Apps", "App a", "App.status.attempt", ".status"].into_iter().any(matches));
}

/// Checks the writes of a run against two fault-free runs. Each write has a key and an object.
fn check(fault_free: [&[(&str, Value)]; 2], run: &[(&str, Value)]) -> Option<String> {
    let mut expected = crate::Expected::default();
    for writes in fault_free {
        expected.add(summarize_objects(writes));
    }
    expected.check(&summarize_objects(run)).err().map(|failure| failure.detail)
}

fn passes(wanted: &Value, found: &Value) -> bool {
    let wanted = [("a", wanted.clone())];
    check([&wanted, &wanted], &[("a", found.clone())]).is_none()
}

#[test]
fn endpoints_are_compared_without_their_order_and_the_addresses_of_pods() {
    let of = |addresses: Value| json!({"kind": "Endpoints", "subsets": [{"addresses": addresses}]});
    let pod = |name: &str, ip: &str| json!({"ip": ip, "targetRef": {"kind": "Pod", "name": name}});
    let external = of(json!([{"ip": "a"}, {"ip": "b"}]));
    assert!(passes(&external, &of(json!([{"ip": "b"}, {"ip": "a"}]))));
    assert!(!passes(&external, &of(json!([{"ip": "a"}, {"ip": "c"}]))));
    assert!(passes(&of(json!([pod("x", "a")])), &of(json!([pod("x", "b")]))));
    assert!(!passes(&of(json!([pod("x", "a")])), &of(json!([pod("y", "a")]))));
}

#[test]
fn the_placement_of_provisioned_volumes_and_the_generation_of_a_template_are_not_compared() {
    let objects = |value: &str| {
        let annotated = |key: &str| json!({"annotations": {key: value}});
        let (provisioned, spec) =
            (json!({"annotations": {PROVISIONED_BY: "a"}}), json!({"nodeAffinity": value}));
        let generation = annotated("deprecated.daemonset.template.generation");
        [
            json!({"kind": "PersistentVolume", "spec": spec}),
            json!({"kind": "PersistentVolume", "metadata": provisioned, "spec": spec}),
            json!({"kind": "PersistentVolumeClaim", "metadata": annotated("volume.kubernetes.io/selected-node")}),
            json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": generation}),
        ]
    };
    let results: Vec<_> = objects("1").iter().zip(&objects("2")).map(|(a, b)| passes(a, b)).collect();
    assert_eq!(results, [false, true, true, true]);
}

/// Returns writes of the form `NAME=ROLE` to the pods of a workload. The role `-` deletes the pod.
fn replicas<'a>(owner: &str, hash: &str, writes: &'a str) -> Vec<(&'a str, Value)> {
    let pod = |name: &str, role: &str| {
        let mut labels =
            json!({"pod-template-hash": hash, "topology.kubernetes.io/zone": format!("{hash}{role}")});
        labels["role"] = json!((!role.is_empty()).then_some(role));
        let owners = json!([{"apiVersion": "apps/v1", "kind": owner, "controller": true}]);
        let prefix = format!("db-{hash}-");
        let metadata =
            json!({"uid": name, "generateName": prefix, "labels": labels, "ownerReferences": owners});
        if role == "-" { Value::Null } else { json!({"kind": "Pod", "metadata": metadata}) }
    };
    let writes = writes.split(' ').map(|write| write.split_once('=').unwrap());
    writes.map(|(name, role)| (name, pod(name, role))).collect()
}

#[test]
fn edited_labels_of_a_workloads_pods_are_compared_however_they_got_there() {
    // Each history has the roles that it ends with.
    let histories = [
        ("a= b= a=primary", "primary"),
        ("a= b= b=primary", "primary"),
        ("a= b= a=primary a= b=primary", "primary"),
        ("a= b= a=primary a=- c= c=primary", "primary"),
        ("a=primary b=primary a=", "primary"),
        ("a=primary b=", "primary"),
        ("a= b=", ""),
        ("a= b= a=primary a=", ""),
        ("a= b= a=primary a=- c=", ""),
        ("a= b= a=primary b=primary", "primary primary"),
        ("a= b= a=primary b=replica", "primary replica"),
    ];
    for owner in ["DaemonSet", "ReplicaSet", "StatefulSet"] {
        for ((wanted, roles), (found, other_roles)) in
            histories.iter().flat_map(|a| histories.map(|b| (a, b)))
        {
            let is_edited = [*wanted, found].iter().any(|writes| writes.split(' ').count() > 2);
            let fault_free = replicas(owner, "1", wanted);
            let failure = check([&fault_free, &fault_free], &replicas(owner, "2", found));
            assert_eq!(
                failure.is_some(),
                is_edited && *roles != other_roles,
                "{wanted}, {found}: {failure:?}"
            );
        }
    }
}

/// Returns writes of the form `NAME=PASSWORD`.
fn secrets(writes: &str) -> Vec<(&str, Value)> {
    let secret = |name: &str, password: &str| json!({"kind": "Secret", "metadata": {"name": name}, "data": {"password": BASE64_STANDARD.encode(password)}});
    let writes = writes.split(' ').map(|write| write.split_once('=').unwrap());
    writes.map(|(name, password)| (name, secret(name, password))).collect()
}

#[test]
fn a_password_is_generated_once_and_equals_its_copies() {
    let again = "Secret a .data.password was generated 2 times, but once without faults";
    let differs = "Secret b .data.password differs from Secret a .data.password, but not without faults";
    for (first, second, run, failure) in [
        ("a=1", "a=2", "a=3 a=3", None),
        ("a=1", "a=2", "a=3 a=4", Some(again)),
        ("a=1", "a=1", "a=0 a=1", None),
        ("a=1 a=2", "a=3 a=4", "a=5", None),
        ("a=1", "a=2 a=3", "a=4 a=5 a=6", None),
        ("a=p b=p", "a=q b=q", "a=r b=r", None),
        ("a=p b=p", "a=q b=q", "a=r b=s", Some(differs)),
        ("a=p b=q", "a=r b=s", "a=t b=u", None),
        ("a=p b=me:p@db", "a=q b=me:q@db", "a=r b=me:r@db", None),
        ("a=p b=me:p@db", "a=q b=me:q@db", "a=r b=me:s@db", Some(differs)),
        ("a=10:01 b=10:01", "a=10:02 b=10:02", "a=10:03 b=10:04", None),
    ] {
        let found = check([&secrets(first), &secrets(second)], &secrets(run));
        assert_eq!(found.as_deref(), failure, "{first}, {second}, {run}");
    }
}

#[test]
fn a_timestamp_in_a_pod_template_is_an_additional_restart() {
    let [a, b, c, d] = [1, 2, 3, 4].map(|day| {
        let template = json!({"restartedAt": format!("2027-01-0{day}T00:00:00Z")});
        ("a", json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}}))
    });
    let (first, second, run) = ([a], [b], [c, d]);
    assert_eq!(check([&first, &second], &run[..1]), None);
    assert!(check([&first, &second], &run).is_some());
}

#[test]
fn the_newest_condition_stands_in_for_the_observed_generation() {
    let of = |last: u8, seen: u8| {
        let conditions = json!([{"observedGeneration": 1}, {"observedGeneration": seen}]);
        fields(
            &json!({"metadata": {"generation": last}, "status": {"conditions": conditions}}),
            &[".metadata"],
        )
    };
    assert_eq!(of(2, 2), of(3, 3));
    assert_ne!(of(3, 3), of(3, 2));
    let ignored = json!({"status": {"conditions": [{"observedGeneration": 1}]}});
    assert!(fields(&ignored, &[".status.conditions"]).is_empty());
}
