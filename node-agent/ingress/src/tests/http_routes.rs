//! Filters, timeouts and retries of HTTPRoutes.

use routes::gateway::kinds::{GRPCRoute, HTTPRoute};

use super::*;

/// Creates an HTTPRoute with these rules and waits until it is served.
async fn serve(site: &Site, mut rules: Vec<Value>) {
    rules.push(json!({"matches": [{"path": {"value": "/ready"}}], "backendRefs": to("web")}));
    site.gateway(json!([{"name": "web", "protocol": "HTTP", "port": PLAIN}]), Value::Null).await;
    site.route::<HTTPRoute>("web", rules.into()).await;
    site.until("a.io/ready", 200).await;
}

/// Builds a rule that routes `path` to `web`.
fn at(path: &str, field: &str, value: Value) -> Value {
    let mut rule = json!({"matches": [{"path": {"value": path}}], "backendRefs": to("web")});
    rule[field] = value;
    rule
}

#[tokio::test]
async fn mirrors_get_copies_and_are_not_waited_for() {
    let site = Site::start().await;
    let [never, first, second, web] =
        [site.pod("never").await, site.pod("first").await, site.pod("second").await, site.pod("web").await];
    let mirror = |name: &str, percent: u8| json!({"type": "RequestMirror", "requestMirror": {"backendRef": to(name)[0], "percent": percent}});
    // This backend accepts connections but never reads from them.
    let deaf = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.service("deaf", &[deaf.local_addr().unwrap().port()]).await;
    let filters =
        json!([mirror("never", 0), mirror("deaf", 100), mirror("first", 100), mirror("second", 100)]);
    serve(&site, vec![at("/copied", "filters", filters)]).await;
    for (body, method) in [("", "GET"), (&"x".repeat(20_000), "POST")] {
        let path = format!("/copied/{method}");
        let got = site.fetch(get(&format!("a.io{path}")).method(method), body).await;
        assert_eq!(json!([got.pod["pod"], got.pod["length"]]), json!([web.port, body.len()]));
        for pod in [&first, &second] {
            let copy = eventually("a copy", async || {
                pod.seen.lock().iter().find(|seen| seen["uri"] == path).cloned()
            })
            .await;
            assert_eq!(copy["length"], body.len());
        }
    }
    assert!(never.seen.lock().is_empty());
}

#[tokio::test]
async fn a_mirror_gets_the_share_of_requests_that_its_filter_names() {
    const REQUESTS: usize = 1000;
    let site = Site::start().await;
    // Each range spans eight standard deviations on either side, so the test fails by chance less than once
    // in 10^13 runs.
    let shares = [
        ("fifth", json!({"percent": 20}), 98..=302),
        ("half", json!({"fraction": {"numerator": 50}}), 373..=627),
        ("most", json!({"fraction": {"numerator": 4, "denominator": 5}}), 698..=902),
        ("all", json!({}), REQUESTS..=REQUESTS),
    ];
    let (mut filters, mut mirrors) = (Vec::new(), Vec::new());
    for (name, mut mirror, expect) in shares {
        mirror["backendRef"] = to(name)[0].take();
        filters.push(json!({"type": "RequestMirror", "requestMirror": mirror}));
        mirrors.push((name, site.pod(name).await, expect));
    }
    site.pod("web").await;
    serve(&site, vec![at("/copied", "filters", filters.into())]).await;
    let mut connection = Connection::plain(site.at(PLAIN)).await.unwrap();
    for _ in 0..REQUESTS {
        assert_eq!(connection.code("a.io/copied").await, Some(200));
    }
    // Check the 100% mirror first: once it has every request, the others have nearly all of theirs.
    for (name, pod, expect) in mirrors.iter().rev() {
        let enough = async || Some(pod.seen.lock().len()).filter(|count| count >= expect.start());
        let count = eventually(name, enough).await;
        assert!(expect.contains(&count), "{name}: {count}");
    }
}

#[tokio::test]
async fn timeouts_and_retries_follow_the_rule() {
    let site = Site::start().await;
    let pod = site.pod("web").await;
    let retry = |attempts: u8| json!({"codes": [503], "attempts": attempts, "backoff": "1ms"});
    let mut patient = at("/patient", "retry", retry(9));
    patient["timeouts"] = json!({"backendRequest": "2s"});
    let mut bounded = at("/bounded", "retry", retry(9));
    bounded["timeouts"] = json!({"request": "50ms"});
    let rules = vec![
        at("/request", "timeouts", json!({"request": "50ms"})),
        at("/backend", "timeouts", json!({"backendRequest": "50ms"})),
        at("/unlimited", "timeouts", json!({"request": "0s"})),
        at("/twice", "retry", retry(2)),
        at("/once", "retry", retry(1)),
        patient,
        bounded,
    ];
    serve(&site, rules).await;
    for (path, code, tries) in [
        ("/request/hang", 504, 0..=1),
        ("/backend/hang", 504, 0..=1),
        ("/bounded/hang", 504, 0..=1),
        ("/unlimited/fail-twice", 503, 1..=1),
        ("/unlimited/break-once", 502, 1..=1),
        ("/twice/fail-twice", 200, 3..=3),
        ("/once/fail-twice", 503, 2..=2),
        ("/once/break-once", 200, 2..=2),
        ("/patient/hang-once", 200, 2..=10),
    ] {
        assert_eq!(site.fetch(get(&format!("a.io{path}")).method("POST"), "body").await.code, code, "{path}");
        let seen = pod.seen.lock().iter().filter(|seen| seen["uri"] == path && seen["length"] == 4).count();
        assert!(tries.contains(&seen), "{path}: {seen}");
    }
}

#[tokio::test]
async fn cors_headers_name_the_allowed_origins() {
    let site = Site::start().await;
    site.pod("web").await;
    let cors = json!({"allowOrigins": ["https://*.b.io"], "allowMethods": ["PUT"], "allowCredentials": true, "exposeHeaders": ["x-id"]});
    serve(&site, vec![at("/api", "filters", json!([{"type": "CORS", "cors": cors}]))]).await;
    for (origin, granted) in [("https://www.b.io", "https://www.b.io"), ("https://evil.io", "")] {
        let preflight = get("a.io/api").method("OPTIONS").header("access-control-request-method", "PUT");
        let got = site.fetch(preflight.header("origin", origin), "").await;
        assert_eq!(
            (got.code, got.header("access-control-allow-origin"), &got.pod),
            (204, granted, &Value::Null)
        );
        assert_eq!(got.header("access-control-allow-methods") == "PUT", !granted.is_empty());
        let got = site.fetch(get("a.io/api").header("origin", origin), "").await;
        assert_eq!(
            (got.code, got.header("access-control-allow-origin"), got.header("vary")),
            (200, granted, "Origin")
        );
    }
}

#[tokio::test]
async fn each_backend_adds_its_filters_to_those_of_the_rule() {
    let site = Site::start().await;
    let (new, web) = (site.pod("new").await, site.pod("web").await);
    let add = |value: &str| json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"add": [{"name": "x-by", "value": value}]}});
    let backend = |name: &str| json!({"name": name, "port": 80, "filters": [add(name)]});
    let mut rule = at(
        "/split",
        "backendRefs",
        json!([backend("web"), backend("new"), {"name": "gone", "port": 80, "weight": 0}]),
    );
    rule["filters"] = json!([add("rule")]);
    serve(&site, vec![rule, at("/nobody", "backendRefs", json!([]))]).await;
    for (pod, expect) in [(web, "rule,web"), (new, "rule,new")] {
        let attempt = async || {
            let got = site.fetch(get("a.io/split"), "").await;
            assert_eq!(got.code, 200);
            (got.pod["pod"] == pod.port).then_some(got)
        };
        assert_eq!(eventually(expect, attempt).await.pod["x-by"], expect);
    }
    assert_eq!(site.fetch(get("a.io/nobody"), "").await.code, 500);
}

#[tokio::test]
async fn a_redirect_changes_the_parts_that_it_names() {
    let site = Site::start().await;
    site.pod("web").await;
    let whole = json!({"type": "ReplaceFullPath", "replaceFullPath": "/new"});
    let prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"});
    let cases = [
        (json!({"hostname": "b.io"}), 302, format!("http://b.io:{PLAIN}/0/x")),
        (json!({"scheme": "https", "statusCode": 301}), 301, "https://a.io/1/x".into()),
        (json!({"scheme": "https", "port": 8443, "statusCode": 303}), 303, "https://a.io:8443/2/x".into()),
        (json!({"port": 80, "path": whole, "statusCode": 307}), 307, "http://a.io/new".into()),
        (json!({"port": 81, "path": prefix, "statusCode": 308}), 308, "http://a.io:81/new/x".into()),
    ];
    let rules = cases.iter().enumerate().map(|(number, (to, ..))| {
        at(&format!("/{number}"), "filters", json!([{"type": "RequestRedirect", "requestRedirect": to}]))
    });
    serve(&site, rules.collect()).await;
    for (number, (_, code, location)) in cases.iter().enumerate() {
        let got = site.fetch(get(&format!("a.io/{number}/x")), "").await;
        assert_eq!((got.code, got.header("location")), (*code, location.as_str()));
    }
}

#[tokio::test]
async fn hosts_paths_and_headers_are_changed_on_the_way() {
    let site = Site::start().await;
    site.pod("web").await;
    let changes = |set: &str, add: &str, remove: &str| json!({"set": [{"name": set, "value": "set"}], "add": [{"name": add, "value": "added"}], "remove": [remove]});
    let filters = |path: Value| {
        json!([
            {"type": "URLRewrite", "urlRewrite": {"hostname": "b.io", "path": path}},
            {"type": "RequestHeaderModifier", "requestHeaderModifier": changes("X-Set", "X-Add", "X-Remove")},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": changes("X-User", "X-New", "Set-Cookie")},
        ])
    };
    let rules = vec![
        at("/whole", "filters", filters(json!({"type": "ReplaceFullPath", "replaceFullPath": "/new/login"}))),
        at("/prefix", "filters", filters(json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}))),
    ];
    serve(&site, rules).await;
    for (url, uri) in [("a.io/whole/x", "/new/login"), ("a.io/prefix/login", "/login")] {
        let request = get(url).header("authorization", "good");
        let got = site
            .fetch(request.header("x-set", "own").header("x-add", "own").header("x-remove", "own"), "")
            .await;
        let seen = ["host", "uri", "x-set", "x-add", "x-remove"]
            .map(|name| got.pod[name].as_str().unwrap_or_default());
        assert_eq!(seen, ["b.io", uri, "set", "own,added", ""]);
        assert_eq!(["x-user", "x-new", "set-cookie"].map(|name| got.header(name)), ["set", "added", ""]);
    }
}

#[tokio::test]
async fn the_service_or_route_kind_selects_http2_for_backends() {
    let site = Site::start().await;
    site.pod("web").await;
    site.pod("h2c").await;
    let port = json!({"name": "tcp", "port": 80, "appProtocol": "kubernetes.io/h2c"});
    site.put::<Service>("h2c", json!({"spec": {"clusterIP": "None", "ports": [port]}})).await;
    serve(&site, vec![at("/h2c", "backendRefs", to("h2c"))]).await;
    let rule = json!({"matches": [{"method": {"service": "shop.Cart"}}], "backendRefs": to("web")});
    site.route::<GRPCRoute>("web", json!([rule])).await;
    for (path, version) in [("/ready", "HTTP/1.1"), ("/h2c", "HTTP/2.0"), ("/shop.Cart/Add", "HTTP/2.0")] {
        let attempt = async || {
            let got = site.fetch(get(&format!("a.io{path}")).method("POST"), "").await;
            (got.pod["version"] == version).then_some(())
        };
        eventually(path, attempt).await;
    }
}

#[tokio::test]
async fn a_gateway_behind_its_service_names_the_port_that_clients_dial() {
    let site = Site::start().await;
    site.pod("web").await;
    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": 8080}]);
    let spec =
        json!({"gatewayClassName": "k", "listeners": listeners, "addresses": [{"value": "192.0.2.1"}]});
    site.put::<Gateway>("gw", json!({"spec": spec})).await;
    let owner =
        client::refs::controller_reference(&site.api.namespaced::<Gateway>("ns").get("gw").await.unwrap());
    let (label, value) = routes::gateway::SERVICE_LABEL;
    let metadata = json!({"labels": {label: value}, "ownerReferences": [owner]});
    site.put::<Service>(
        "gw-k",
        json!({"metadata": metadata, "spec": {"ports": [{"port": 8080, "nodePort": PLAIN}]}}),
    )
    .await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
    assert_eq!(site.until("a.io/", 200).await.pod["x-forwarded-port"], "8080");
}
