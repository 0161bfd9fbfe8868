//! Gateways, ListenerSets and their listeners.

use super::*;

const HOSTNAME_CONFLICT: &str =
    "!Accepted:HostnameConflict !Programmed:HostnameConflict Conflicted:HostnameConflict";
const PROTOCOL_CONFLICT: &str =
    "!Accepted:ProtocolConflict !Programmed:ProtocolConflict Conflicted:ProtocolConflict";

fn set(key: &str, listeners: Value) -> Arc<ListenerSet> {
    object(key, json!({"parentRef": {"namespace": "ns", "name": "gw"}, "listeners": listeners}))
}

#[test]
fn a_gateway_is_accepted_while_one_listener_is() {
    let strange = listener("strange", "example.com/QUIC", 81, "");
    let (_, statuses) = plan(&objects(json!({"listeners": [strange]})));
    assert_eq!(statuses.conditions_of("gw"), "!Accepted:ListenersNotValid !Programmed:Invalid");
    let listeners = json!([listener("web", "HTTP", 80, ""), strange, listener("api", "TCP", 6443, "")]);
    let (plan, statuses) = plan(&objects(json!({"listeners": listeners})));
    assert_eq!(statuses.conditions_of("gw"), "Accepted:ListenersNotValid");
    let refused = |reason: &str| format!("!Accepted:{reason} !Programmed:{reason}");
    assert_eq!(
        statuses.of_listeners("gw"),
        ["", &refused("UnsupportedProtocol"), &refused("PortUnavailable")]
    );
    assert_eq!(plan.ports.keys().collect::<Vec<_>>(), [&80]);
}

#[test]
fn gateway_with_unsupported_settings_is_not_served() {
    for (more, expect) in [
        (json!({"addresses": [{"type": "IPAddress"}]}), ""),
        (
            json!({"addresses": [{"type": "Hostname", "value": "a.io"}]}),
            "!Accepted:UnsupportedAddress !Programmed:Invalid",
        ),
        (
            json!({"infrastructure": {"parametersRef": {"name": "x"}}}),
            "!Accepted:InvalidParameters !Programmed:Invalid",
        ),
    ] {
        let (plan, statuses) =
            plan(&objects(with(json!({"listeners": [listener("web", "HTTP", 80, "")]}), more)));
        assert_eq!(statuses.conditions_of("gw"), expect);
        assert_eq!(plan.ports.is_empty(), !expect.is_empty());
    }
}

#[test]
fn a_listener_takes_the_kinds_of_its_protocol() {
    const INVALID: &str = "!ResolvedRefs:InvalidRouteKinds";
    for (protocol, wanted, kinds, expect) in [
        ("HTTP", &[][..], &["HTTPRoute", "GRPCRoute"][..], ""),
        ("HTTP", &["HTTPRoute", "Other"], &["HTTPRoute"], INVALID),
        ("HTTP", &["Other"], &[], &format!("{INVALID} !Programmed:Invalid")),
        ("TLS", &["TCPRoute", "TLSRoute"], &["TLSRoute"], INVALID),
        ("TCP", &[], &["TCPRoute"], ""),
        ("UDP", &[], &["UDPRoute"], ""),
    ] {
        let wanted: Vec<Value> = wanted.iter().map(|kind| json!({"kind": kind})).collect();
        let listener = with(listener("one", protocol, 80, ""), json!({"allowedRoutes": {"kinds": wanted}}));
        let (_, statuses) = plan(&objects(json!({"listeners": [listener]})));
        assert_eq!(statuses.summary("gw").listeners[0].kinds, kinds);
        assert_eq!(statuses.of_listeners("gw"), [expect]);
    }
}

#[test]
fn protocols_share_a_port_only_if_distinguishable() {
    let listeners = json!([
        listener("https", "HTTPS", 443, "a.io"),
        listener("tls", "TLS", 443, "b.io"),
        listener("udp", "UDP", 443, ""),
        listener("http", "HTTP", 80, ""),
        listener("tcp", "TCP", 80, ""),
    ]);
    let (_, statuses) = plan(&objects(json!({"listeners": listeners})));
    assert_eq!(statuses.of_listeners("gw"), ["", "", "", PROTOCOL_CONFLICT, PROTOCOL_CONFLICT]);
}

#[test]
fn a_host_is_served_by_its_most_exact_listener_only() {
    let listeners = json!([
        listener("all", "HTTP", 80, ""),
        listener("wide", "HTTP", 80, "*.x.io"),
        listener("one", "HTTP", 80, "a.x.io")
    ]);
    let mut objects = objects(json!({"listeners": listeners}));
    let sneaking = with(route("all", "a"), json!({"hostnames": ["y.io", "a.x.io", "b.x.io"]}));
    objects.http_routes = vec![object("sneaking", sneaking), object("wide", route("wide", "b"))];
    let (plan, _) = plan(&objects);
    assert_eq!(
        ["y.io/", "b.x.io/", "c.b.x.io/", "a.x.io/"].map(|url| get(&plan, 80, url)),
        ["a", "b", "b", "404"]
    );
}

#[test]
fn allowed_listeners_restricts_listener_sets() {
    const NO: &str = "!Accepted:NotAllowed !Programmed:NotAllowed";
    let excluding = |count: usize| {
        let values = vec!["x"; count];
        let expression = json!({"key": "team", "operator": "NotIn", "values": values});
        json!({"from": "Selector", "selector": {"matchExpressions": [expression]}})
    };
    for (allowed, expect) in [
        (json!({}), [NO, NO]),
        (json!({"from": "None"}), [NO, NO]),
        (json!({"from": "Same"}), ["", NO]),
        (json!({"from": "All"}), ["", ""]),
        (json!({"from": "Selector", "selector": {"matchLabels": {"team": "other"}}}), [NO, ""]),
        (excluding(100), ["", ""]),
        (excluding(1000), [NO, NO]),
    ] {
        let mut objects = allowing_sets(listener("web", "HTTP", 80, ""), allowed);
        objects.listener_sets = vec![
            set("near", json!([listener("l", "HTTP", 81, "")])),
            set("other/far", json!([listener("l", "HTTP", 82, "")])),
        ];
        let (plan, statuses) = plan(&objects);
        assert_eq!(["near", "far"].map(|name| statuses.conditions_of(name)), expect);
        let taken = expect.iter().filter(|conditions| conditions.is_empty()).count();
        assert_eq!((statuses.summary("gw").attached_sets, plan.ports.len()), (taken, 1 + taken));
    }
}

#[test]
fn the_gateway_and_then_the_older_set_win_a_conflict() {
    let http = |name: &str| listener(name, "HTTP", 80, name);
    let mut objects = allowing_sets(http("g.io"), json!({"from": "All"}));
    objects.listener_sets = vec![
        set("a", json!([http("g.io"), http("a.io")])),
        set("b", json!([http("a.io")])),
        set("c", json!([listener("raw", "TCP", 80, "")])),
        set("d", json!([listener("raw", "TCP", 80, ""), http("d.io")])),
    ];
    let (_, statuses) = plan(&objects);
    assert_eq!(statuses.of_listeners("a"), [HOSTNAME_CONFLICT, ""]);
    assert_eq!(
        [statuses.of_listeners("b"), statuses.of_listeners("c")],
        [[HOSTNAME_CONFLICT], [PROTOCOL_CONFLICT]]
    );
    assert_eq!(statuses.of_listeners("d"), [PROTOCOL_CONFLICT, ""]);
    let conditions = ["gw", "a", "b"].map(|name| statuses.conditions_of(name));
    assert_eq!(
        conditions,
        ["", "Accepted:ListenersNotValid", "!Accepted:ListenersNotValid !Programmed:ListenersNotValid"]
    );
    assert_eq!(statuses.summary("gw").attached_sets, 2);
}

#[test]
fn a_route_reaches_the_listeners_of_a_set_only_by_naming_the_set() {
    let mut objects = allowing_sets(listener("own", "HTTP", 80, "g.io"), json!({"from": "All"}));
    objects.listener_sets = vec![set("other/set", json!([listener("added", "HTTP", 80, "s.io")]))];
    let on_set = json!({"parentRefs": [{"kind": "ListenerSet", "namespace": "other", "name": "set"}]});
    objects.http_routes = vec![
        object("whole", route("", "a")),
        object("section", route("added", "a")),
        object("stranger", with(route("", "b"), on_set.clone())),
        object("other/neighbour", with(route("", "c"), on_set.clone())),
        object(
            "other/two",
            with(
                route("", "c"),
                json!({"parentRefs": [route("added", "")["parentRefs"][0], on_set["parentRefs"][0]]}),
            ),
        ),
    ];
    let (plan, statuses) = plan(&objects);
    assert_eq!(["g.io/", "s.io/"].map(|url| get(&plan, 80, url)), ["a", "c"]);
    assert_eq!(statuses.of_route("section"), ["!Accepted:NoMatchingParent"]);
    assert_eq!(statuses.of_route("stranger"), ["!Accepted:NotAllowedByListeners"]);
    assert_eq!(statuses.of_route("two"), ["!Accepted:NoMatchingParent", ""]);
    assert_eq!([statuses.attached("gw"), statuses.attached("set")], [[1], [2]]);
}
