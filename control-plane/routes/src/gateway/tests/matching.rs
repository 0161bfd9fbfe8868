//! Tests of request matching by host, path, method, headers and query.

use http::{HeaderMap, HeaderName};

use super::*;
use crate::table::RequestHead;

/// Builds a rule that routes to a Service.
fn to(service: &str, matches: Value) -> Value {
    json!({"name": service, "matches": matches, "backendRefs": [{"name": service, "port": 80}]})
}

fn pairs(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(name, value)| json!({"name": name, "value": value})).collect()
}

/// Each case pairs `METHOD host/path?query header=value ...` with the expected backend or status.
fn check(objects: &Objects, cases: &[(&str, &str)]) {
    let (plan, _) = plan(objects);
    for (request, expect) in cases {
        let mut words = request.split(' ');
        let (method, url) = (words.next().unwrap().parse().unwrap(), words.next().unwrap());
        let (url, query) = url.split_once('?').unwrap_or((url, ""));
        let (host, path) = url.split_at(url.find('/').unwrap());
        let headers = words.map(|word| word.split_once('=').unwrap());
        let headers: HeaderMap = headers
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
            .collect();
        let head = RequestHead { host, path, query, method: &method, headers: &headers };
        let rule = plan.ports[&80].listeners.nearest(host).and_then(|listener| listener.table.find(&head));
        assert_eq!(fixtures::outcome(rule, &headers), *expect, "{request}");
    }
}

fn check_rules(rules: &[Value], cases: &[(&str, &str)]) {
    let http_routes = vec![object("r", with(route("", ""), json!({"rules": rules})))];
    check(&Objects { http_routes, ..on_port_80("") }, cases);
}

#[test]
fn a_whole_path_wins_and_then_the_longest_prefix_of_whole_elements() {
    let path = |kind: &str, value: &str| json!({"path": {"type": kind, "value": value}});
    check_rules(
        &[
            to("a", json!([path("PathPrefix", "/shop/"), path("Exact", "/only")])),
            to("b", json!([path("Exact", "/shop"), path("PathPrefix", "/shop/cart")])),
        ],
        &[
            ("GET /shop", "b"),
            ("GET /shop/", "a"),
            ("GET /shop/carts", "a"),
            ("GET /shop/cart/1", "b"),
            ("GET /shops", "404"),
            ("GET /x/shop", "404"),
            ("GET /only", "a"),
            ("GET /only/", "404"),
            ("GET /only/x", "404"),
            ("GET /Only", "404"),
        ],
    );
}

#[test]
fn conditions_are_anded_and_matches_are_ored() {
    check_rules(
        &[
            to(
                "a",
                json!([{"headers": pairs(&[("Tier", "gold")])}, {"queryParams": pairs(&[("size", "s")])}]),
            ),
            to(
                "b",
                json!([{"headers": pairs(&[("tier", "gold"), ("zone", "eu")])}, {"queryParams": pairs(&[("size", "s"), ("fit", "slim")])}]),
            ),
            to(
                "b",
                json!([{"path": {"value": "/all"}, "method": "PUT", "headers": pairs(&[("zone", "us")]), "queryParams": pairs(&[("q", "1")])}]),
            ),
        ],
        &[
            ("GET / tier=gold", "a"),
            ("GET / tier=gold zone=eu", "b"),
            ("GET / tier=gold zone=us", "a"),
            ("GET / zone=eu", "404"),
            ("GET / tier=Gold", "404"),
            ("GET /?x=1&size=s", "a"),
            ("GET /?fit=slim&size=s", "b"),
            ("GET /?size=sm", "404"),
            ("GET /?SIZE=s", "404"),
            ("PUT /all?q=1 zone=us", "b"),
            ("HEAD /all?q=1 zone=us", "404"),
            ("PUT /all zone=us", "404"),
            ("PUT /all?q=1", "404"),
        ],
    );
}

#[test]
fn precedence_is_path_method_headers_then_query() {
    check_rules(
        &[
            to("b", json!([{"queryParams": pairs(&[("q", "1")])}])),
            to("a", json!([{"headers": pairs(&[("h", "1")])}])),
            to("b", json!([{"method": "POST"}])),
            to("a", json!([{"path": {"value": "/p"}}])),
        ],
        &[("POST /p?q=1 h=1", "a"), ("POST /?q=1 h=1", "b"), ("GET /?q=1 h=1", "a"), ("GET /?q=1", "b")],
    );
}

#[test]
fn routes_are_merged_for_the_hosts_that_they_share_with_the_listener() {
    let named = |name: &str, hosts: &[&str], rule: Value| {
        object(name, with(route("", ""), json!({"hostnames": hosts, "rules": [rule]})))
    };
    let http_routes = vec![
        named("one", &["a.x.io", "b.c.x.io", "x.io", "y.io"], to("a", json!([]))),
        named("two", &["a.x.io"], to("b", json!([{"path": {"value": "/new"}}]))),
        named("wide", &["*.io"], to("b", json!([{"path": {"value": "/wide"}}]))),
    ];
    let objects = Objects { http_routes, ..on_port_80("*.x.io") };
    check(
        &objects,
        &[
            ("GET a.x.io/", "a"),
            ("GET a.x.io/new", "b"),
            ("GET b.c.x.io/new", "a"),
            ("GET d.x.io/", "404"),
            ("GET d.x.io/wide", "b"),
            ("GET x.io/", "404"),
            ("GET y.io/wide", "404"),
        ],
    );
    check(
        &Objects { gateways: on_port_80("d.x.io").gateways, ..objects },
        &[("GET d.x.io/wide", "b"), ("GET a.x.io/", "404")],
    );
}

#[test]
fn a_call_of_grpc_is_found_by_host_service_method_and_headers() {
    let method = |service: &str, method: &str| json!({"method": {"service": service, "method": method}});
    let rules = [
        to("a", json!([method("shop.Cart", "Add"), method("shop.Bank", "")])),
        to(
            "b",
            json!([
                method("shop.Cart", "Drop"),
                method("", "Ping"),
                with(method("shop.Cart", "Add"), json!({"headers": pairs(&[("tier", "gold")])}))
            ]),
        ),
    ];
    let grpc_routes = vec![object("r", with(route("", ""), json!({"rules": rules})))];
    check(
        &Objects { grpc_routes, ..on_port_80("*.io") },
        &[
            ("POST a.io/shop.Cart/Add", "a"),
            ("POST a.io/shop.Cart/Add tier=gold", "b"),
            ("POST a.io/shop.Cart/Drop", "b"),
            ("POST a.io/shop.Cart/AddAll", "404"),
            ("POST a.io/shop.Bank/Pay", "a"),
            ("POST a.io/other.Health/Ping", "b"),
            ("POST a.org/shop.Cart/Add", "404"),
        ],
    );
}
