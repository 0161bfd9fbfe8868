//! Routes of all kinds: attachment, backends, filters.

use std::time::Duration;

use super::*;
use crate::{backends::Fraction, behavior::RedirectTarget, port::Port};

fn web(routes: Vec<Arc<HTTPRoute>>) -> Objects {
    Objects { http_routes: routes, ..on_port_80("") }
}

fn rules(rules: Value) -> Value {
    with(route("", ""), json!({"rules": rules}))
}

/// Builds a rule that routes a path to the Service `a`.
fn at(path: &str, more: Value) -> Value {
    with(json!({"matches": [{"path": {"value": path}}], "backendRefs": [{"name": "a", "port": 80}]}), more)
}

#[test]
fn routes_attach_to_listeners_that_allow_them() {
    let of_team = json!({"allowedRoutes": {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"team": "other"}}}}});
    let listeners = json!([
        listener("all", "HTTP", 80, ""),
        listener("own", "HTTP", 8080, "*.example.com"),
        listener("raw", "TCP", 9000, ""),
        with(listener("team", "HTTP", 81, ""), of_team),
    ]);
    let mut objects = objects(json!({"listeners": listeners}));
    let twice = json!({"parentRefs": [{"name": "gw", "port": 8080}, {"name": "gw", "sectionName": "own"}]});
    objects.http_routes = vec![
        object("a", with(route("", "a"), json!({"hostnames": ["a.example.com", "b.io"]}))),
        object("b", with(route("", "b"), twice)),
        object("c", route("team", "a")),
        object("d", with(route("own", "a"), json!({"hostnames": ["x.io"]}))),
        object("e", route("gone", "a")),
        object("f", with(route("", "a"), json!({"parentRefs": [{"name": "other"}]}))),
        object("g", route("raw", "a")),
        object("other/h", route("", "c")),
    ];
    let (plan, statuses) = plan(&objects);
    for (port, url, expect) in [
        (80, "a.example.com/x", "a"),
        (80, "b.io/", "a"),
        (80, "c.io/", "404"),
        (8080, "a.example.com/", "a"),
        (8080, "deep.x.example.com/b", "b"),
        (8080, "b.io/b", "404"),
        (81, "b.io/", "c"),
    ] {
        assert_eq!(get(&plan, port, url), expect, "{port} {url}");
    }
    for (name, expect) in [
        ("a", &[""][..]),
        ("b", &["", ""]),
        ("c", &["!Accepted:NotAllowedByListeners"]),
        ("d", &["!Accepted:NoMatchingListenerHostname"]),
        ("e", &["!Accepted:NoMatchingParent"]),
        ("f", &[]),
        ("g", &["!Accepted:NotAllowedByListeners"]),
    ] {
        assert_eq!(statuses.of_route(name), expect, "{name}");
    }
    assert_eq!(statuses.attached("gw"), [1, 2, 0, 1]);
}

#[test]
fn backend_must_exist_and_be_permitted() {
    let to = |name: &str, backend: Value| {
        object(name, rules(json!([at(&format!("/{name}"), json!({"backendRefs": backend}))])))
    };
    let mut objects = web(vec![
        to("theirs", json!([{"namespace": "other", "name": "c", "port": 80}])),
        to("missing", json!([{"name": "x", "port": 80}])),
        to("strange", json!([{"name": "a", "kind": "Bucket", "group": "s3.io"}])),
        to("none", json!([])),
    ]);
    let (planned, statuses) = plan(&objects);
    for (name, reason) in
        [("theirs", "RefNotPermitted"), ("missing", "BackendNotFound"), ("strange", "InvalidKind")]
    {
        assert_eq!(statuses.of_route(name), [format!("!ResolvedRefs:{reason}")]);
    }
    assert_eq!(["/theirs", "/missing", "/strange", "/none"].map(|path| get(&planned, 80, path)), ["500"; 4]);
    for (grant, expect) in [
        (grant("HTTPRoute", "Service", None), "c"),
        (grant("HTTPRoute", "Service", Some("c")), "c"),
        (grant("HTTPRoute", "Service", Some("d")), "500"),
        (grant("GRPCRoute", "Service", None), "500"),
        (grant("HTTPRoute", "Secret", None), "500"),
    ] {
        objects.grants = vec![grant];
        assert_eq!(get(&plan(&objects).0, 80, "/theirs"), expect);
    }
}

#[test]
fn a_service_import_is_a_backend_with_grants_and_policies_of_its_own() {
    const GROUP: &str = "multicluster.x-k8s.io";
    let to = |path: &str, namespace: &str, name: &str| {
        let backend = json!({"group": GROUP, "kind": "ServiceImport", "namespace": namespace, "name": name, "port": 80});
        object(path, rules(json!([at(&format!("/{path}"), json!({"backendRefs": [backend]}))])))
    };
    let mut objects =
        web(vec![to("own", "ns", "all-b"), to("missing", "ns", "b"), to("theirs", "other", "all-c")]);
    let (planned, statuses) = plan(&objects);
    assert_eq!(["/own", "/missing", "/theirs"].map(|path| get(&planned, 80, path)), ["b", "500", "500"]);
    assert_eq!(statuses.of_route("missing"), ["!ResolvedRefs:BackendNotFound"]);
    let from = json!({"group": kinds::GROUP, "kind": "HTTPRoute", "namespace": "ns"});
    for (group, kind, expect) in
        [(GROUP, "ServiceImport", "c"), ("", "ServiceImport", "500"), ("", "Service", "500")]
    {
        objects.grants =
            vec![object("other/grant", json!({"from": [from], "to": [{"group": group, "kind": kind}]}))];
        assert_eq!(get(&plan(&objects).0, 80, "/theirs"), expect, "{group} {kind}");
    }
    for (group, kind, has_tls) in [(GROUP, "ServiceImport", true), ("", "Service", false)] {
        let validation = json!({"hostname": "a.io", "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]});
        let targets = json!([{"group": group, "kind": kind, "name": "all-b"}]);
        objects.backend_tls_policies =
            vec![object("policy", json!({"targetRefs": targets, "validation": validation}))];
        let planned = plan(&objects).0;
        assert_eq!(
            fixtures::rule(&planned, 80, "/own").unwrap().backends.0[0].1.tls.is_some(),
            has_tls,
            "{kind}"
        );
    }
}

#[test]
fn an_unsupported_filter_fails_its_requests() {
    let guarded =
        at("/admin", json!({"filters": [{"type": "ExtensionRef", "extensionRef": {"name": "login"}}]}));
    let routes = vec![
        object("part", rules(json!([at("/", json!({})), guarded]))),
        object("whole", rules(json!([guarded]))),
    ];
    let (plan, statuses) = plan(&web(routes));
    assert_eq!(["/", "/admin"].map(|path| get(&plan, 80, path)), ["a", "500"]);
    assert_eq!(statuses.of_route("part"), ["PartiallyInvalid:UnsupportedValue"]);
    assert_eq!(statuses.of_route("whole"), ["!Accepted:UnsupportedValue"]);
}

#[test]
fn filters_timeouts_and_retries_are_read() {
    let mirror = |name: &str, part: Value| json!({"type": "RequestMirror", "requestMirror": with(json!({"backendRef": {"name": name, "port": 80}}), part)});
    let mirrors = [
        mirror("b", json!({})),
        mirror("gone", json!({})),
        mirror("b", json!({"percent": 20})),
        mirror("b", json!({"fraction": {"numerator": 1, "denominator": 3}})),
    ];
    let redirect =
        json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 307}});
    let (plan, statuses) = plan(&web(vec![object(
        "r",
        rules(json!([
            at("/to", json!({"filters": [redirect]})),
            at("/mirror", json!({"filters": mirrors})),
            at(
                "/slow",
                json!({"timeouts": {"request": "1m500ms", "backendRequest": "0s"}, "retry": {"codes": [503], "attempts": 99}})
            ),
        ])),
    )]));
    let of = |path: &str| &fixtures::rule(&plan, 80, path).unwrap().behavior;
    let redirect = of("/to").redirect.as_ref().unwrap();
    assert_eq!(
        (redirect.code, &redirect.to),
        (307, &RedirectTarget::Parts { scheme: Some("https".into()), host: None, port: None, path: None })
    );
    let parts = of("/mirror")
        .mirrors
        .iter()
        .map(|(Fraction { numerator, denominator }, _)| (*numerator, *denominator));
    assert_eq!(parts.collect::<Vec<_>>(), [(100, 100), (20, 100), (1, 3)]);
    assert_eq!(
        (get(&plan, 80, "/mirror"), statuses.of_route("r")),
        ("a".into(), vec!["!ResolvedRefs:BackendNotFound".into()])
    );
    let (timeouts, retry) = (of("/slow").timeouts, of("/slow").retry.as_ref().unwrap());
    assert_eq!(
        (timeouts.request, timeouts.backend_request, timeouts.response),
        (Some(Duration::from_millis(60_500)), None, None)
    );
    assert_eq!((&retry.codes[..], retry.attempts), (&[503][..], crate::limits::RETRIES_MAX));
}

#[test]
fn connections_go_to_the_oldest_route_of_their_name() {
    let passing = with(listener("tls", "TLS", 443, "*.x.io"), json!({"tls": {"mode": "Passthrough"}}));
    let mut objects = objects(
        json!({"listeners": [passing, listener("tcp", "TCP", 53, ""), listener("udp", "UDP", 53, "")]}),
    );
    let named = |service: &str, host: &str| with(route("", service), json!({"hostnames": [host]}));
    objects.tls_routes = vec![
        object("exact", named("b", "b.x.io")),
        object("wide", named("a", "*.io")),
        object("apart", named("a", "y.io")),
    ];
    objects.tcp_routes = vec![
        object("first", route("", "b")),
        object("second", route("tcp", "a")),
        object("lost", route("udp", "a")),
    ];
    objects.udp_routes = vec![
        object("dns", rules(json!([{"backendRefs": [{"name": "a", "port": 53}]}]))),
        object("of-tcp", route("udp", "b")),
    ];
    let (plan, statuses) = plan(&objects);
    let to = |port: &Port, name: &str| {
        let rule = port.listeners.nearest(name).and_then(|listener| listener.table.for_connection(name));
        fixtures::outcome(rule, &http::HeaderMap::new())
    };
    assert_eq!(
        ["b.x.io", "c.d.x.io", "y.io", ""].map(|name| to(&plan.ports[&443], name)),
        ["b", "a", "404", "404"]
    );
    assert_eq!([to(&plan.ports[&53], ""), to(&plan.udp_ports[&53], "")], ["b", "a"]);
    assert_eq!(statuses.attached("gw"), [2, 2, 2]);
    for (name, expect) in [
        ("second", ""),
        ("apart", "!Accepted:NoMatchingListenerHostname"),
        ("lost", "!Accepted:NotAllowedByListeners"),
        ("of-tcp", "!ResolvedRefs:BackendNotFound"),
    ] {
        assert_eq!(statuses.of_route(name), [expect], "{name}");
    }
}

#[test]
fn huge_matches_are_not_copied_to_many_hosts() {
    let listeners: Vec<_> = (80..96).map(|port| listener(&format!("l{port}"), "HTTP", port, "")).collect();
    let hosts: Vec<_> = (0..16).map(|number| format!("h{number}.io")).collect();
    let refused = "PartiallyInvalid:HostnameConflict";
    for (count, length, status) in [(1, 100, ""), (1, 4096, refused), (16, 100, refused)] {
        let header = |number| json!({"name": format!("a{number}"), "value": "a".repeat(length)});
        let matches = vec![json!({"headers": (0..count).map(header).collect::<Vec<_>>()}); 16];
        let spec = with(route("", "a"), json!({"hostnames": hosts, "rules": [{"matches": matches}]}));
        let mut objects = objects(json!({"listeners": listeners}));
        objects.http_routes.push(object("route", spec));
        assert_eq!(plan(&objects).1.of_route("route"), [status]);
    }
}

#[test]
fn the_routes_of_a_namespace_share_a_limit_on_copies() {
    let (mut objects, mut plan) = (on_port_80(""), Plan::default());
    for (name, hosts) in [("first", ["a.io", "b.io"]), ("second", ["c.io", "d.io"])] {
        objects.http_routes.push(object(name, with(route("", "a"), json!({"hostnames": hosts}))));
    }
    assert!(plan.copies.spend("ns", crate::limits::NAMESPACE_COPIES_MAX - 1));
    let statuses = fixtures::with_backends(|all| plan.add_gateways(&objects, all, &fixtures::lookup));
    assert_eq!(["a.io/", "b.io/", "c.io/", "d.io/"].map(|url| get(&plan, 80, url)), ["a", "a", "a", "404"]);
    assert_eq!(statuses.of_route("second"), ["PartiallyInvalid:HostnameConflict"]);
}
