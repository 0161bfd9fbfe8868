//! Tests common to all route kinds: parents, references and weights.

use super::*;

/// Test cases, as (route kind, listener protocol, Service port).
const KINDS: [(&str, &str, u16); 5] = [
    ("HTTPRoute", "HTTP", 80),
    ("GRPCRoute", "HTTP", 80),
    ("TLSRoute", "TLS", 80),
    ("TCPRoute", "TCP", 80),
    ("UDPRoute", "UDP", 53),
];

/// Creates the route `r` and a Gateway with three listeners: `one` (port 1) and `two` (port 2) accept the
/// route's kind, and `other` (port 3) does not.
fn with_route(kind: &str, protocol: &str, parent: Value, backends: Value) -> Objects {
    let other = if protocol == "HTTP" { "TLS" } else { "HTTP" };
    let listeners =
        [listener("one", protocol, 1, ""), listener("two", protocol, 2, ""), listener("other", other, 3, "")];
    let mut objects = objects(json!({"listeners": listeners}));
    let spec =
        json!({"parentRefs": [with(json!({"name": "gw"}), parent)], "rules": [{"backendRefs": backends}]});
    match kind {
        "HTTPRoute" => objects.http_routes.push(object("r", spec)),
        "GRPCRoute" => objects.grpc_routes.push(object("r", spec)),
        "TLSRoute" => objects.tls_routes.push(object("r", spec)),
        "TCPRoute" => objects.tcp_routes.push(object("r", spec)),
        _ => objects.udp_routes.push(object("r", spec)),
    }
    objects
}

/// Selects a backend for each of ten evenly spaced inputs. Returns one character per input: the last digit of
/// the selected pod's IP address, or `-` if there is no pod.
fn pods(plan: &Plan) -> String {
    let port = plan.ports.get(&1).or(plan.udp_ports.get(&1)).unwrap();
    let shares = &port.listeners.get("").unwrap().table.for_connection("").unwrap().backends;
    let pod =
        |step: u32| shares.pick(step * (u32::MAX / 10) + 1000)?.backend.pods.first()?.ip().to_string().pop();
    (0..10).map(|step| pod(step).unwrap_or('-')).collect()
}

#[test]
fn a_parent_ref_selects_listeners_by_name_port_and_kind() {
    for (kind, protocol, port) in KINDS {
        for (parent, attached, expect) in [
            (json!({}), [1, 1, 0], ""),
            (json!({"port": 2}), [0, 1, 0], ""),
            (json!({"sectionName": "one"}), [1, 0, 0], ""),
            (json!({"sectionName": "two", "port": 2}), [0, 1, 0], ""),
            (json!({"sectionName": "one", "port": 2}), [0; 3], "!Accepted:NoMatchingParent"),
            (json!({"sectionName": "gone"}), [0; 3], "!Accepted:NoMatchingParent"),
            (json!({"port": 9}), [0; 3], "!Accepted:NoMatchingParent"),
            (json!({"sectionName": "other"}), [0; 3], "!Accepted:NotAllowedByListeners"),
        ] {
            let (_, statuses) =
                plan(&with_route(kind, protocol, parent.clone(), json!([{"name": "a", "port": port}])));
            assert_eq!(
                (statuses.attached("gw"), statuses.of_route("r")),
                (attached.into(), vec![expect.to_owned()]),
                "{kind} {parent}"
            );
        }
    }
}

#[test]
fn traffic_is_weighted_and_the_share_of_an_invalid_backend_fails() {
    for (kind, protocol, port) in KINDS {
        for (second, expect, reason) in [
            (json!({"name": "b"}), "1111111222", ""),
            (json!({"name": "gone"}), "1111111---", "!ResolvedRefs:BackendNotFound"),
            (
                json!({"name": "b", "group": "x.io", "kind": "Bucket"}),
                "1111111---",
                "!ResolvedRefs:InvalidKind",
            ),
            (json!({"name": "c", "namespace": "other"}), "1111111---", "!ResolvedRefs:RefNotPermitted"),
        ] {
            let backends = [(json!({"name": "b"}), 0), (json!({"name": "a"}), 7), (second, 3)];
            let backends =
                backends.map(|(backend, weight)| with(backend, json!({"port": port, "weight": weight})));
            let (plan, statuses) = plan(&with_route(kind, protocol, json!({}), json!(backends)));
            assert_eq!(
                (pods(&plan), statuses.of_route("r")),
                (expect.to_owned(), vec![reason.to_owned()]),
                "{kind}"
            );
        }
    }
}

#[test]
fn a_grant_must_match_every_field() {
    for (kind, protocol, port) in KINDS {
        let mut objects =
            with_route(kind, protocol, json!({}), json!([{"namespace": "other", "name": "c", "port": port}]));
        let fitting = grant(kind, "Service", Some("c"));
        objects.grants = vec![Arc::clone(&fitting)];
        assert_eq!(pods(&plan(&objects).0), "3".repeat(10), "{kind}");
        let fields =
            ["from/0/group", "from/0/kind", "from/0/namespace", "to/0/group", "to/0/kind", "to/0/name"];
        for field in
            fields.map(|field| format!("/spec/{field}")).into_iter().chain(["/metadata/namespace".to_owned()])
        {
            let mut wrong = json!(*fitting);
            *wrong.pointer_mut(&field).unwrap() = "x".into();
            objects.grants = vec![read(wrong)];
            assert_eq!(plan(&objects).1.of_route("r"), ["!ResolvedRefs:RefNotPermitted"], "{kind} {field}");
        }
    }
}
