//! Tests that the first claimant keeps a host or port, regardless of object age. In these tests, the objects
//! in namespace `ns` are older but make their claims later.

use api::traffic_claims::{self, Table};
use k8s_openapi::api::networking::v1::Ingress;

use super::*;
use crate::{claims::Claims, pattern::Cache};

/// A test cluster that stores the claims table after each change, as the controller does.
#[derive(Default)]
struct Cluster {
    objects: Objects,
    ingresses: Vec<Arc<Ingress>>,
    table: Table,
    shared_hosts: &'static str,
}

impl Cluster {
    fn new() -> Self {
        Self { objects: Objects { gateways: Vec::new(), ..objects(json!({})) }, ..Self::default() }
    }

    fn plan(&mut self) -> (Plan, Statuses) {
        let class = read(json!({"metadata": {"name": "k"}, "spec": {"controller": api::INGRESS_CONTROLLER}}));
        let table = traffic_claims::parse(&traffic_claims::render(&self.table));
        let mut plan = Plan::new(Claims::new(table, self.shared_hosts), &Cache::default());
        let statuses = with_backends(|backends| {
            let statuses = plan.add_gateways(&self.objects, backends, &lookup);
            plan.add_ingresses(&self.ingresses, &[class], backends, &lookup, [80, 443]);
            statuses
        });
        self.table = plan.claims.made.clone();
        (plan.ordered(), statuses)
    }

    fn get(&mut self, url: &str) -> String {
        get(&self.plan().0, 80, url)
    }

    fn ingress(&mut self, key: &str, host: &str, path: &str) {
        let backend = json!({"service": {"name": service_of(key), "port": {"number": 80}}});
        let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
        let spec = json!({"ingressClassName": "k", "rules": [{"host": host, "http": {"paths": paths}}]});
        self.ingresses.push(object(key, spec));
        self.plan();
    }

    /// Adds a Gateway that allows routes and ListenerSets from all namespaces.
    fn gateway(&mut self, key: &str, listeners: &[(&str, u16, &str)]) {
        let spec = json!({"gatewayClassName": "k", "listeners": open(listeners), "allowedListeners": {"namespaces": {"from": "All"}}});
        self.objects.gateways.retain(|known| crate::key(&known.metadata) != split(key));
        self.objects.gateways.push(object(key, spec));
        self.plan();
    }

    fn route(&mut self, key: &str, gateway: &str, hosts: &[&str], path: &str) {
        let (namespace, name) = split(gateway);
        let rule = json!({"matches": [{"path": {"value": path}}], "backendRefs": [{"name": service_of(key), "port": 80}]});
        let spec = json!({"parentRefs": [{"namespace": namespace, "name": name}], "hostnames": hosts, "rules": [rule]});
        self.objects.http_routes.push(object(key, spec));
        self.plan();
    }
}

fn open(listeners: &[(&str, u16, &str)]) -> Value {
    let allowed = json!({"allowedRoutes": {"namespaces": {"from": "All"}}});
    listeners
        .iter()
        .map(|(protocol, port, host)| with(listener(host, protocol, *port, host), allowed.clone()))
        .collect()
}

fn split(key: &str) -> crate::Key {
    key.split_once('/').map(|(namespace, name)| (namespace.to_owned(), name.to_owned())).unwrap()
}

fn service_of(key: &str) -> &'static str {
    if key.starts_with("ns/") { "a" } else { "c" }
}

#[test]
fn another_namespace_cannot_take_over_a_host() {
    let owners: [fn(&mut Cluster); 3] = [
        |c| c.ingress("other/site", "shop.x.io", "/"),
        |c| {
            c.gateway("other/own", &[("HTTP", 80, "shop.x.io")]);
            c.route("other/site", "other/own", &[], "/");
        },
        |c| {
            c.gateway("infra/shared", &[("HTTP", 80, "")]);
            c.route("other/site", "infra/shared", &["shop.x.io"], "/");
        },
    ];
    let thieves: [fn(&mut Cluster, &str); 5] = [
        |c, host| c.ingress("ns/thief", host, "/login"),
        |c, host| c.route("ns/thief", "infra/shared", &[host], "/login"),
        |c, host| {
            c.gateway("ns/gw", &[("HTTP", 80, host)]);
            c.route("ns/thief", "ns/gw", &[], "/login");
        },
        |c, host| {
            c.gateway(
                "ns/gw",
                &[("HTTP", 80, ""), ("TCP", 443, "")][..if host.starts_with('*') { 1 } else { 2 }],
            );
            c.route("ns/thief", "ns/gw", &[host], "/login");
        },
        |c, host| {
            c.gateway("ns/gw", &[("HTTP", 81, "")]);
            for (namespace, name) in [("ns", "gw"), ("infra", "shared")] {
                let spec = json!({"parentRef": {"namespace": namespace, "name": name}, "listeners": open(&[("HTTP", 80, host)])});
                c.objects.listener_sets.push(object(name, spec));
            }
        },
    ];
    for (first, owner) in owners.iter().enumerate() {
        for (second, thief) in thieves.iter().enumerate() {
            for host in ["shop.x.io", "*.x.io"] {
                let mut cluster = Cluster::new();
                owner(&mut cluster);
                thief(&mut cluster, host);
                assert_eq!(
                    [(); 2].map(|()| cluster.get("shop.x.io/login")),
                    ["c"; 2],
                    "{first} {second} {host}"
                );
            }
        }
    }
}

#[test]
fn a_host_is_available_once_released_or_shared() {
    let mut cluster = Cluster::new();
    cluster.gateway("infra/shared", &[("HTTP", 80, "")]);
    cluster.route("other/site", "infra/shared", &["a.io"], "/");
    cluster.route("ns/second", "infra/shared", &["a.io"], "/b");
    cluster.route("ns/third", "infra/shared", &["a.io", "b.io"], "/c");
    let (_, statuses) = cluster.plan();
    assert_eq!(statuses.of_route("second"), ["!Accepted:HostnameConflict"]);
    assert_eq!(statuses.of_route("third"), ["PartiallyInvalid:HostnameConflict"]);
    assert_eq!(statuses.attached("shared"), [2]);
    cluster.shared_hosts = "c.org, *.io";
    assert_eq!(["a.io/", "a.io/b"].map(|url| cluster.get(url)), ["c", "a"]);
    cluster.shared_hosts = "";
    assert_eq!(cluster.get("a.io/b"), "c", "the first has it again");

    let mut cluster = Cluster::new();
    cluster.ingress("other/site", "a.io", "/");
    cluster.ingress("ns/next", "a.io", "/");
    cluster.ingresses.remove(0);
    cluster.plan();
    assert_eq!(cluster.get("a.io/"), "a");
}

#[test]
fn wider_rules_get_no_requests_for_the_host_of_another_namespace() {
    let wider: [fn(&mut Cluster); 4] = [
        |c| c.ingress("ns/wide", "", "/"),
        |c| c.ingress("ns/wide", "*.io", "/"),
        |c| {
            c.gateway("ns/gw", &[("HTTP", 80, "")]);
            c.route("ns/wide", "ns/gw", &[], "/");
        },
        |c| {
            c.gateway("ns/gw", &[("HTTP", 80, "*.io")]);
            c.route("ns/wide", "ns/gw", &[], "/");
        },
    ];
    for (number, wide) in wider.iter().enumerate() {
        let mut cluster = Cluster::new();
        cluster.gateway("other/own", &[("HTTPS", 443, "shop.io")]);
        wide(&mut cluster);
        assert_eq!(["shop.io/", "free.io/"].map(|url| cluster.get(url)), ["404", "a"], "{number}");
        let (plan, _) = cluster.plan();
        let table = &plan.ports[&80].listeners.nearest("shop.io").unwrap().table;
        assert_eq!(["shop.io", "free.io"].map(|name| table.for_connection(name).is_some()), [false, true]);

        cluster.shared_hosts = "shop.io";
        assert_eq!(cluster.get("shop.io/"), "a", "{number}");
        cluster.shared_hosts = "";
        for (guests, expect) in [("friend", "404"), ("friend, ns", "a"), ("*", "a")] {
            Arc::make_mut(&mut cluster.objects.gateways[0]).metadata.annotations =
                Some([("kontiki.io/share-hosts-with".to_owned(), guests.to_owned())].into());
            assert_eq!(cluster.get("shop.io/"), expect, "{number} {guests}");
        }
    }
}

#[test]
fn unmatched_paths_on_a_shared_listener_stay_with_the_owner_of_the_host() {
    for listener in ["", "*.x.io"] {
        let mut cluster = Cluster::new();
        cluster.gateway("infra/shared", &[("HTTP", 80, listener), ("HTTPS", 443, "infra.x.io")]);
        cluster.route("other/site", "infra/shared", &["shop.x.io"], "/app");
        cluster.route("ns/wide", "infra/shared", &[], "/");
        assert_eq!(
            ["shop.x.io/app", "shop.x.io/login", "free.x.io/", "infra.x.io/"].map(|url| cluster.get(url)),
            ["c", "404", "a", "a"],
            "{listener}"
        );
    }
}

#[test]
fn a_gateway_and_its_routes_share_their_hosts() {
    let mut cluster = Cluster::new();
    cluster.gateway("ns/gw", &[("HTTP", 80, ""), ("HTTP", 80, "*.x.io")]);
    cluster.route("other/site", "ns/gw", &["a.io", "b.x.io"], "/");
    cluster.route("ns/solver", "ns/gw", &["a.io"], "/.well-known/acme-challenge/token");
    cluster.gateway("ns/gw", &[("HTTP", 80, ""), ("HTTP", 80, "*.x.io"), ("HTTPS", 443, "a.io")]);
    let (plan, statuses) = cluster.plan();
    assert_eq!(
        ["a.io/", "b.x.io/", "a.io/.well-known/acme-challenge/token"].map(|url| get(&plan, 80, url)),
        ["c", "c", "a"]
    );
    assert_eq!((get(&plan, 443, "a.io/"), statuses.of_listeners("gw")), ("c".into(), vec![String::new(); 3]));
}

#[test]
fn an_older_gateway_takes_no_port_by_a_new_listener() {
    let mut cluster = Cluster::new();
    cluster.table = traffic_claims::parse("TCP/8080 other/Service/web");
    cluster.objects.gateways.push(object(
        "ns/gw",
        json!({"gatewayClassName": "k", "listeners": open(&[("TCP", 8080, ""), ("TCP", 30_001, "")])}),
    ));
    let (plan, statuses) = cluster.plan();
    assert!(plan.ports.is_empty());
    assert_eq!(statuses.of_listeners("gw"), ["!Accepted:PortUnavailable !Programmed:PortUnavailable"; 2]);

    cluster.gateway("other/young", &[("TCP", 5432, "")]);
    cluster.gateway("ns/gw", &[("TCP", 5432, "")]);
    let (_, statuses) = cluster.plan();
    assert_eq!(
        ["other/young", "ns/gw"].map(|key| statuses.placements[&split(key)].is_at_nodes),
        [true, false]
    );
    assert_eq!(cluster.table["TCP/5432"].namespace, "other");

    cluster.ingress("other/default", "", "/");
    cluster.gateway("ns/gw", &[("HTTP", 80, "")]);
    assert_eq!(cluster.get("any.io/"), "c");
}
