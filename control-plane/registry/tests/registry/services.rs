//! Exclusive allocation of Service IPs and node ports.

use std::collections::HashSet;

use registry::Options;
use serde_json::{Value, json};
use store_client::{KeyRange, Kv as _, Op, Range, Txn};

use crate::support::{World, at, names, service, with_options, world};

fn ports() -> Value {
    json!([{"port": 80}])
}

async fn create_service(world: &World, name: &str, spec: Value) -> Result<Value, api::Status> {
    world.create("services", service(name, spec)).await
}

#[tokio::test]
async fn a_service_address_is_allocated_and_released() {
    let world = world().await;
    let created =
        create_service(&world, "a", json!({"selector": {"app": "x"}, "ports": ports()})).await.unwrap();
    let spec = &created["spec"];
    let ip = spec["clusterIP"].as_str().unwrap().to_owned();
    assert!(ip.starts_with("10."));
    assert_eq!(spec["clusterIPs"], json!([ip]));
    assert_eq!((&spec["ipFamilies"], &spec["ipFamilyPolicy"]), (&json!(["IPv4"]), &json!("SingleStack")));
    assert_eq!(spec["ports"][0], json!({"port": 80, "protocol": "TCP", "targetPort": 80}));
    assert_eq!(world.get("ipaddresses", &ip).await.unwrap()["spec"]["parentRef"]["name"], "a");
    let address = crate::support::at("ipaddresses", &ip);
    world.merge(&address, json!({})).await.unwrap();
    let moved = json!({"spec": {"parentRef": {"name": "b"}}});
    assert_eq!(world.merge(&address, moved).await.unwrap_err().code, 422);
    let taken = create_service(&world, "b", json!({"clusterIP": ip, "ports": ports()})).await.unwrap_err();
    assert!(taken.message.contains("provided IP is already allocated"), "{taken}");
    world.delete("services", "a", Value::Null).await.unwrap();
    assert_eq!(world.get("ipaddresses", &ip).await.unwrap_err().code, 404);
    create_service(&world, "b", json!({"clusterIP": ip, "ports": ports()})).await.unwrap();
}

#[tokio::test]
async fn an_added_range_allocates_addresses_until_deleted() {
    let options = Options { service_cidrs: vec!["10.9.0.0/30".parse().unwrap()], ..Options::default() };
    let world = with_options(options).await;
    world.populate().await;
    let create = async |name: &str, mut spec: Value| {
        spec["ports"] = ports();
        let created = create_service(&world, name, spec).await.map_err(|refused| refused.message)?;
        Ok::<_, String>(created["spec"]["clusterIP"].as_str().unwrap().to_owned())
    };
    let named = |address: &str| json!({"clusterIP": address});
    for name in ["a", "b"] {
        assert!(create(name, json!({})).await.unwrap().starts_with("10.9.0."));
    }
    assert!(create("c", json!({})).await.unwrap_err().contains("range is full"));
    assert!(create("c", named("10.8.0.3")).await.unwrap_err().contains("does not match the current range"));

    // A CIDR may be too small to contain a usable address.
    for (name, range) in [("empty", "10.7.0.0/32"), ("more", "10.8.0.0/24")] {
        let metadata = json!({"name": name, "finalizers": ["example.com/held"]});
        world
            .create("servicecidrs", json!({"metadata": metadata, "spec": {"cidrs": [range]}}))
            .await
            .unwrap();
    }
    assert!(create("c", json!({})).await.unwrap().starts_with("10.8.0."));
    create("d", named("10.8.0.3")).await.unwrap();
    assert_eq!(world.get("ipaddresses", "10.8.0.3").await.unwrap()["spec"]["parentRef"]["name"], "d");
    let thief = create("e", json!({"externalIPs": ["10.8.0.3"]})).await.unwrap_err();
    assert!(thief.contains("cluster's Service CIDR"), "{thief}");

    world.delete("servicecidrs", "more", Value::Null).await.unwrap();
    world.list("servicecidrs", Default::default()).await.unwrap();
    assert!(create("e", json!({})).await.unwrap_err().contains("range is full"));
    assert!(create("e", named("10.8.0.4")).await.unwrap_err().contains("does not match the current range"));
    let change = json!({"spec": {"selector": {"app": "x"}}});
    assert_eq!(world.merge(&at("services", "d"), change).await.unwrap()["spec"]["clusterIP"], "10.8.0.3");
}

#[tokio::test]
async fn two_servers_never_allocate_the_same_address() {
    // Two servers allocate from 13 usable addresses. Neither server's cache has seen the other's latest
    // write.
    let options = Options { service_cidrs: vec!["10.9.0.0/28".parse().unwrap()], ..Options::default() };
    let world = with_options(options.clone()).await;
    world.populate().await;
    let other = World::start(world.kv.clone(), options, Default::default()).await;
    other.registry.ready().await.unwrap();
    let creates = (0..14).map(|n| {
        let server = if n % 2 == 0 { &world } else { &other };
        server.create("services", service(&format!("s{n}"), json!({"type": "NodePort", "ports": ports()})))
    });
    let objects = futures::future::try_join_all(creates).await.expect("room for 14");
    let addresses: HashSet<_> = objects.iter().map(|o| o["spec"]["clusterIP"].to_string()).collect();
    let node_ports: HashSet<_> =
        objects.iter().map(|o| o["spec"]["ports"][0]["nodePort"].to_string()).collect();
    assert_eq!((addresses.len(), node_ports.len()), (14, 14));
    let full = create_service(&world, "full", json!({"ports": ports()})).await.unwrap_err();
    assert_eq!(full.message, "Internal error occurred: failed to allocate a serviceIP: range is full");
}

#[tokio::test]
async fn type_changes_preserve_compatible_fields() {
    let world = world().await;
    let created = create_service(&world, "a", json!({"ports": ports()})).await.unwrap();
    let target = at("services", "a");
    let opened = world.merge(&target, json!({"spec": {"type": "NodePort"}})).await.unwrap();
    let number = opened["spec"]["ports"][0]["nodePort"].as_u64().unwrap();
    assert!((30_000..=32_767).contains(&number));
    assert_eq!(opened["spec"]["clusterIP"], created["spec"]["clusterIP"]);
    // An update that omits the node port keeps it.
    let same = world
        .update(
            "services",
            service("a", json!({"type": "NodePort", "ports": [{"port": 80, "targetPort": 8080}]})),
        )
        .await
        .unwrap();
    assert_eq!(same["spec"]["ports"][0]["nodePort"], number);
    let moved = world
        .merge(&target, json!({"spec": {"clusterIP": "10.96.9.9", "clusterIPs": ["10.96.9.9"]}}))
        .await
        .unwrap_err();
    let expect = r#"Service "a" is invalid: spec.clusterIPs[0]: Invalid value: ["10.96.9.9"]: may not change once set"#;
    assert_eq!(moved.message, expect);
    let taken = service("b", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": number}]}));
    let taken = world.create("services", taken).await.unwrap_err();
    assert!(taken.message.contains("provided port is already allocated"), "{taken}");
    let closed =
        world.merge(&target, json!({"spec": {"type": "ClusterIP", "ports": ports()}})).await.unwrap();
    assert!(closed["spec"]["ports"][0]["nodePort"].is_null());
    create_service(&world, "b", json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": number}]}))
        .await
        .unwrap();
}

#[tokio::test]
async fn an_external_name_replaces_the_cluster_ip() {
    let world = world().await;
    let spec = json!({"type": "NodePort", "selector": {"a": "b"}, "ports": ports()});
    let mut object = create_service(&world, "a", spec).await.unwrap();
    object["spec"]["type"] = json!("ExternalName");
    object["spec"]["externalName"] = json!("example.com");
    let named = world.update("services", object).await.unwrap();
    let spec = named["spec"].as_object().unwrap();
    for gone in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "externalTrafficPolicy"] {
        assert!(!spec.contains_key(gone), "{gone}");
    }
    assert!(spec["ports"][0]["nodePort"].is_null());
}

#[tokio::test]
async fn headless_and_external_services_have_no_address() {
    let world = world().await;
    let headless =
        create_service(&world, "h", json!({"clusterIP": "None", "selector": {"a": "b"}})).await.unwrap();
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
    let external =
        create_service(&world, "e", json!({"type": "ExternalName", "externalName": "example.com"}))
            .await
            .unwrap();
    assert!(external["spec"]["clusterIP"].is_null());
    let refused = create_service(&world, "a.b", json!({"ports": ports()})).await.unwrap_err();
    assert!(refused.message.contains("must not contain dots"), "{refused}");
    let unnamed =
        create_service(&world, "u", json!({"ports": [{"port": 1}, {"port": 2}]})).await.unwrap_err();
    assert!(unnamed.message.contains("spec.ports[0].name: Required value"), "{unnamed}");
}

#[tokio::test]
async fn repair_releases_unused_allocations() {
    let world = world().await;
    let stray = json!({"metadata": {"name": "10.96.0.77", "labels": {"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef": {"resource": "services", "namespace": "d", "name": "gone"}}});
    let mut stray = world.create("ipaddresses", stray).await.unwrap();
    assert!(world.registry.repair_claims().await.unwrap().as_secs() <= 60);
    assert_eq!(world.get("ipaddresses", "10.96.0.77").await.unwrap(), stray);
    stray["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
    stray["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    let text = stray.to_string();
    let splice = u32::try_from(text.find("\"metadata\":{").unwrap() + "\"metadata\":{".len()).unwrap();
    let stored = [&b"KTJ1"[..], &splice.to_le_bytes(), text.as_bytes()].concat();
    let aged = Op::put("/registry/networking.k8s.io/ipaddresses/10.96.0.77", stored);
    world.kv.txn(Txn { success: vec![aged], ..Txn::default() }).await.unwrap();
    world.create("namespaces", json!({"metadata": {"name": "default"}})).await.unwrap();
    let created = create_service(&world, "a", json!({"ports": ports()})).await.unwrap();
    let ip = created["spec"]["clusterIP"].as_str().unwrap();
    world.delete("ipaddresses", ip, Value::Null).await.unwrap();
    world.registry.list(&crate::support::scope("ipaddresses"), &Default::default()).await.unwrap();
    world.registry.repair_claims().await.unwrap();
    assert_eq!(world.get("ipaddresses", "10.96.0.77").await.unwrap_err().code, 404);
    world.get("ipaddresses", ip).await.unwrap();
    let mut event = at("events", "10.96.0.77.ipaddressnotallocated");
    event.scope.namespace = "default".into();
    assert_eq!(world.read(&event).await.unwrap()["reason"], "IPAddressNotAllocated");
}

#[tokio::test]
async fn a_deleted_address_is_restored_at_once() {
    let (world, ip) = (world().await, "10.96.0.77");
    create_service(&world, "a", json!({"clusterIP": ip, "ports": ports()})).await.unwrap();
    world.delete("ipaddresses", ip, Value::Null).await.unwrap();
    tokio::select! {
        () = world.registry.keep_claims_repaired() => {}
        () = crate::support::until("the repair", async || world.get("ipaddresses", ip).await.is_ok()) => {}
    }
}

#[tokio::test]
async fn a_finalizer_keeps_an_address_reserved_after_its_service_is_deleted() {
    let (world, address) = (world().await, at("ipaddresses", "10.96.0.77"));
    let spec = json!({"clusterIP": address.name, "ports": ports()});
    create_service(&world, "a", spec.clone()).await.unwrap();
    world.merge(&address, json!({"metadata": {"finalizers": ["example.com/hold"]}})).await.unwrap();
    world.delete("services", "a", Value::Null).await.unwrap();
    assert!(api::meta::is_terminating(&world.read(&address).await.unwrap()));
    assert_eq!(create_service(&world, "a", spec.clone()).await.unwrap_err().code, 422);
    // The IPAddress now names a Service that has another address.
    create_service(&world, "a", json!({"ports": ports()})).await.unwrap();
    world.registry.repair_claims().await.unwrap();
    world.merge(&address, json!({"metadata": {"finalizers": null}})).await.unwrap();
    create_service(&world, "b", spec).await.unwrap();
}

async fn dual_stack_world() -> World {
    let service_cidrs = ["10.9.0.0/24", "fd00::/112"].map(|cidr| cidr.parse().unwrap()).into();
    let world = with_options(Options { service_cidrs, ..Options::default() }).await;
    world.populate().await;
    world
}

#[tokio::test]
async fn an_update_keeps_or_releases_the_secondary_address_but_never_changes_it() {
    const V4: &str = "10.9.0.5";
    const V6: &str = "fd00::5";
    let world = dual_stack_world().await;
    let (both, first): (&[&str], &[&str]) = (&[V4, V6], &[V4]);
    for (mut spec, expected) in [
        (json!({}), Ok(both)),
        (json!({"clusterIP": V4}), Ok(both)),
        (json!({"clusterIPs": both, "ipFamilyPolicy": "PreferDualStack"}), Ok(both)),
        (json!({"ipFamilyPolicy": "SingleStack"}), Ok(first)),
        (
            json!({"ipFamilyPolicy": "SingleStack", "clusterIPs": both, "ipFamilies": ["IPv4", "IPv6"]}),
            Ok(first),
        ),
        (json!({"ipFamilyPolicy": "SingleStack", "clusterIPs": first}), Ok(first)),
        (json!({"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"]}), Ok(first)),
        (json!({"type": "ExternalName", "externalName": "example.com"}), Ok(&[][..])),
        (json!({"clusterIPs": first}), Err("must be 'SingleStack' to release the secondary cluster IP")),
        (json!({"ipFamilies": ["IPv4"]}), Err("must be 'SingleStack' to release the secondary IP family")),
        (
            json!({"ipFamilyPolicy": "SingleStack", "clusterIPs": [V4, "fd00::6"]}),
            Err("when multiple cluster IPs"),
        ),
        (
            json!({"clusterIPs": [V4, "fd00::6"]}),
            Err(r#"clusterIPs[1]: Invalid value: ["10.9.0.5","fd00::6"]: may not"#),
        ),
        (
            json!({"clusterIP": "10.9.0.6"}),
            Err(r#"clusterIPs[0]: Invalid value: ["10.9.0.6"]: may not change"#),
        ),
        (json!({"ipFamilies": ["IPv6", "IPv4"]}), Err("spec.ipFamilies[0]")),
    ] {
        let dual = json!({"clusterIP": V4, "clusterIPs": both, "ipFamilyPolicy": "RequireDualStack", "ports": ports()});
        create_service(&world, "a", dual).await.unwrap();
        spec["ports"] = ports();
        match (world.update("services", service("a", spec.clone())).await, expected) {
            (Ok(updated), Ok(addresses)) => {
                let list = |field: &str| updated["spec"][field].as_array().cloned().unwrap_or_default();
                assert_eq!(list("clusterIPs"), addresses, "{spec}");
                assert_eq!(list("ipFamilies").len(), addresses.len(), "{spec}");
            }
            (Err(refused), Err(why)) => assert!(refused.message.contains(why), "{spec}: {refused}"),
            (outcome, _) => panic!("{spec}: {outcome:?}"),
        }
        let allocated = world.list("ipaddresses", Default::default()).await.unwrap();
        assert_eq!(names(&allocated), expected.unwrap_or(both), "{spec}");
        world.delete("services", "a", Value::Null).await.unwrap();
    }
}

#[tokio::test]
async fn a_secondary_address_needs_a_dual_stack_policy() {
    let world = dual_stack_world().await;
    let target = at("services", "a");
    for (mut spec, why) in [
        (json!({"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4", "IPv6"]}), "multiple IP families"),
        (json!({"ipFamilies": ["IPv4", "IPv6"]}), "multiple IP families"),
        (json!({"clusterIP": "10.9.0.5", "clusterIPs": ["10.9.0.5", "fd00::5"]}), "multiple cluster IPs"),
    ] {
        spec["ports"] = ports();
        let refused = create_service(&world, "a", spec.clone()).await.unwrap_err();
        assert!(refused.message.contains(why), "{refused}");
        create_service(&world, "a", json!({"clusterIP": "10.9.0.5", "ports": ports()})).await.unwrap();
        let refused = world.merge(&target, json!({"spec": spec})).await.unwrap_err();
        assert!(refused.message.contains(why), "{refused}");

        spec["ipFamilyPolicy"] = json!("PreferDualStack");
        let upgraded = world.merge(&target, json!({"spec": spec})).await.unwrap();
        assert_eq!(upgraded["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
        let allocated = world.list("ipaddresses", Default::default()).await.unwrap();
        assert_eq!(json!(names(&allocated)), upgraded["spec"]["clusterIPs"]);
        assert_eq!(allocated.items.len(), 2);
        world.delete("services", "a", Value::Null).await.unwrap();
    }
}

#[tokio::test]
async fn an_unrelated_update_does_not_add_a_family_that_the_cluster_has_gained() {
    let options = |cidrs: &[&str]| Options {
        service_cidrs: cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
        ..Options::default()
    };
    let before = with_options(options(&["10.9.0.0/24"])).await;
    before.populate().await;
    create_service(&before, "a", json!({"ipFamilyPolicy": "PreferDualStack", "ports": ports()}))
        .await
        .unwrap();
    let after =
        World::start(before.kv.clone(), options(&["10.9.0.0/24", "fd00::/112"]), Default::default()).await;
    after.registry.ready().await.unwrap();
    for (spec, count) in
        [(json!({"selector": {"a": "b"}}), 1), (json!({"ipFamilyPolicy": "RequireDualStack"}), 2)]
    {
        let updated = after.merge(&at("services", "a"), json!({"spec": spec})).await.unwrap();
        assert_eq!(updated["spec"]["clusterIPs"].as_array().unwrap().len(), count, "{spec}");
    }
}

#[tokio::test]
async fn protocols_on_one_port_share_a_node_port_and_keep_it() {
    let world = world().await;
    let spec = |udp: Value| {
        json!({"type": "NodePort", "ports": [{"name": "t", "port": 53},
            {"name": "u", "port": 53, "protocol": "UDP", "nodePort": udp}, {"name": "other", "port": 54}]})
    };
    for (name, requested) in [("a", json!(30_053)), ("b", Value::Null)] {
        let created = create_service(&world, name, spec(requested)).await.unwrap();
        let number = |at: usize| created["spec"]["ports"][at]["nodePort"].as_u64().unwrap();
        assert!(number(0) == number(1) && number(0) != number(2), "{created}");
        let replaced = world.update("services", service(name, spec(Value::Null))).await.unwrap();
        assert_eq!(replaced["spec"]["ports"], created["spec"]["ports"]);
    }
}

#[tokio::test]
async fn a_load_balancer_without_allocation_releases_an_omitted_node_port() {
    let world = world().await;
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80, "nodePort": 30_080}]});
    create_service(&world, "a", spec.clone()).await.unwrap();
    let target = at("services", "a");
    let kept = world.merge(&target, json!({"spec": {"allocateLoadBalancerNodePorts": false}})).await.unwrap();
    assert_eq!(kept["spec"]["ports"][0]["nodePort"], 30_080);
    let released = world.merge(&target, json!({"spec": {"ports": ports()}})).await.unwrap();
    assert!(released["spec"]["ports"][0]["nodePort"].is_null());
    create_service(&world, "b", spec).await.unwrap();
}

#[tokio::test]
async fn replacing_a_service_with_its_manifest_writes_nothing() {
    let world = dual_stack_world().await;
    for (name, spec) in [
        ("a", json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": ports()})),
        ("b", json!({"clusterIP": "None"})),
    ] {
        let created = create_service(&world, name, spec.clone()).await.unwrap();
        assert_eq!(world.update("services", service(name, spec)).await.unwrap(), created);
    }
}

#[tokio::test]
async fn a_headless_service_that_omits_its_families_gets_the_default_ones() {
    let world = dual_stack_world().await;
    let mut spec = json!({"clusterIP": "None", "selector": {"a": "b"}, "ipFamilies": ["IPv6"]});
    create_service(&world, "a", spec.clone()).await.unwrap();
    spec["ipFamilies"] = Value::Null;
    let replaced = world.update("services", service("a", spec)).await.unwrap();
    assert_eq!(replaced["spec"]["ipFamilies"], json!(["IPv4"]));
}

#[tokio::test]
async fn the_first_addresses_and_node_ports_are_allocated_last() {
    let service_cidrs = vec!["10.9.0.0/27".parse().unwrap()];
    let options =
        Options { service_cidrs, node_port_min: 30_000, node_port_max: 30_029, ..Options::default() };
    let world = with_options(options).await;
    world.populate().await;
    for n in 0..15 {
        let spec = json!({"type": "NodePort", "ports": ports()});
        let spec = create_service(&world, &format!("s{n}"), spec).await.unwrap()["spec"].take();
        let address: std::net::Ipv4Addr = spec["clusterIP"].as_str().unwrap().parse().unwrap();
        assert_eq!(address.octets()[3] > 16, n < 14, "{spec}");
        assert_eq!(spec["ports"][0]["nodePort"].as_u64().unwrap() >= 30_016, n < 14, "{spec}");
    }
}

/// Returns a server with narrower ranges than those from which the Service `a` got its address and node port.
async fn narrowed_world() -> World {
    let before = world().await;
    let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 32_000}]});
    create_service(&before, "a", spec).await.unwrap();
    let service_cidrs = vec!["10.9.0.0/24".parse().unwrap()];
    let options = Options { service_cidrs, node_port_max: 31_000, ..Options::default() };
    let after = World::start(before.kv.clone(), options, Default::default()).await;
    after.registry.ready().await.unwrap();
    after
}

#[tokio::test]
async fn a_service_keeps_a_node_port_that_has_left_the_range() {
    let (world, target) = (narrowed_world().await, at("services", "a"));
    world.merge(&target, json!({"spec": {"selector": {"a": "b"}}})).await.unwrap();
    let moved = json!({"spec": {"ports": [{"port": 80, "nodePort": 32_001}]}});
    assert_eq!(world.merge(&target, moved).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_cluster_whose_primary_family_is_ipv6_honors_the_requested_families() {
    let service_cidrs = ["2001:db8:1::/108", "10.0.0.0/16"].map(|cidr| cidr.parse().unwrap()).into();
    let world = with_options(Options { service_cidrs, ..Options::default() }).await;
    world.populate().await;
    let (four_first, six_first): (&[&str], &[&str]) = (&["IPv4", "IPv6"], &["IPv6", "IPv4"]);
    let mut cases = vec![
        ("SingleStack", &six_first[..0], Some(&six_first[..1])),
        ("SingleStack", four_first, None),
        ("SingleStack", six_first, None),
    ];
    for policy in ["PreferDualStack", "RequireDualStack"] {
        cases.push((policy, &six_first[..0], Some(six_first)));
        for order in [four_first, six_first] {
            cases.extend([(policy, &order[..1], Some(order)), (policy, order, Some(order))]);
        }
    }
    for (n, (policy, families, expected)) in cases.into_iter().enumerate() {
        let spec =
            json!({"ipFamilyPolicy": policy, "ipFamilies": families, "clusterIPs": [], "ports": ports()});
        let created = create_service(&world, &format!("s{n}"), spec.clone()).await;
        let found = created.ok().map(|created| {
            let family = |ip: &Value| if ip.as_str().unwrap().contains(':') { "IPv6" } else { "IPv4" };
            let found: Vec<_> =
                created["spec"]["clusterIPs"].as_array().unwrap().iter().map(family).collect();
            assert_eq!(created["spec"]["ipFamilies"], json!(found));
            found
        });
        assert_eq!(found.as_deref(), expected, "{spec}");
    }
}

#[tokio::test]
async fn repair_replaces_only_the_addresses_of_services() {
    let world = world().await;
    create_service(&world, "a", json!({"clusterIP": "10.96.0.77", "ports": ports()})).await.unwrap();
    world.delete("ipaddresses", "10.96.0.77", Value::Null).await.unwrap();
    for name in ["10.96.0.77", "10.96.0.78"] {
        let spec = json!({"parentRef": {"group": "example.com", "resource": "gateways", "name": "g"}});
        world.create("ipaddresses", json!({"metadata": {"name": name}, "spec": spec})).await.unwrap();
    }
    world.list("ipaddresses", Default::default()).await.unwrap();
    world.registry.repair_claims().await.unwrap();
    for (name, parent) in [("10.96.0.77", "a"), ("10.96.0.78", "g")] {
        let address = world.get("ipaddresses", name).await.unwrap();
        assert_eq!(address["spec"]["parentRef"]["name"], parent);
        assert!(address["metadata"]["generation"].is_null());
    }
    assert_eq!(names(&world.list("events", Default::default()).await.unwrap()), ["a.clusteripnotallocated"]);
}

#[tokio::test]
async fn repair_reports_allocations_that_are_out_of_range_once() {
    let world = narrowed_world().await;
    for _ in 0..2 {
        world.registry.repair_claims().await.unwrap();
    }
    let events = world.list("events", Default::default()).await.unwrap();
    assert_eq!(names(&events), ["a.clusteripoutofrange", "a.portoutofrange"]);
}

#[tokio::test]
async fn deleted_system_objects_are_restored() {
    let world = world().await;
    let (registry, servers) = (&world.registry, ["192.0.2.1:6443".parse().unwrap()]);
    let restore = async || {
        registry::bootstrap::restore(registry).await.unwrap();
        registry::bootstrap::restore_servers(registry, &servers).await.unwrap();
    };
    restore().await;
    for (group, plural, namespace, name) in [
        ("", "services", "default", "kubernetes"),
        ("", "endpoints", "default", "kubernetes"),
        ("discovery.k8s.io", "endpointslices", "default", "kubernetes"),
        ("", "configmaps", "kube-system", "kube-apiserver-legacy-service-account-token-tracking"),
    ] {
        let target =
            api::objects::Target::new(api::GroupVersionResource::new(group, "v1", plural), namespace, name);
        let (admin, options) = (registry::Caller::new("admin", &["system:masters"]), Default::default());
        registry.delete(&admin, &target, json!({}), &options).await.unwrap();
        restore().await;
        assert!(registry.get(&target, "").await.is_ok(), "{plural}");
        if plural == "configmaps" {
            world.merge(&target, json!({"data": {"since": "never"}})).await.unwrap();
            restore().await;
            assert_ne!(world.read(&target).await.unwrap()["data"]["since"], "never");
        }
    }
}

#[tokio::test]
async fn publishing_servers_keeps_labels_and_replaces_a_slice_of_another_family() {
    let world = world().await;
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    let target = |group: &str, plural: &str| {
        api::objects::Target::new(
            api::GroupVersionResource::new(group, "v1", plural),
            "default",
            "kubernetes",
        )
    };
    let (endpoints, slice) = (target("", "endpoints"), target("discovery.k8s.io", "endpointslices"));
    registry::bootstrap::publish_servers(&world.registry, &["[2001:db8::1]:6443".parse().unwrap()])
        .await
        .unwrap();
    world.merge(&endpoints, json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    registry::bootstrap::publish_servers(&world.registry, &["192.0.2.1:6443".parse().unwrap()])
        .await
        .unwrap();
    assert_eq!(world.read(&endpoints).await.unwrap()["metadata"]["labels"]["a"], "b");
    assert_eq!(world.read(&slice).await.unwrap()["addressType"], "IPv4");
}

#[tokio::test]
async fn the_default_service_cidr_gains_only_a_second_family() {
    let (v4, v6, other) = ("10.9.0.0/24", "fd00::/112", "10.8.0.0/24");
    for (stored, expected) in [(v4, json!([v4, v6])), (other, json!([other]))] {
        let service_cidrs = [v4, v6].map(|cidr| cidr.parse().unwrap()).into();
        let world = with_options(Options { service_cidrs, ..Options::default() }).await;
        let default = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": [stored]}});
        world.create("servicecidrs", default).await.unwrap();
        registry::bootstrap::ensure(&world.registry).await.unwrap();
        registry::bootstrap::restore(&world.registry).await.unwrap();
        let default = world.get("servicecidrs", "kubernetes").await.unwrap();
        assert_eq!(default["spec"]["cidrs"], expected);
        let warning =
            api::objects::Target::new(crate::support::gvr("events"), "default", "kubernetes.inconsistent");
        let is_ready = default["status"]["conditions"][0]["status"] == "True";
        assert_eq!((is_ready, world.read(&warning).await.is_ok()), (stored == v4, stored != v4));
    }
}

#[tokio::test]
async fn repair_leaves_a_duplicate_address_with_the_service_that_it_names() {
    let world = world().await;
    let spec = json!({"clusterIP": "10.96.0.77", "ports": ports()});
    create_service(&world, "a", spec.clone()).await.unwrap();
    world.delete("ipaddresses", "10.96.0.77", Value::Null).await.unwrap();
    create_service(&world, "b", spec).await.unwrap();
    world.list("ipaddresses", Default::default()).await.unwrap();
    world.registry.repair_claims().await.unwrap();
    assert_eq!(world.get("ipaddresses", "10.96.0.77").await.unwrap()["spec"]["parentRef"]["name"], "b");
    let events = world.list("events", Default::default()).await.unwrap();
    assert_eq!(names(&events), ["a.clusteripalreadyallocated"]);
}

#[tokio::test]
async fn repair_corrects_the_family_and_the_parent_group_of_an_address() {
    const FAMILY: &str = "ipaddress.kubernetes.io/ip-family";
    let (world, ip) = (world().await, "10.96.0.77");
    create_service(&world, "a", json!({"clusterIP": ip, "ports": ports()})).await.unwrap();
    for (family, group) in [("IPv6", ""), ("IPv4", "example.com")] {
        world.delete("ipaddresses", ip, Value::Null).await.unwrap();
        let labels = json!({FAMILY: family, "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"});
        let parent = json!({"group": group, "resource": "services", "namespace": "d", "name": "a"});
        let address = json!({"metadata": {"name": ip, "labels": labels}, "spec": {"parentRef": parent}});
        world.create("ipaddresses", address).await.unwrap();
        world.list("ipaddresses", Default::default()).await.unwrap();
        world.registry.repair_claims().await.unwrap();
        let repaired = world.get("ipaddresses", ip).await.unwrap();
        assert_eq!(repaired["metadata"]["labels"][FAMILY], "IPv4");
        assert_ne!(repaired["spec"]["parentRef"]["group"], "example.com");
    }
}

#[tokio::test]
async fn an_external_name_keeps_a_node_port_without_allocating_it() {
    let (world, target) = (world().await, at("services", "b"));
    let ports = json!([{"port": 80, "nodePort": 32_000}]);
    create_service(&world, "a", json!({"type": "NodePort", "ports": ports})).await.unwrap();
    let spec = json!({"type": "ExternalName", "externalName": "example.com", "ports": ports});
    create_service(&world, "b", spec).await.unwrap();
    let updated = world.merge(&target, json!({"spec": {"externalName": "example.org"}})).await.unwrap();
    assert_eq!(updated["spec"]["ports"][0]["nodePort"], 32_000);
    let refused = world.merge(&target, json!({"spec": {"type": "NodePort"}})).await.unwrap_err();
    assert!(refused.message.contains("provided port is already allocated"), "{refused}");
}

#[tokio::test]
async fn an_update_that_omits_the_families_or_the_policy_adds_a_preferred_family() {
    let options = |cidrs: &[&str]| Options {
        service_cidrs: cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
        ..Options::default()
    };
    for omitted in ["ipFamilies", "ipFamilyPolicy"] {
        let before = with_options(options(&["10.9.0.0/24"])).await;
        before.populate().await;
        let spec = json!({"ipFamilyPolicy": "PreferDualStack", "ports": ports()});
        create_service(&before, "a", spec).await.unwrap();
        let dual_stack = options(&["10.9.0.0/24", "fd00::/112"]);
        let world = World::start(before.kv.clone(), dual_stack, Default::default()).await;
        world.registry.ready().await.unwrap();
        let unrelated = json!({"spec": {"selector": {"a": "b"}}});
        let mut object = world.merge(&at("services", "a"), unrelated).await.unwrap();
        assert_eq!(object["spec"]["ipFamilies"], json!(["IPv4"]));
        object["spec"].as_object_mut().unwrap().remove(omitted);
        let updated = world.update("services", object).await.unwrap();
        assert_eq!(updated["spec"]["clusterIPs"].as_array().unwrap().len(), 2, "{omitted}");
    }
}

#[tokio::test]
async fn the_generated_name_of_an_ip_address_has_no_suffix() {
    let spec = json!({"parentRef": {"group": "example.com", "resource": "gateways", "name": "g"}});
    let address = json!({"metadata": {"generateName": "10.0.0.5"}, "spec": spec});
    let created = world().await.create("ipaddresses", address).await.unwrap();
    assert_eq!(created["metadata"]["name"], "10.0.0.5");
}

#[tokio::test]
async fn repair_keeps_the_address_of_a_service_that_cannot_be_decoded() {
    let world = world().await;
    let created = create_service(&world, "damaged", json!({"ports": ports()})).await.unwrap();
    let all = world.kv.range(Range::new(KeyRange::prefix("/registry/"))).await.unwrap().kvs;
    let key = all.into_iter().map(|kv| kv.key).find(|key| key.ends_with(b"/damaged")).unwrap();
    world
        .kv
        .txn(Txn { compare: Vec::new(), success: vec![Op::put(key, "{")], failure: Vec::new() })
        .await
        .unwrap();
    world.registry.repair_claims().await.unwrap();
    world.get("ipaddresses", created["spec"]["clusterIP"].as_str().unwrap()).await.unwrap();
}
