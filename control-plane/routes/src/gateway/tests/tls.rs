//! Tests of listener, client and backend certificates.

use std::cell::RefCell;

use super::*;
use crate::{material::Source, port::Mode};

fn authority(kind: &str, name: &str) -> Value {
    json!({"caCertificateRefs": [{"group": "", "kind": kind, "name": name}]})
}

fn policy(name: &str, port: Option<&str>, validation: Value) -> Arc<BackendTLSPolicy> {
    let target = json!({"group": "", "kind": "Service", "name": "a", "sectionName": port});
    object(
        name,
        json!({"targetRefs": [target], "validation": with(validation, json!({"hostname": format!("{name}.io")}))}),
    )
}

#[test]
fn a_listener_without_its_certificate_keeps_its_routes_and_serves_nothing() {
    const INVALID: &str = "!ResolvedRefs:InvalidCertificateRef !Programmed:Invalid";
    const FORBIDDEN: &str = "!ResolvedRefs:RefNotPermitted !Programmed:Invalid";
    let theirs = json!({"namespace": "other", "name": "cert"});
    for (certificate, grant, expect) in [
        (json!({"name": "cert"}), None, ""),
        (json!({"name": "gone"}), None, INVALID),
        (json!({"name": "malformed"}), None, INVALID),
        (json!({"name": "cert", "kind": "Other"}), None, INVALID),
        (json!({"name": "cert", "group": "example.com"}), None, INVALID),
        (theirs.clone(), None, FORBIDDEN),
        (theirs.clone(), Some(grant("Gateway", "Secret", None)), ""),
        (theirs.clone(), Some(grant("Gateway", "Secret", Some("cert"))), ""),
        (theirs.clone(), Some(grant("Gateway", "Secret", Some("other"))), FORBIDDEN),
        (theirs, Some(grant("ListenerSet", "Secret", None)), FORBIDDEN),
    ] {
        let listener =
            with(listener("tls", "HTTPS", 443, ""), json!({"tls": {"certificateRefs": [certificate]}}));
        let mut objects = objects(json!({"listeners": [listener]}));
        (objects.grants, objects.http_routes) =
            (grant.into_iter().collect(), vec![object("r", route("", "a"))]);
        let (mut plan, read) = (Plan::default(), RefCell::new(Vec::new()));
        let noting = |source: &Source| {
            read.borrow_mut().push(source.clone());
            lookup(source)
        };
        let statuses = with_backends(|backends| plan.add_gateways(&objects, backends, &noting));
        assert_eq!(
            (statuses.of_listeners("gw"), statuses.attached("gw")),
            (vec![expect.to_owned()], vec![1])
        );
        assert_eq!(get(&plan, 443, "a.io/"), if expect.is_empty() { "a" } else { "404" });
        assert!(expect != FORBIDDEN || read.borrow().is_empty(), "what is forbidden is not even read");
    }
}

#[test]
fn a_listener_set_needs_a_grant_of_its_own() {
    let theirs = with(
        listener("tls", "HTTPS", 443, ""),
        json!({"tls": {"certificateRefs": [{"namespace": "other", "name": "cert"}]}}),
    );
    let mut objects = allowing_sets(listener("web", "HTTP", 80, ""), json!({"from": "Same"}));
    objects.listener_sets = vec![object("set", json!({"parentRef": {"name": "gw"}, "listeners": [theirs]}))];
    for (from, expect) in
        [("Gateway", "!ResolvedRefs:RefNotPermitted !Programmed:Invalid"), ("ListenerSet", "")]
    {
        objects.grants = vec![grant(from, "Secret", None)];
        assert_eq!(plan(&objects).1.of_listeners("set"), [expect]);
    }
}

#[test]
fn clients_are_validated_per_port_and_rejected_if_the_ca_is_missing() {
    let theirs = json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "namespace": "other", "name": "ca"}]});
    let refused =
        |reason: &str| format!("!Accepted:NoValidCACertificate !ResolvedRefs:{reason} !Programmed:Invalid");
    for (validation, expect) in [
        (authority("ConfigMap", "ca"), String::new()),
        (authority("ConfigMap", "gone"), refused("InvalidCACertificateRef")),
        (authority("ConfigMap", "malformed"), refused("InvalidCACertificateRef")),
        (authority("Service", "ca"), refused("InvalidCACertificateKind")),
        (theirs, refused("RefNotPermitted")),
    ] {
        let lenient = with(authority("ConfigMap", "ca"), json!({"mode": "AllowInsecureFallback"}));
        let frontend = json!({"default": {"validation": validation}, "perPort": [{"port": 8443, "tls": {"validation": lenient}}]});
        let listeners = [
            listener("usual", "HTTPS", 443, ""),
            listener("own", "HTTPS", 8443, ""),
            listener("plain", "HTTP", 80, ""),
        ];
        let (plan, statuses) = plan(&objects(json!({"listeners": listeners, "tls": {"frontend": frontend}})));
        assert_eq!(statuses.of_listeners("gw"), [&expect, "", ""]);
        let state = |port: u16| {
            let listener = plan.ports[&port].listeners.get("").unwrap();
            (listener.mode, listener.client_validation.as_ref().map(|validation| validation.is_optional))
        };
        let usual = if expect.is_empty() { (Mode::Http, Some(false)) } else { (Mode::Closed, None) };
        assert_eq!([state(443), state(8443)], [usual, (Mode::Http, Some(true))]);
        assert!(
            statuses.conditions_of("gw").ends_with("InsecureFrontendValidationMode:ConfigurationChanged")
        );
    }
}

#[test]
fn a_gateway_reports_errors_in_its_own_certificate() {
    for (certificate, expect) in [
        (json!({"name": "cert"}), ""),
        (json!({"name": "malformed"}), "!ResolvedRefs:InvalidClientCertificateRef"),
        (json!({"name": "cert", "kind": "ConfigMap"}), "!ResolvedRefs:InvalidClientCertificateRef"),
        (json!({"name": "cert", "namespace": "other"}), "!ResolvedRefs:RefNotPermitted"),
    ] {
        let tls = json!({"backend": {"clientCertificateRef": certificate}});
        let (plan, statuses) =
            plan(&objects(json!({"listeners": [listener("web", "HTTP", 80, "")], "tls": tls})));
        assert_eq!(statuses.conditions_of("gw"), expect);
        assert_eq!(
            plan.ports[&80].listeners.get("").unwrap().client_certificate.is_some(),
            expect.is_empty()
        );
    }
}

/// Computes a routing plan with these policies and a route that sends `/80` and `/81` to ports 80 and 81 of
/// the Service `a`.
fn with_policies(policies: Vec<Arc<BackendTLSPolicy>>) -> (Plan, Vec<String>) {
    let to = |port: u16| json!({"matches": [{"path": {"value": format!("/{port}")}}], "backendRefs": [{"name": "a", "port": port}]});
    let mut objects = on_port_80("");
    objects.http_routes = vec![object("r", with(route("", ""), json!({"rules": [to(80), to(81)]})))];
    objects.backend_tls_policies = policies;
    let (plan, statuses) = plan(&objects);
    let ancestors = statuses.policies.values().flatten().inspect(|one| assert_eq!(one.parent.name, "gw"));
    (plan, ancestors.map(|one| unusual(&one.conditions)).collect())
}

#[test]
fn a_port_specific_policy_wins_and_then_the_oldest() {
    let ca = || authority("ConfigMap", "ca");
    let system = json!({"wellKnownCACertificates": "System"});
    let (plan, conditions) = with_policies(vec![
        policy("p", None, ca()),
        policy("q", None, ca()),
        policy("r", Some("alt"), system),
    ]);
    assert_eq!(conditions, ["", "!Accepted:Conflicted", ""]);
    let name = |path: &str| {
        let tls = fixtures::rule(&plan, 80, path).unwrap().backends.pick(0).unwrap().tls.clone();
        tls.unwrap().server_name.as_ref().unwrap().to_str().into_owned()
    };
    assert_eq!(["/80", "/81"].map(name), ["p.io", "r.io"]);
}

#[test]
fn backend_references_do_not_scan_all_policies() {
    let ca = || authority("ConfigMap", "ca");
    let unrelated = |number: usize| -> Arc<BackendTLSPolicy> {
        let target = |at: usize| json!({"group": "", "kind": "Service", "name": format!("s{number}-{at}")});
        let targets: Vec<_> = (0..16).map(target).collect();
        let validation = with(ca(), json!({"hostname": "o.io"}));
        object(&format!("o{number}"), json!({"targetRefs": targets, "validation": validation}))
    };
    let mut objects = on_port_80("");
    objects.backend_tls_policies = (0..3_000).map(unrelated).chain([policy("p", None, ca())]).collect();
    let backends = vec![json!({"name": "a", "port": 80}); 16];
    let rules = vec![json!({"backendRefs": backends}); 16];
    let spec = with(route("", ""), json!({"rules": rules}));
    objects.http_routes = (0..100).map(|number| object(&format!("r{number}"), spec.clone())).collect();
    let started = std::time::Instant::now();
    let (_, statuses) = plan(&objects);
    // A scan of 48,000 targets for each of 25,600 references takes many minutes.
    assert!(started.elapsed().as_secs() < 30, "{:?}", started.elapsed());
    assert_eq!(statuses.policies.values().flatten().count(), 1);
}

#[test]
fn invalid_backend_policy_does_not_fall_back_to_plaintext() {
    for (validation, reason) in [
        (authority("ConfigMap", "gone"), "InvalidCACertificateRef"),
        (authority("ConfigMap", "malformed"), "InvalidCACertificateRef"),
        (authority("Other", "ca"), "InvalidKind"),
    ] {
        let (plan, conditions) = with_policies(vec![policy("p", Some("http"), validation)]);
        assert_eq!(conditions, [format!("!Accepted:NoValidCACertificate !ResolvedRefs:{reason}")]);
        assert_eq!(["/80", "/81"].map(|path| get(&plan, 80, path)), ["500", "a"]);
    }
}

#[test]
fn listeners_share_their_cas_and_are_closed_beyond_the_limit() {
    let listeners = [listener("a", "HTTPS", 443, ""), listener("b", "HTTPS", 8443, "")];
    let frontend = json!({"default": {"validation": authority("ConfigMap", "ca")}});
    let objects = objects(json!({"listeners": listeners, "tls": {"frontend": frontend}}));
    let (plan, _) = plan(&objects);
    let validation = |port| plan.ports[&port].listeners.get("").unwrap().client_validation.as_ref().unwrap();
    assert!(Arc::ptr_eq(&validation(443).verifier, &validation(8443).verifier));

    let mut full = Plan::default();
    assert!(full.bundles.bytes.spend("ns", crate::limits::NAMESPACE_CA_BYTES_MAX - 1));
    let statuses = fixtures::with_backends(|all| full.add_gateways(&objects, all, &fixtures::lookup));
    assert_eq!(full.ports[&443].listeners.get("").unwrap().mode, Mode::Closed);
    assert!(statuses.of_listeners("gw")[0].contains("InvalidCACertificateRef"));
}
