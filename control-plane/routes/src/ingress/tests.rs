//! Table-driven tests of Ingress routing and events.

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::{
    behavior::{Redirect, RedirectTarget},
    fixtures::{get, headers, lookup, object, outcome, read, rule, with_backends},
    gateway, limits,
    material::Source,
};

fn backend(service: &str, port: Value) -> Value {
    json!({"service": {"name": service, "port": port}})
}

/// The Ingress `namespace/name` with one rule, from `host/path` to a Service, and a certificate for its host.
fn site(key: &str, url: &str, service: &str, annotations: &[(&str, &str)]) -> Arc<Ingress> {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let paths =
        json!([{"path": path, "pathType": "Prefix", "backend": backend(service, json!({"number": 80}))}]);
    let spec = json!({"ingressClassName": "kontiki", "tls": [{"secretName": "cert"}], "rules": [{"host": host, "http": {"paths": paths}}]});
    let mut ingress: Ingress = Arc::unwrap_or_clone(object(key, spec));
    let annotations = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), (*value).to_owned()));
    ingress.metadata.annotations = Some(annotations.collect());
    Arc::new(ingress)
}

fn add(mut plan: Plan, ingresses: &[Arc<Ingress>]) -> Plan {
    let class = |name: &str, controller: &str| {
        read(json!({"metadata": {"name": name}, "spec": {"controller": controller}}))
    };
    let classes = [class("kontiki", INGRESS_CONTROLLER), class("nginx", "k8s.io/ingress-nginx")];
    with_backends(|backends| plan.add_ingresses(ingresses, &classes, backends, &lookup, [80, 443]));
    plan.ordered()
}

fn plan(ingresses: &[Arc<Ingress>]) -> Plan {
    add(Plan::default(), ingresses)
}

fn reasons(plan: &Plan) -> Vec<&'static str> {
    plan.faults.iter().map(|fault| fault.reason).collect()
}

/// Returns the Secret whose certificate a host presents.
fn certificate(plan: &Plan, host: &str) -> Option<String> {
    let identity = plan.ports[&443].listeners.nearest(host)?.certificates.first()?;
    identity.version.split('"').nth(1).map(str::to_owned)
}

#[test]
fn a_site_leads_to_its_ready_pods() {
    let path =
        |path: &str, port: Value| json!({"path": path, "pathType": "Prefix", "backend": backend("a", port)});
    let paths = [path("/a", json!({"name": "http"})), path("/b", json!({"number": 82}))];
    let spec = json!({"ingressClassName": "kontiki", "defaultBackend": backend("b", json!({"number": 80})),
        "tls": [{"secretName": "cert", "hosts": ["a.io", "*.c.io"]}], "rules": [{"host": "a.io", "http": {"paths": paths}}]});
    let plan = plan(&[object("site", spec)]);
    for port in [80, 443] {
        let found = ["a.io/a/x", "a.io/b", "a.io/c", "b.io/", "x.c.io/"].map(|url| get(&plan, port, url));
        assert_eq!(found, ["a", "500", "b", "b", "b"]);
    }
    assert_eq!(plan.faults[0].message, "Service \"ns/a\" has no port 82");
    assert_eq!(
        ["a.io", "x.c.io", "b.io"].map(|host| certificate(&plan, host).is_some()),
        [true, true, false]
    );
    assert_eq!(
        ["a.io/", "b.io/"].map(|url| rule(&plan, 80, url).unwrap().behavior.redirects_to_tls),
        [true, false]
    );
}

#[test]
fn a_wildcard_certificate_redirects_only_hosts_with_tls() {
    let with_tls = |name: &str, url: &str, tls: Value| {
        let mut ingress = site(name, url, "a", &[]);
        Arc::make_mut(&mut ingress).spec.as_mut().unwrap().tls = serde_json::from_value(tls).unwrap();
        ingress
    };
    let plan = plan(&[
        with_tls("secure", "secure.a.io/", json!([{"secretName": "cert", "hosts": ["*.a.io"]}])),
        with_tls("path", "secure.a.io/path", Value::Null),
        with_tls("borrows", "borrows.a.io/", json!([{"hosts": ["borrows.a.io"]}])),
        with_tls("plain", "plain.a.io/", Value::Null),
        with_tls("wide", "*.b.io/", json!([{"secretName": "cert", "hosts": ["*.b.io"]}])),
        with_tls("covered", "covered.b.io/", Value::Null),
    ]);
    let urls = ["secure.a.io/", "secure.a.io/path", "borrows.a.io/", "plain.a.io/", "covered.b.io/"];
    assert_eq!(
        urls.map(|url| rule(&plan, 80, url).unwrap().behavior.redirects_to_tls),
        [true, true, true, false, true]
    );
}

#[test]
fn ingresses_of_other_controllers_are_ignored() {
    for class in [json!("nginx"), json!("gone"), Value::Null] {
        let spec = json!({"ingressClassName": class, "defaultBackend": backend("a", json!({"number": 80}))});
        assert!(plan(&[object("site", spec)]).ports.is_empty());
    }
}

#[test]
fn annotations_are_applied_or_reported() {
    let annotations = [
        ("ssl-redirect", "False"),
        ("proxy-body-size", "8m"),
        ("proxy-read-timeout", "3600"),
        ("proxy-send-timeout", "7200"),
        ("permanent-redirect", "https://example.com"),
        ("permanent-redirect-code", "308"),
        ("whitelist-source-range", "10.0.0.0/8, 192.0.2.1"),
        ("limit-rpm", "30"),
        ("enable-cors", "true"),
        ("auth-type", "basic"),
        ("auth-secret", "ns/users"),
        ("auth-url", "http://c.other.svc.cluster.local:81/check?from=$host"),
        ("backend-protocol", "FCGI"),
        ("proxy-buffering", "on"),
        ("enable-modsecurity", "false"),
    ];
    let plan = plan(&[site("site", "a.io/", "a", &annotations)]);
    let of = &rule(&plan, 80, "a.io/").unwrap().behavior;
    assert_eq!((of.refusal, of.redirects_to_tls, of.body_max), (None, false, Some(8 << 20)));
    assert_eq!([of.timeouts.response, of.timeouts.upload], [3600, 7200].map(Duration::from_secs).map(Some));
    assert_eq!(
        of.redirect,
        Some(Redirect { code: 308, to: RedirectTarget::Url("https://example.com".into()) })
    );
    assert_eq!(of.access.allowed, ["10.0.0.0/8", "192.0.2.1/32"].map(|range| range.parse().unwrap()));
    assert_eq!(of.access.limits.rates[1].map(|rate| (rate.interval.as_secs(), rate.burst)), Some((2, 150)));
    assert!(!of.cors.as_ref().unwrap().allows_credentials, "not to every site on the internet");
    assert_eq!(*of.access.basic.as_ref().unwrap().users, [("ann".into(), "hash".into())].into());
    let server = of.access.external.as_ref().unwrap();
    assert_eq!(server.service.as_ref().unwrap().backend.pods, ["10.0.0.3:81".parse().unwrap()]);
    assert_eq!((server.path.as_str(), reasons(&plan)), ("/check?from=$host", vec![IGNORED; 3]));
}

#[test]
fn an_unsupported_guard_fails_closed() {
    for annotations in [
        &[("whitelist-source-range", "10.0.0.0/8; 10.1.0.0/16")][..],
        &[("whitelist-source-range", "")],
        &[("whitelist-source-ranges", "10.0.0.0/8")],
        &[("denylist-source-range", "everybody")],
        &[("limit-rps", "many")],
        &[("proxy-body-size", "1 MB")],
        &[("auth-type", "digest"), ("auth-secret", "users")],
        &[("auth-type", "basic")],
        &[("auth-secret", "users")],
        &[("auth-type", "basic"), ("auth-secret", "gone")],
        &[("auth-type", "basic"), ("auth-secret", "cert")],
        &[("auth-type", "basic"), ("auth-secret", "other/users")],
        &[("auth-type", "basic"), ("auth-secret", "users"), ("ssl-passthrough", "true")],
        &[("auth-url", "login")],
        &[("auth-url", "http://login.io/$unknown")],
        &[("auth-url", "http://$http_x_server/")],
        &[("auth-url", "http://gone.ns.svc/")],
        &[("auth-tls-secret", "ns/ca")],
        &[("configuration-snippet", "deny all;")],
        &[("enable-modsecurity", "true")],
        &[("proxy-ssl-verify", "on")],
    ] {
        let plan = plan(&[site("open", "a.io/", "a", &[]), site("guarded", "b.io/", "a", annotations)]);
        assert_eq!(
            [get(&plan, 80, "b.io/"), get(&plan, 443, "b.io/"), get(&plan, 80, "a.io/")],
            ["503", "503", "a"],
            "{annotations:?}"
        );
        assert!(reasons(&plan).contains(&NOT_SERVED), "{annotations:?}");
    }
    let own_host = [("auth-url", "https://$host/oauth2/auth")];
    let plan = plan(&[site("exact", "a.io/", "a", &own_host), site("wide", "*.b.io/", "a", &own_host)]);
    assert_eq!([get(&plan, 80, "a.io/"), get(&plan, 80, "x.b.io/")], ["a", "503"]);
}

#[test]
fn a_guarded_path_that_cannot_be_read_does_not_fall_to_an_open_rule() {
    let guard = [("use-regex", "true"), ("whitelist-source-range", "10.0.0.0/8")];
    let plan = plan(&[site("open", "a.io/", "a", &[]), site("guarded", "a.io/admin/(?!login)", "a", &guard)]);
    assert_eq!(["a.io/Admin/users", "a.io/shop"].map(|url| get(&plan, 80, url)), ["503", "a"]);
}

#[test]
fn a_namespace_does_not_take_the_host_of_another() {
    for (own, theirs) in [("a.io/", "a.io/login"), ("*.x.io/", "a.x.io/login")] {
        let host = theirs.trim_end_matches("/login");
        let planned = |annotations| {
            plan(&[
                site("other/thief", theirs, "c", &[("share-hosts-with", "*")]),
                site("owner", own, "a", annotations),
            ])
        };
        for annotations in [&[][..], &[("share-hosts-with", "friend")]] {
            let plan = planned(annotations);
            assert_eq!(
                (get(&plan, 443, theirs), certificate(&plan, host)),
                ("a".into(), Some("ns/cert".into()))
            );
            assert_eq!(reasons(&plan), [NOT_SERVED]);
        }
        assert_eq!(get(&planned(&[("share-hosts-with", "friend, other")]), 443, theirs), "c");
    }
    // Listing another namespace's host only in `spec.tls` does not take over the host either.
    let mut plain = Arc::unwrap_or_clone(site("owner", "a.io/", "a", &[]));
    plain.spec.as_mut().unwrap().tls = None;
    let thief = object(
        "other/thief",
        json!({"ingressClassName": "kontiki", "tls": [{"hosts": ["a.io"], "secretName": "cert"}]}),
    );
    assert_eq!(certificate(&plan(&[Arc::new(plain), thief]), "a.io"), None);
}

#[test]
fn an_ingress_does_not_override_a_gateway() {
    let objects = gateway::Objects {
        classes: vec![read(
            json!({"metadata": {"name": "k"}, "spec": {"controllerName": gateway::CONTROLLER}}),
        )],
        gateways: vec![object(
            "gw",
            json!({"gatewayClassName": "k", "listeners": [{"name": "l", "protocol": "HTTP", "port": 80}]}),
        )],
        http_routes: vec![object(
            "r",
            json!({"parentRefs": [{"name": "gw"}], "hostnames": ["*.x.io"], "rules": [{"backendRefs": [{"name": "a", "port": 80}]}]}),
        )],
        ..gateway::Objects::default()
    };
    let mut plan = Plan::default();
    with_backends(|backends| plan.add_gateways(&objects, backends, &lookup));
    let plan = add(plan, &["a.x.io/", "y.io/", "/"].map(|url| site("other/site", url, "c", &[])));
    assert_eq!(["a.x.io/", "y.io/", "z.io/"].map(|url| get(&plan, 80, url)), ["a", "c", "404"]);
}

#[test]
fn canary_selection_takes_precedence_over_weight() {
    let planned = |weight: &str| {
        let canary = [
            ("canary", "true"),
            ("canary-by-header", "x-new"),
            ("canary-by-cookie", "new"),
            ("canary-weight", weight),
        ];
        plan(&[site("canary", "a.io/", "b", &canary), site("main", "a.io/", "a", &[("affinity", "cookie")])])
    };
    for (weight, asked, expect) in [
        ("49", &[][..], "a"),
        ("51", &[], "b"),
        ("0", &[("x-new", "always"), ("cookie", "new=never")], "b"),
        ("100", &[("x-new", "never")], "a"),
        ("0", &[("x-new", "maybe"), ("cookie", "a=b; new=always")], "b"),
    ] {
        assert_eq!(
            outcome(rule(&planned(weight), 80, "a.io/"), &headers(asked)),
            expect,
            "{weight} {asked:?}"
        );
    }
    let all = planned("100");
    let found = rule(&all, 80, "a.io/").unwrap();
    let cookie = found
        .behavior
        .affinity
        .as_ref()
        .unwrap()
        .set_cookie("10.0.0.1:80".parse().unwrap(), false, found)
        .unwrap();
    let mut asked = headers(&[("x-new", "always")]);
    asked.insert(http::header::COOKIE, cookie);
    assert_eq!(outcome(Some(found), &asked), "a", "its session goes on");

    let foreign = plan(&[
        site("main", "/", "a", &[]),
        site("other/canary", "/", "c", &[("canary", "true"), ("canary-weight", "100")]),
    ]);
    assert_eq!((get(&foreign, 80, "a.io/"), reasons(&foreign)), ("a".into(), vec![NOT_SERVED]));
}

#[test]
fn a_sign_in_page_that_cannot_be_used_does_not_close_the_site() {
    for (url, is_used) in [("https://sso.io/?rm=$request_method", true), ("https://sso.io/$unknown", false)] {
        let plan = plan(&[site(
            "site",
            "a.io/",
            "a",
            &[("auth-url", "https://$http_host/auth"), ("auth-signin", url)],
        )]);
        let of = &rule(&plan, 80, "a.io/").unwrap().behavior;
        let server = of.access.external.as_ref().unwrap();
        assert_eq!((of.refusal, server.host.as_str(), server.sign_in.is_some()), (None, "$host", is_used));
    }
}

#[test]
fn an_alias_has_all_rules_of_its_host_and_is_owned_like_one() {
    let names = [("server-alias", "b.io, *.c.io taken.io own.io"), ("from-to-www-redirect", "true")];
    let plan = plan(&[
        site("a-older/site", "taken.io/shop", "gone", &[]),
        site("admin", "a.io/admin", "b", &[("auth-url", "https://$host/auth")]),
        site("main", "a.io/", "a", &names),
        site("own", "own.io/", "b", &[]),
        site("solver", "www.a.io/.well-known/acme-challenge/x", "b", &[]),
        site("other/thief", "b.io/login", "c", &[]),
    ]);
    for (url, expect) in [
        ("b.io/login", "a"),
        ("b.io/admin", "b"),
        ("x.c.io/", "a"),
        ("x.c.io/admin", "503"),
        ("taken.io/", "404"),
        ("own.io/", "b"),
        ("www.a.io/.well-known/acme-challenge/x", "b"),
    ] {
        assert_eq!(get(&plan, 80, url), expect, "{url}");
    }
    assert!(!rule(&plan, 80, "b.io/admin").unwrap().behavior.access.is_open());
    let to = RedirectTarget::Parts { scheme: None, host: Some("a.io".into()), port: None, path: None };
    assert_eq!(rule(&plan, 80, "www.a.io/x").unwrap().behavior.redirect, Some(Redirect { code: 308, to }));
    assert_eq!(certificate(&plan, "b.io"), Some("ns/cert".into()));
}

#[test]
fn a_challenge_path_is_neither_guarded_nor_redirected() {
    let annotations = [("auth-url", "https://sso.io/"), ("rewrite-target", "https://b.io/$1")];
    for (url, is_plain) in [
        ("a.io/.well-known/acme-challenge/token", true),
        ("a.io/.well-known/acme-challenge", true),
        ("a.io/.well-known/other", false),
    ] {
        let plan = plan(&[site("site", url, "a", &annotations)]);
        let of = &rule(&plan, 80, url).unwrap().behavior;
        assert_eq!((of.access.is_open(), of.redirect.is_none()), (is_plain, is_plain), "{url}");
    }
}

#[test]
fn annotations_cannot_multiply_the_cost_of_a_request() {
    let one = |annotations: &[(&str, &str)]| plan(&[site("site", "a.io/", "a", annotations)]);
    let long = "https://a.io,".repeat(1000);
    let variables = format!("http://login.io/{}", "$arg_x".repeat(limits::URL_VARIABLES_MAX + 1));
    let names: Vec<String> = (0..=limits::AUTHENTICATION_HEADERS_MAX).map(|n| format!("x{n}")).collect();
    let (names, ranges, words) = (names.join(","), "0.0.0.0/0,".repeat(1000), "a,".repeat(1000));
    for annotations in [
        &[("enable-cors", "true"), ("cors-allow-origin", long.as_str())][..],
        &[("auth-url", variables.as_str())],
        &[("auth-url", "http://$host/"), ("auth-response-headers", names.as_str())],
    ] {
        assert_eq!(get(&one(annotations), 80, "a.io/"), "503", "{}", annotations[0].0);
    }
    let accepted = one(&[
        ("allowlist-source-range", ranges.as_str()),
        ("auth-url", "http://$host/"),
        ("auth-response-headers", words.as_str()),
        ("enable-cors", "true"),
        ("cors-allow-origin", words.as_str()),
        ("cors-allow-headers", "a, *, b"),
    ]);
    let of = &rule(&accepted, 80, "a.io/").unwrap().behavior;
    assert_eq!((of.refusal, of.access.external.as_ref().unwrap().response_headers.len()), (None, 1));
    assert!(of.cors.as_ref().unwrap().origins.is_empty());
    assert_eq!(of.cors.as_ref().unwrap().headers, ["a, b", "*"]);
}

#[test]
fn the_header_that_counts_loops_cannot_be_replaced() {
    for (names, expect) in [("X-User", "a"), ("X-User, CDN-Loop", "503"), ("cdn_loop", "503")] {
        let annotations = [("auth-url", "http://$host/"), ("auth-response-headers", names)];
        assert_eq!(get(&plan(&[site("site", "a.io/", "a", &annotations)]), 80, "a.io/"), expect, "{names}");
    }
}

#[test]
fn a_challenge_regex_matches_all_challenges_and_nothing_else() {
    let solver = site("solver", "a.io/.well-known/acme-challenge/(.*)|/admin", "b", &[("use-regex", "true")]);
    let plan = plan(&[site("site", "a.io/", "a", &[]), solver]);
    assert_eq!(
        ["a.io/.well-known/acme-challenge/x", "a.io/admin"].map(|url| get(&plan, 80, url)),
        ["b", "a"]
    );
}

#[test]
fn a_path_of_no_standard_type_is_a_string_prefix_only_with_access_controls() {
    let paths = [("/loose", "ImplementationSpecific", "a", 80), ("/dir/", "ImplementationSpecific", "b", 80)];
    for (annotation, expect) in [
        (("proxy-body-size", "1m"), ["a", "404", "b", "404"]),
        (("allowlist-source-range", "10.0.0.0/8"), ["a", "a", "b", "404"]),
    ] {
        let plan = plan(&[with_spec("site", rules(&paths), &[annotation])]);
        let urls = ["a.io/loose/x", "a.io/loosely", "a.io/dir", "a.io/dirty"];
        assert_eq!(urls.map(|url| get(&plan, 80, url)), expect, "{annotation:?}");
    }
}

#[test]
fn a_trusted_namespace_may_add_paths_to_any_host() {
    let sites = [site("owner", "a.io/", "a", &[]), site("other/solver", "a.io/token", "c", &[])];
    for (trusted, backend) in [("friend, *", "a"), ("friend, other", "c")] {
        let plan = add(Plan { claims: Claims::default().trusting(trusted), ..Plan::default() }, &sites);
        assert_eq!(get(&plan, 80, "a.io/token"), backend);
        let is_reported =
            plan.faults.iter().any(|fault| fault.message.contains("other to trusted-namespaces"));
        let access = HostAccess::new(&plan.claims);
        assert_eq!([is_reported, access.refuses_all(&sites[1])], [backend == "a"; 2]);
        assert!(!access.refuses_all(&sites[0]));
    }
}

/// An Ingress with several paths on one host, and without a certificate.
fn with_paths(key: &str, host: &str, paths: &[&str], annotations: &[(&str, &str)]) -> Ingress {
    let path =
        |path| json!({"path": path, "pathType": "Prefix", "backend": backend("a", json!({"number": 80}))});
    let rules = json!([{"host": host, "http": {"paths": paths.iter().map(path).collect::<Vec<_>>()}}]);
    let spec = read(json!({"ingressClassName": "kontiki", "rules": rules}));
    Ingress { spec: Arc::into_inner(spec), ..Arc::unwrap_or_clone(site(key, "/", "a", annotations)) }
}

#[test]
fn annotations_are_not_copied_for_each_path() {
    for paths in [["/a", "/b"], ["/.well-known/acme-challenge/a", "/.well-known/acme-challenge/b"]] {
        let canary = with_paths("canary", "a.io", &paths, &[("canary", "true")]);
        let plan = plan(&[with_paths("main", "a.io", &paths, &[]).into(), canary.into()]);
        let [a, b] = paths.map(|path| rule(&plan, 80, &format!("a.io{path}")).unwrap());
        assert!(Arc::ptr_eq(&a.behavior, &b.behavior));
        assert!(Arc::ptr_eq(&a.canary.as_ref().unwrap().0, &b.canary.as_ref().unwrap().0));
    }
}

#[test]
fn passwords_are_not_copied_for_each_ingress() {
    let secret = lookup(&Source::Secret(("ns".into(), "users".into())));
    let [first, second, map] = ["auth-file", "auth-file", "auth-map"].map(|kind| {
        let annotations = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-secret-type", kind)];
        let ingress = site("site", "a.io/", "a", &annotations);
        let site = with_backends(|all| {
            Site::read(
                &ingress,
                &HashSet::new(),
                all,
                &|_| secret.clone(),
                &mut Default::default(),
                &mut Default::default(),
            )
        });
        site.settings.behavior.access.basic.unwrap()
    });
    assert!(Arc::ptr_eq(&first.users, &second.users));
    assert_ne!(first.users, map.users);
}

#[test]
fn a_huge_path_is_not_copied_to_many_hosts() {
    let hosts: Vec<_> = (0..512).map(|number| format!("h{number}.io")).collect();
    let huge = limits::RULES_MAX * limits::RULE_TEXT_BYTES / hosts.len();
    for (length, is_served) in [(1000, true), (huge, false)] {
        let path = format!("/{}", "a".repeat(length));
        let aliased = with_paths("site", "a.io", &[&path], &[("server-alias", &hosts.join(","))]);
        let mut hostless = with_paths("site", "", &[&path], &[]);
        let tls = hosts.iter().map(|host| Arc::into_inner(read(json!({"hosts": [host]}))));
        hostless.spec.as_mut().unwrap().tls = tls.collect();
        for ingress in [aliased, hostless] {
            let plan = plan(&[ingress.into()]);
            assert_eq!(plan.ports[&80].listeners.get(hosts.last().unwrap()).is_some(), is_served);
            assert_eq!(plan.faults.is_empty(), is_served);
        }
    }
}

#[test]
fn the_ingresses_of_a_namespace_share_a_limit_on_copies() {
    for is_alias in [true, false] {
        let sites = [("ns/a", "a.io"), ("ns/b", "b.io"), ("other/c", "c.io")];
        let ingresses = sites.map(|(key, host)| {
            if is_alias {
                return site(key, &format!("main.{host}/"), "a", &[("server-alias", host)]);
            }
            let mut hostless = with_paths(key, "", &["/"], &[]);
            hostless.spec.as_mut().unwrap().tls = Arc::into_inner(read(json!([{"hosts": [host]}])));
            hostless.into()
        });
        let mut plan = Plan::default();
        assert!(plan.copies.spend("ns", limits::NAMESPACE_COPIES_MAX - 1));
        let plan = add(add(plan, &ingresses), &[site("plain", "d.io/", "a", &[])]);
        assert_eq!(sites.map(|(_, host)| plan.ports[&80].listeners.get(host).is_some()), [true, false, true]);
        assert_eq!(plan.faults.iter().filter(|fault| fault.message.contains("too many rules")).count(), 1);
        assert!(certificate(&plan, "d.io").is_some());
    }
}

/// An Ingress of our class with this spec.
fn with_spec(key: &str, mut spec: Value, annotations: &[(&str, &str)]) -> Arc<Ingress> {
    spec["ingressClassName"] = "kontiki".into();
    let spec = Arc::into_inner(read(spec));
    Arc::new(Ingress { spec, ..Arc::unwrap_or_clone(site(key, "/", "a", annotations)) })
}

/// The rules for `a.io`, each given as a path, its type, a Service and a port.
fn rules(paths: &[(&str, &str, &str, u16)]) -> Value {
    let paths = paths.iter().map(|(path, kind, service, port)| {
        json!({"path": path, "pathType": kind, "backend": backend(service, json!({"number": port}))})
    });
    json!({"rules": [{"host": "a.io", "http": {"paths": paths.collect::<Vec<_>>()}}]})
}

#[test]
fn a_default_backend_yields_to_newer_rules() {
    let default = |service| backend(service, json!({"number": 80}));
    let plan = plan(&[
        with_spec(
            "1",
            json!({"defaultBackend": default("a"), "rules": [{"host": "a.io"}, {"host": "b.io"}]}),
            &[],
        ),
        site("2", "a.io/", "b", &[]),
        with_spec("3", json!({"defaultBackend": default("b")}), &[]),
    ]);
    assert_eq!(["a.io/x", "b.io/x", "c.io/x"].map(|url| get(&plan, 80, url)), ["b", "a", "b"]);
}

#[test]
fn redirects_apply_to_paths_that_the_ingress_does_not_list() {
    let plan = plan(&[
        site("1", "a.io/", "b", &[]),
        site("2", "a.io/app", "a", &[("app-root", "/app")]),
        with_spec("3", json!({"rules": [{"host": "old.io"}]}), &[("permanent-redirect", "https://a.io")]),
        site("4", "b.io/x", "a", &[("temporal-redirect", "https://a.io"), ("temporal-redirect-code", "308")]),
    ]);
    let code = |url| rule(&plan, 80, url).unwrap().behavior.redirect.as_ref().map(|to| to.code);
    assert_eq!(["a.io/", "a.io/x", "old.io/x", "b.io/y"].map(code), [Some(302), None, Some(301), Some(302)]);
}

#[test]
fn a_path_that_equals_the_rewrite_target_is_not_rewritten() {
    let paths = rules(&[("/", "Prefix", "a", 80), ("/b", "Prefix", "b", 80)]);
    let plan = plan(&[with_spec("site", paths, &[("rewrite-target", "/")])]);
    let is_rewritten = |url| rule(&plan, 80, url).unwrap().behavior.rewrite.is_some();
    assert_eq!(["a.io/style.css", "a.io/b/x"].map(is_rewritten), [false, true]);
}

#[test]
fn one_ingress_enables_regular_expressions_for_its_host() {
    for (annotation, expect) in
        [(("use-regex", "true"), "b"), (("rewrite-target", "/new"), "b"), (("rewrite-target", "/"), "a")]
    {
        let admin = with_spec("admin", rules(&[("/v[0-9]/admin", "ImplementationSpecific", "b", 80)]), &[]);
        let plan = plan(&[site("site", "a.io/", "a", &[annotation]), admin]);
        assert_eq!(get(&plan, 80, "a.io/v1/admin"), expect, "{annotation:?}");
    }
}

#[test]
fn a_backend_may_name_the_target_port() {
    let plan = plan(&[with_spec("site", rules(&[("/", "Prefix", "a", 8081)]), &[])]);
    let pods = &rule(&plan, 80, "a.io/").unwrap().backends.pick(0).unwrap().backend.pods;
    assert_eq!(*pods, ["10.0.0.1:81".parse().unwrap()]);
}

#[test]
fn a_certificate_serves_the_unlisted_hosts_that_it_is_valid_for() {
    let tls = json!([{"secretName": "cert", "hosts": ["b.io"]}]);
    let plan =
        plan(&[with_spec("site", json!({"tls": tls, "rules": [{"host": "a.io"}, {"host": "c.io"}]}), &[])]);
    assert_eq!(["a.io", "c.io"].map(|host| certificate(&plan, host).is_some()), [true, false]);
}

#[test]
fn passthrough_connections_go_to_the_root_path() {
    let paths = rules(&[("/api", "Prefix", "b", 80), ("/", "Prefix", "a", 80)]);
    let plan = plan(&[with_spec("site", paths, &[("ssl-passthrough", "true"), ("app-root", "/api")])]);
    let table = &plan.ports[&443].listeners.nearest("a.io").unwrap().table;
    assert_eq!(outcome(table.for_connection("a.io"), &headers(&[])), "a");
}

#[test]
fn a_canary_uses_the_protocol_of_the_primary_rule_with_its_path_type() {
    let main = rules(&[("/x", "Exact", "a", 80), ("/x", "Prefix", "a", 80)]);
    let canary = [
        ("canary", "true"),
        ("canary-weight-total", "10"),
        ("canary-by-header", "x-new"),
        ("canary-by-header-value", ""),
    ];
    let plan = plan(&[
        with_spec("main", main, &[("backend-protocol", "GRPCS")]),
        site("new", "a.io/x", "b", &canary),
    ]);
    assert!(rule(&plan, 80, "a.io/x").unwrap().canary.is_none());
    let (canary, target) = rule(&plan, 80, "a.io/x/y").unwrap().canary.as_deref().unwrap();
    assert!(target.speaks_http2 && target.tls.is_some());
    assert_eq!(
        (canary.weight.denominator, canary.is_requested(&headers(&[("x-new", "always")]))),
        (100, Some(true))
    );
}

#[test]
fn a_session_cookie_has_the_path_of_its_rule() {
    for (annotation, expect) in [
        (("ssl-redirect", "true"), "; Path=/shop;"),
        (("session-cookie-path", "/x"), "; Path=/x;"),
        (("use-regex", "true"), "; Path=/shop;"),
    ] {
        let plan = plan(&[site("site", "a.io/shop", "a", &[("affinity", "cookie"), annotation])]);
        let found = rule(&plan, 80, "a.io/shop").unwrap();
        let affinity = found.behavior.affinity.as_ref().unwrap();
        let cookie = affinity.set_cookie("10.0.0.1:80".parse().unwrap(), false, found).unwrap();
        assert!(cookie.to_str().unwrap().contains(expect), "{cookie:?}");
    }
}

#[test]
fn only_the_whole_name_counts_as_the_sign_in_parameter() {
    for (query, is_added) in [("?rd=x", false), ("?a=1&rd=x", false), ("?board=1", true)] {
        let url = format!("https://sso.io/{query}");
        let plan =
            plan(&[site("site", "a.io/", "a", &[("auth-url", "https://sso.io/"), ("auth-signin", &url)])]);
        let server = rule(&plan, 80, "a.io/").unwrap().behavior.access.external.as_ref().unwrap();
        assert_eq!(server.sign_in.as_ref() != Some(&url), is_added, "{query}");
    }
}

#[test]
fn cors_follows_ingress_nginx() {
    for (allowed, asked, expect) in [
        ("*", &[][..], Some("*")),
        ("https://*.b.io", &[("origin", "https://x.b.io")], Some("https://x.b.io")),
        ("https://*.b.io", &[("origin", "https://y.x.b.io")], None),
        ("https://b.io, null", &[("origin", "null")], Some("null")),
    ] {
        let plan =
            plan(&[site("site", "a.io/", "a", &[("enable-cors", "true"), ("cors-allow-origin", allowed)])]);
        let (cors, asked) =
            (rule(&plan, 80, "a.io/").unwrap().behavior.cors.as_ref().unwrap(), headers(asked));
        let granted = cors.grant(&http::Method::GET, &asked);
        assert_eq!(granted.get("access-control-allow-origin").map(|origin| origin.to_str().unwrap()), expect);
        assert_eq!(granted.contains_key("access-control-allow-methods"), expect.is_some(), "{allowed}");
        assert_eq!(cors.handles(&http::Method::OPTIONS, &asked), expect.is_some(), "{allowed}");
    }
}

#[test]
fn annotations_without_an_effect_on_access_do_not_close_the_site() {
    for (annotation, expect) in [
        (("configuration-snippet", "\n"), "a"),
        (("proxy-body-size", ""), "a"),
        (("limit-rps", ""), "a"),
        (("denylist-source-range", ""), "a"),
        (("canary", ""), "a"),
        (("auth-request-redirect", "/home"), "a"),
        (("auth-url", ""), "503"),
    ] {
        assert_eq!(
            get(&plan(&[site("site", "a.io/", "a", &[annotation])]), 80, "a.io/"),
            expect,
            "{annotation:?}"
        );
    }
}

#[test]
fn a_literal_path_precedes_a_catch_all_of_equal_length() {
    for path in ["a.io/docs", "a.io/api/"] {
        let plan = plan(&[site("1", "a.io/(.*)", "a", &[("use-regex", "true")]), site("2", path, "b", &[])]);
        assert_eq!(get(&plan, 80, path), "b", "{path}");
    }
}

#[test]
fn unlisted_paths_are_redirected_to_https_and_guarded() {
    let plan = plan(&[site("site", "a.io/app", "a", &[("allowlist-source-range", "10.0.0.0/8")])]);
    let of = &rule(&plan, 80, "a.io/").unwrap().behavior;
    assert_eq!(
        (get(&plan, 80, "a.io/"), of.redirects_to_tls, of.access.is_open()),
        ("404".into(), true, false)
    );
}

#[test]
fn only_rewritten_paths_get_a_forwarded_prefix() {
    for (target, expect) in [("", 0), ("/app", 0), ("/", 1)] {
        let plan = plan(&[site(
            "site",
            "a.io/app",
            "a",
            &[("x-forwarded-prefix", "/app"), ("rewrite-target", target)],
        )]);
        assert_eq!(rule(&plan, 80, "a.io/app").unwrap().behavior.request_templates.len(), expect, "{target}");
    }
}

#[test]
fn a_negative_cors_age_disables_caching() {
    let plan = plan(&[site("site", "a.io/", "a", &[("enable-cors", "true"), ("cors-max-age", "-1")])]);
    assert_eq!(rule(&plan, 80, "a.io/").unwrap().behavior.cors.as_ref().unwrap().max_age_seconds, 0);
}

#[test]
fn a_canary_may_repeat_the_aliases_of_its_primary() {
    let alias = ("server-alias", "b.io");
    let canary = [alias, ("canary", "true"), ("canary-weight", "100")];
    let plan = plan(&[site("canary", "a.io/", "b", &canary), site("main", "a.io/", "a", &[alias])]);
    assert_eq!((get(&plan, 80, "b.io/"), plan.faults.len()), ("b".into(), 0));
}

#[test]
fn a_regex_matches_characters_that_clients_encode() {
    for (path, request) in [
        ("/bücher(/|$)(.*)", "/b%C3%BCcher/1"),
        ("/café?$", "/caf"),
        ("/my docs", "/my%20docs"),
        (r"/my\ docs", "/my%20docs"),
        ("/[^ ]+ x", "/20%20x"),
    ] {
        let plan = plan(&[site("site", &format!("a.io{path}"), "a", &[("use-regex", "true")])]);
        assert_eq!(get(&plan, 80, &format!("a.io{request}")), "a", "{path}");
    }
}

#[test]
fn a_session_cookie_for_a_regex_covers_the_host() {
    let plan = plan(&[site("site", "a.io/shop.*", "a", &[("affinity", "cookie"), ("use-regex", "true")])]);
    let found = rule(&plan, 80, "a.io/shop").unwrap();
    let affinity = found.behavior.affinity.as_ref().unwrap();
    let cookie = affinity.set_cookie("10.0.0.1:80".parse().unwrap(), false, found).unwrap();
    assert!(cookie.to_str().unwrap().contains("; Path=/;"), "{cookie:?}");
}

#[test]
fn a_session_also_applies_to_other_ingresses_of_its_service() {
    let plan = plan(&[
        site("pages", "a.io/", "a", &[("affinity", "cookie")]),
        site("socket", "a.io/socket", "a", &[]),
        site("shop", "a.io/shop", "b", &[]),
    ]);
    let follows = |url| rule(&plan, 80, url).unwrap().affinity().is_some();
    assert_eq!(["a.io/", "a.io/socket", "a.io/shop"].map(follows), [true, true, false]);
}

#[test]
fn a_canary_gives_its_host_no_certificate_and_no_regular_expressions() {
    let mut main = with_spec("main", rules(&[("/v1.0", "ImplementationSpecific", "a", 80)]), &[]);
    Arc::make_mut(&mut main).spec.as_mut().unwrap().tls = None;
    let plan = plan(&[main, site("new", "a.io/v1.0", "b", &[("canary", "true"), ("use-regex", "true")])]);
    assert!(rule(&plan, 80, "a.io/v1.0").unwrap().path.literal().is_some());
    assert_eq!(certificate(&plan, "a.io"), None);
}

#[test]
fn a_rewrite_target_may_name_a_group_of_its_paths() {
    for (target, is_rewritten) in [("/$rest", true), ("/$other", false)] {
        let plan = plan(&[site("site", "a.io/app/(?<rest>.*)", "a", &[("rewrite-target", target)])]);
        assert_eq!(rule(&plan, 80, "a.io/app/x").unwrap().behavior.rewrite.is_some(), is_rewritten);
    }
}
