//! Ingresses and their annotations.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Event;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::*;

/// A port with no listener.
const DEAD: u16 = 1;

#[tokio::test]
async fn requests_are_routed_to_current_pods() {
    let site = Site::start().await;
    site.ingress("lost", "b.io/", "missing", &[]).await;
    site.until("b.io/", 503).await;
    site.service("web", &[]).await;
    site.ingress("web", "a.io/app", "web", &[]).await;
    site.until("a.io/app/x", 503).await;
    let (first, second) = (Pod::start(None).await, Pod::start(None).await);
    site.service("web", &[DEAD, first.port, second.port]).await;
    assert_eq!(site.until("a.io/app/x?y=z", 200).await.pod["uri"], "/app/x?y=z");
    let mut seen = BTreeSet::new();
    eventually("both pods", async || {
        // Requests for the dead pod fail over to another.
        let got = site.fetch(get("a.io:80/app"), "").await;
        assert_eq!(got.code, 200);
        seen.insert(got.pod["pod"].to_string());
        (seen.len() == 2).then_some(())
    })
    .await;

    assert_eq!(site.fetch(get("a.io/other"), "").await.code, 404);
    assert_eq!(site.fetch(get("elsewhere/app"), "").await.code, 404);
    for line in
        [r#"requests_total{kind="Ingress",namespace="ns",name="web",code="200"} "#, r#"name="",code="404"} "#]
    {
        site.counts(line).await;
    }
}

#[tokio::test]
async fn a_failed_request_is_retried_only_if_safe() {
    let site = Site::with_ingress(&[]).await;
    site.until("a.io/", 200).await;
    for (method, body, expect) in [("GET", "", 200), ("PUT", "body", 200), ("POST", "", 502)] {
        assert_eq!(
            site.fetch(get(&format!("a.io/{method}/break-once")).method(method), body).await.code,
            expect
        );
    }
}

#[tokio::test]
async fn annotations_take_effect_or_are_reported_in_an_event() {
    let site = Site::start().await;
    site.pod("web").await;
    let annotations = [
        ("proxy-body-size", "4"),
        ("rewrite-target", "/new/$2"),
        ("backend-protocol", "GRPC"),
        ("proxy-buffering", "on"),
        ("x-forwarded-prefix", "/$namespace$1"),
    ];
    site.ingress("web", "a.io/app(/|$)(.*)", "web", &annotations).await;
    let seen = site.until("a.io/app/x?q", 200).await.pod;
    assert_eq!((&seen["uri"], &seen["version"]), (&json!("/new/x?q"), &json!("HTTP/2.0")));
    assert_eq!(seen["x-forwarded-prefix"], "/ns/");
    assert_eq!(site.fetch(get("a.io/app").method("PUT"), "four").await.pod["length"], 4);
    assert_eq!(site.fetch(get("a.io/app").method("PUT"), "fives").await.code, 413);
    let chunked = get("a.io/app").method("PUT").header("transfer-encoding", "chunked");
    assert_eq!(site.fetch(chunked, "fives").await.code, 413);
    let is_named = |event: &Event| {
        event.reason.as_deref() == Some("AnnotationIgnored")
            && event.message.as_ref().unwrap().contains("proxy-buffering")
    };
    eventually("an event", async || {
        site.api.namespaced::<Event>("ns").list().await.unwrap().into_iter().find(is_named)
    })
    .await;
}

#[tokio::test]
async fn a_connection_can_be_upgraded() {
    let site = Site::with_ingress(&[]).await;
    site.until("a.io/", 200).await;
    let mut stream = TcpStream::connect(site.at(PLAIN)).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a.io\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await
        .unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(stream.read_u8().await.unwrap());
    }
    assert!(response.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&response));
    site.ingress("web", "b.io/", "web", &[]).await;
    site.until("b.io/", 200).await;
    stream.write_u32(7).await.unwrap();
    assert_eq!(stream.read_u32().await.unwrap(), 7, "it outlives its rule");
}

#[tokio::test]
async fn a_cookie_pins_a_client_while_its_pod_exists() {
    let site = Site::start().await;
    let pods = [Pod::start(None).await.port, Pod::start(None).await.port];
    site.service("web", &pods).await;
    site.ingress(
        "web",
        "a.io/",
        "web",
        &[("affinity", "cookie"), ("session-cookie-name", "route"), ("session-cookie-max-age", "60")],
    )
    .await;
    let first = site.until("a.io/", 200).await;
    let (cookie, attributes) = first.header("set-cookie").split_once("; ").unwrap();
    assert!(cookie.starts_with("route=") && attributes == "Path=/; HttpOnly; Max-Age=60", "{first:?}");
    for _ in 0..4 {
        let got = site.fetch(get("a.io/").header("cookie", cookie), "").await;
        assert_eq!((&got.pod["pod"], got.header("set-cookie")), (&first.pod["pod"], ""));
    }
    site.service("web", &pods.map(|port| if first.pod["pod"] == port { DEAD } else { port })).await;
    let moved = async || {
        Some(site.fetch(get("a.io/").header("cookie", cookie), "").await)
            .filter(|got| got.pod["pod"] != first.pod["pod"])
    };
    let moved = eventually("another pod", moved).await;
    assert!(moved.code == 200 && moved.header("set-cookie").starts_with("route="), "{moved:?}");

    site.pod("old").await;
    site.ingress("old", "b.io/", "old", &[("affinity", "cookie"), ("session-cookie-max-age", "-1")]).await;
    let expired = site.until("b.io/", 200).await;
    assert!(expired.header("set-cookie").ends_with("; Max-Age=-1"), "{expired:?}");
}

#[tokio::test]
async fn clients_are_refused_by_address_and_by_rate() {
    let site = Site::start().await;
    site.pod("web").await;
    site.ingress("slow", "a.io/slow", "web", &[("limit-rpm", "1"), ("limit-burst-multiplier", "2")]).await;
    site.ingress("far", "a.io/far", "web", &[("allowlist-source-range", "10.0.0.0/8")]).await;
    site.ingress("near", "a.io/near", "web", &[("allowlist-source-range", "127.0.0.0/8")]).await;
    site.until("a.io/near", 200).await;
    assert_eq!(site.fetch(get("a.io/far").header("x-forwarded-for", "10.0.0.1"), "").await.code, 403);
    for expect in [200, 200, 200, 503] {
        assert_eq!(site.fetch(get("a.io/slow"), "").await.code, expect);
    }
}

#[tokio::test]
async fn basic_authentication_fails_closed_without_its_secret() {
    let site =
        Site::with_ingress(&[("auth-type", "basic"), ("auth-secret", "users"), ("auth-realm", "Staff")])
            .await;
    site.until("a.io/", 503).await;
    site.secret("users", &[("auth", "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=")]).await;
    assert_eq!(site.until("a.io/", 401).await.header("www-authenticate"), "Basic realm=\"Staff\"");
    let code = async |credentials: &str| {
        let encoded = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, credentials);
        let got = site.fetch(get("a.io/").header("authorization", format!("Basic {encoded}")), "").await;
        assert!(got.pod["authorization"].is_null(), "the pod must not receive the password");
        got.code
    };
    for (credentials, expect) in
        [("ann:secret", 200), ("ann:secret", 200), ("ann:wrong", 401), ("bob:secret", 401), ("ann", 401)]
    {
        assert_eq!(code(credentials).await, expect, "{credentials}");
    }
    site.secret("users", &[("auth", &format!("ann:{}", bcrypt::hash("new", 4).unwrap()))]).await;
    eventually("the new password", async || (code("ann:new").await == 200).then_some(())).await;
    assert_eq!(code("ann:secret").await, 401);
}

#[tokio::test]
async fn external_authentication_controls_access() {
    let site = Site::start().await;
    let (web, login) = (site.pod("web").await, site.pod("sso").await);
    let annotations = [
        ("auth-url", "http://sso.ns.svc.cluster.local/login"),
        ("auth-signin", "https://$host/start?rm=$request_method"),
        ("auth-response-headers", "X-User, X-Group, Authorization"),
    ];
    site.ingress("web", "a.io/", "web", &annotations).await;
    assert_eq!(
        site.until("a.io/x?y=1", 302).await.header("location"),
        "https://a.io/start?rm=GET&rd=http://a.io%2Fx%3Fy%3D1"
    );
    assert_eq!(login.seen.lock()[0]["x-original-url"], "http://a.io/x?y=1");
    assert_eq!(login.seen.lock()[0]["x-original-uri"], "/x?y=1");
    assert_eq!(site.fetch(get("a.io/").header("authorization", "bad"), "").await.code, 403);
    assert!(web.seen.lock().is_empty());

    let forged = get("a.io/")
        .method("POST")
        .header("x-user", "root")
        .header("x_user", "root")
        .header("x-group", "admins");
    let got = site.fetch(forged.header("authorization", "good"), "body").await;
    assert_eq!(
        json!([got.pod["x-user"], got.pod["x_user"], got.pod["x-group"], got.pod["length"]]),
        json!(["ann", null, null, 4])
    );
    assert_eq!(got.header("set-cookie"), "fresh=1");

    // This authentication server would allow every request, but the proxy must refuse to connect to its
    // node-local address.
    site.ingress("local", "b.io/", "web", &[("auth-url", &format!("http://127.0.0.1:{}/", login.port))])
        .await;
    site.until("b.io/", 500).await;
    site.service("sso", &[DEAD]).await;
    site.until("a.io/", 500).await;
}

#[tokio::test]
async fn requests_and_responses_match_nginx_defaults() {
    let site = Site::start().await;
    site.pod("web").await;
    let authority = Authority::new("ca");
    site.certificate("cert", &authority.issue(&["a.io"])).await;
    site.ingress("web", "a.io/", "web", &[("ssl-redirect", "true")]).await;
    assert_eq!(site.until("a.io/a//b", 308).await.header("location"), "https://a.io/a//b");
    let challenge = site.fetch(get("a.io/.well-known/acme-challenge/x"), "").await;
    assert_eq!((challenge.code, challenge.header("strict-transport-security")), (200, ""));
    assert_eq!(challenge.pod["x-request-id"].as_str().unwrap().len(), 32);
    let empty = site.fetch(get("a.io/.well-known/acme-challenge/x").header("x-request-id", ""), "").await;
    assert_eq!(empty.pod["x-request-id"].as_str().unwrap().len(), 32);

    let connect = async || authority.http2(site.at(SECURE), "a.io", None).await;
    let mut secure = eventually("TLS", connect).await;
    let large =
        |url: &str| (0..200).fold(get(url), |request, at| request.header(format!("x-{at}"), "x".repeat(160)));
    // The pod's server accepts at most 100 headers.
    let cookie =
        get("a.io/fetch/https://b.io/").header("cookie", "x".repeat(32 * 1024)).header("x-request-id", "own");
    let got = secure.send(cookie, "").await.unwrap();
    assert_eq!(json!([got.pod["uri"], got.pod["x-request-id"]]), json!(["/fetch/https://b.io/", "own"]));
    assert!(got.header("strict-transport-security").starts_with("max-age="));
    assert_eq!(site.fetch(large("a.io/"), "").await.code, 308);
}

#[tokio::test]
async fn the_host_for_a_pod_can_name_its_service() {
    let site = Site::with_ingress(&[("upstream-vhost", "$service_name.$namespace.svc:$service_port")]).await;
    assert_eq!(site.until("a.io/", 200).await.pod["host"], "web.ns.svc:80");
}
