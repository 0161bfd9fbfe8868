//! TLS between clients and the node, and between the node and pods.

use routes::gateway::kinds::{BackendTLSPolicy, HTTPRoute};

use super::*;

fn https(name: &str, hostname: Option<&str>, secrets: &[&str]) -> Value {
    let secrets: Vec<Value> = secrets.iter().map(|name| json!({"name": name})).collect();
    json!({"name": name, "protocol": "HTTPS", "port": SECURE, "hostname": hostname, "tls": {"certificateRefs": secrets}})
}

fn authorities(name: &str) -> Value {
    json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": name}]})
}

/// Retries until `name` is served with a certificate from the CA, and returns the connection.
async fn connected(site: &Site, authority: &Authority, name: &str, own: Option<&Issued>) -> Connection {
    let attempt = async || {
        let mut connection = authority.http2(site.at(SECURE), name, own).await?;
        (connection.code(&format!("{name}/")).await? == 200).then_some(connection)
    };
    eventually(name, attempt).await
}

#[tokio::test]
async fn an_error_response_to_head_has_no_body() {
    let (site, authority) = (Site::with_ingress(&[]).await, Authority::new("ca"));
    site.certificate("cert", &authority.issue(&["a.io"])).await;
    let mut connection = connected(&site, &authority, "a.io", None).await;
    let response = connection.send(get("unknown.io/").method("HEAD"), "").await.unwrap();
    assert!(response.code >= 400);
    assert!(response.headers.get("content-length").is_none_or(|length| length == "0"));
}

#[tokio::test]
async fn an_http2_connection_is_closed_only_when_it_is_idle() {
    let (site, authority) = (Site::start().await, Authority::new("ca"));
    let pod = site.pod("web").await;
    site.ingress("web", "a.io/", "web", &[("proxy-read-timeout", "3600")]).await;
    site.certificate("cert", &authority.issue(&["a.io"])).await;
    let mut idle = connected(&site, &authority, "a.io", None).await;
    let mut busy = connected(&site, &authority, "a.io", None).await;
    let Connection::Secure(sender) = &busy else { panic!("the connection does not use HTTP/2") };
    let mut waiting = Connection::Secure(sender.clone());
    tokio::spawn(async move { waiting.code("a.io/hang").await });
    let has_arrived = || pod.seen.lock().iter().any(|request| request["uri"] == "/hang");
    eventually("the request", async || has_arrived().then_some(())).await;
    for _ in 0..3 {
        tokio::time::pause();
        tokio::time::advance(crate::limits::HEAD_TIMEOUT).await;
        tokio::time::resume();
        // Let the clients respond to pings.
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    assert_eq!((idle.code("a.io/").await, busy.code("a.io/").await), (None, Some(200)));
}

#[tokio::test]
async fn an_ingress_certificate_rotates_under_traffic() {
    let site = Site::with_ingress(&[("ssl-redirect", "true")]).await;
    // The redirect does not depend on the Secret.
    site.until("a.io/", 308).await;
    let mut connections = Vec::new();
    for authority in ["old", "new"].map(Authority::new) {
        site.certificate("cert", &authority.issue(&["a.io"])).await;
        assert_eq!(site.until("a.io/app?a", 308).await.header("location"), "https://a.io/app?a");
        connections.push(connected(&site, &authority, "a.io", None).await);
    }
    for connection in &mut connections {
        assert_eq!(connection.send(get("a.io/"), "").await.unwrap().pod["x-forwarded-proto"], "https");
    }
}

#[tokio::test]
async fn a_listener_moves_to_another_secret_and_route_without_failing_a_request() {
    let (site, [old, new]) = (Site::start().await, ["old", "new"].map(Authority::new));
    let (other, _) = (site.pod("other").await, site.pod("web").await);
    site.certificate("old", &old.issue(&["a.io"])).await;
    site.certificate("new", &new.issue(&["a.io"])).await;
    site.gateway(json!([https("web", None, &["old"])]), Value::Null).await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
    let mut connection = connected(&site, &old, "a.io", None).await;
    site.gateway(json!([https("web", None, &["new"])]), Value::Null).await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("other")}])).await;
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    while other.seen.lock().is_empty() || new.connect(site.at(SECURE), "a.io", None).await.is_none() {
        assert_eq!(connection.code("a.io/").await, Some(200));
        assert!(tokio::time::Instant::now() < deadline);
    }
}

#[tokio::test]
async fn a_request_for_another_listener_than_its_connection_is_misdirected() {
    let (site, authority) = (Site::start().await, Authority::new("ca"));
    site.pod("web").await;
    site.certificate("cert", &authority.issue(&["a.io", "*.x.io"])).await;
    site.certificate("second", &authority.issue(&["b.io"])).await;
    let listeners = [
        https("all", None, &["cert", "second"]),
        https("wide", Some("*.x.io"), &["cert"]),
        https("one", Some("one.x.io"), &["cert"]),
    ];
    site.gateway(json!(listeners), Value::Null).await;
    for listener in ["all", "wide", "one"] {
        site.route::<HTTPRoute>(listener, json!([{"backendRefs": to("web")}])).await;
    }
    for (name, expect) in
        [("one.x.io", [421, 421, 200]), ("a.x.io", [421, 200, 421]), ("b.io", [200, 421, 421])]
    {
        let mut connection = connected(&site, &authority, name, None).await;
        for (url, expect) in ["a.io/", "b.x.io/", "one.x.io/"].into_iter().zip(expect) {
            assert_eq!(connection.code(url).await, Some(expect), "{url} by {name}");
        }
    }
}

#[tokio::test]
async fn client_certificates_must_match_the_current_cas() {
    let (site, [servers, staff, guests]) =
        (Site::start().await, ["servers", "staff", "guests"].map(Authority::new));
    let (ann, bob) = (staff.issue(&["ann"]), guests.issue(&["bob"]));
    site.pod("web").await;
    site.certificate("cert", &servers.issue(&["a.io"])).await;
    site.authority("clients", &staff.pem()).await;
    site.gateway(json!([https("web", None, &["cert"])]), Value::Null).await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
    let mut early = connected(&site, &servers, "a.io", None).await;

    site.gateway(
        json!([https("web", None, &["cert"])]),
        json!({"frontend": {"default": {"validation": authorities("clients")}}}),
    )
    .await;
    eventually("the end of a connection without a certificate", async || {
        early.code("a.io/").await.filter(|code| *code == 421)
    })
    .await;
    let mut of_ann = connected(&site, &servers, "a.io", Some(&ann)).await;
    for own in [None, Some(&bob)] {
        if let Some(mut connection) = servers.http2(site.at(SECURE), "a.io", own).await {
            assert_eq!(connection.code("a.io/").await, None);
        }
    }

    site.authority("clients", &(staff.pem() + &guests.pem())).await;
    let mut of_bob = connected(&site, &servers, "a.io", Some(&bob)).await;
    assert_eq!(of_ann.code("a.io/").await, Some(200), "one more authority ends no connection");
    site.authority("clients", &guests.pem()).await;
    eventually("the end of the staff", async || of_ann.code("a.io/").await.filter(|code| *code == 421)).await;
    assert_eq!(of_bob.code("a.io/").await, Some(200));
}

#[tokio::test]
async fn insecure_fallback_makes_client_certificates_optional() {
    let (site, [servers, staff, guests]) =
        (Site::start().await, ["servers", "staff", "guests"].map(Authority::new));
    let (ann, bob) = (staff.issue(&["ann"]), guests.issue(&["bob"]));
    site.pod("web").await;
    site.certificate("cert", &servers.issue(&["a.io"])).await;
    site.authority("clients", &staff.pem()).await;
    let validate = async |mode: &str| {
        let mut validation = authorities("clients");
        validation["mode"] = mode.into();
        let tls = json!({"frontend": {"default": {"validation": validation}}});
        site.gateway(json!([https("web", None, &["cert"])]), tls).await;
    };
    validate("AllowInsecureFallback").await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
    let mut connections = Vec::new();
    for own in [Some(&ann), Some(&bob), None] {
        connections.push(connected(&site, &servers, "a.io", own).await);
        assert!(own.is_none_or(|own| own.was_requested.load(Ordering::Relaxed)));
    }

    // No client certificate has been verified so far, so requiring valid ones invalidates every open
    // connection, even the one with the valid certificate `ann`.
    validate("AllowValidOnly").await;
    for connection in &mut connections {
        eventually("its end", async || connection.code("a.io/").await.filter(|code| *code == 421)).await;
    }
    connected(&site, &servers, "a.io", Some(&ann)).await;
}

#[tokio::test]
async fn backend_tls_authenticates_both_pod_and_gateway() {
    let (site, [pods, gateways]) = (Site::start().await, ["pods", "gateways"].map(Authority::new));
    let pod = Pod::start(Some(pods.issue(&["web.io", "spiffe://ns/web"]).acceptor(Some(&gateways)))).await;
    site.service("web", &[pod.port]).await;
    site.authority("pods", &pods.pem()).await;
    site.authority("others", &gateways.pem()).await;
    site.certificate("own", &gateways.issue(&["gw"])).await;
    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": PLAIN}]);
    site.gateway(listeners.clone(), json!({"backend": {"clientCertificateRef": {"name": "own"}}})).await;
    site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
    let uri = |uri: &str| json!({"type": "URI", "uri": uri});
    // The cases alternate between success and failure, so that a response under the previous BackendTLSPolicy
    // cannot pass the next case. A pooled connection must not hide a failure.
    for (authority, hostname, names, expect) in [
        ("pods", "web.io", json!([]), 200),
        ("pods", "other.io", json!([]), 502),
        ("pods", "other.io", json!([uri("spiffe://ns/db"), uri("spiffe://ns/web")]), 200),
        ("pods", "web.io", json!([uri("spiffe://ns/db"), {"type": "Hostname", "hostname": "db.io"}]), 502),
        ("pods", "other.io", json!([{"type": "Hostname", "hostname": "web.io"}]), 200),
        ("others", "web.io", json!([]), 502),
        ("gone", "web.io", json!([]), 500),
        ("pods", "web.io", json!([]), 200),
    ] {
        let mut validation = authorities(authority);
        (validation["hostname"], validation["subjectAltNames"]) = (hostname.into(), names);
        let spec = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": validation});
        site.put::<BackendTLSPolicy>("web", json!({"spec": spec})).await;
        site.until("a.io/", expect).await;
    }
    site.gateway(listeners, Value::Null).await;
    site.until("a.io/", 502).await;
}

#[tokio::test]
async fn an_ingress_speaks_tls_to_its_pods_or_passes_it_through() {
    let (site, authority) = (Site::start().await, Authority::new("ca"));
    let pod = Pod::start(Some(authority.issue(&["own.io", "closed.io"]).acceptor(None))).await;
    site.service("web", &[pod.port]).await;
    site.ingress("again", "a.io/", "web", &[("backend-protocol", "HTTPS")]).await;
    site.ingress(
        "closed",
        "closed.io/",
        "web",
        &[("ssl-passthrough", "true"), ("allowlist-source-range", "10.0.0.0/8")],
    )
    .await;
    site.ingress("own", "own.io/", "web", &[("ssl-passthrough", "true"), ("ssl-redirect", "true")]).await;
    site.until("a.io/", 200).await;
    site.until("own.io/", 308).await;
    let mut connection = connected(&site, &authority, "own.io", None).await;
    assert_eq!(connection.send(get("own.io/"), "").await.unwrap().pod["x-forwarded-for"], Value::Null);
    assert!(authority.connect(site.at(SECURE), "closed.io", None).await.is_none());
}

/// Created by `openssl x509 -req -signkey`. It has no alternative names, and was valid for one day.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFjCBvQIUWE7NmFf9Y9cYXJ/s2okVheuNhJswCgYIKoZIzj0EAwIwDjEMMAoG
A1UEAwwDd2ViMB4XDTI3MDEwNTA0MTgxNVoXDTI3MDEwNjA0MTgxNVowDjEMMAoG
A1UEAwwDd2ViMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEGIvb+Y3DD+zjo1K/
yMeFJhKpja+vVbIs4flLqZDKTqsa5YV2DEX/WQfQ0qwyV2TrWtXtGcSWqw6wigZB
n6f8ajAKBggqhkjOPQQDAgNIADBFAiEAvzu/VsevkRQ6kXgCqlIQMbP2Bkhbopp3
ZV2/El35D0MCIEEPcn4os/9F0ETVTxWvTrso9KRU4Y8vAQ/0wYbHdaDR
-----END CERTIFICATE-----
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgK57k7n1S06Mh8WJ2
rm2iluRdr15ZAlNxMJSnMJ7B4vehRANCAAQYi9v5jcMP7OOjUr/Ix4UmEqmNr69V
sizh+UupkMpOqxrlhXYMRf9ZB9DSrDJXZOta1e0ZxJarDrCKBkGfp/xq
-----END PRIVATE KEY-----
";

fn self_signed(change: fn(&mut rcgen::CertificateParams)) -> Issued {
    let mut params = rcgen::CertificateParams::new(["web.io".to_owned()]).unwrap();
    change(&mut params);
    let key = key_pair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    Issued { certificate, key: key.serialize_pem(), was_requested: Arc::default() }
}

#[tokio::test]
async fn a_backend_may_have_a_self_signed_certificate() {
    let version_1 =
        Issued { certificate: VERSION_1.into(), key: VERSION_1.into(), was_requested: Arc::default() };
    // Each row has the status through a Gateway whose policy trusts the certificate itself.
    for (own, verified) in [
        (self_signed(|_| {}), 200),
        (self_signed(|params| params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained)), 200),
        (self_signed(|params| params.not_after = rcgen::date_time_ymd(2000, 1, 1)), 502),
        (version_1, 502),
    ] {
        let (site, pod) = (Site::start().await, Pod::start(Some(own.acceptor(None))).await);
        site.service("web", &[pod.port]).await;
        for protocol in ["HTTPS", "GRPCS"] {
            let name = protocol.to_lowercase();
            site.ingress(&name, &format!("{name}.io/"), "web", &[("backend-protocol", protocol)]).await;
            site.until(&format!("{name}.io/"), 200).await;
        }

        let site = Site::start().await;
        site.service("web", &[pod.port]).await;
        site.authority("pod", &own.certificate).await;
        let mut validation = authorities("pod");
        validation["hostname"] = "web.io".into();
        let spec = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": validation});
        site.put::<BackendTLSPolicy>("web", json!({"spec": spec})).await;
        site.gateway(json!([{"name": "web", "protocol": "HTTP", "port": PLAIN}]), Value::Null).await;
        site.route::<HTTPRoute>("web", json!([{"backendRefs": to("web")}])).await;
        site.until("a.io/", verified).await;
    }
}

#[tokio::test]
async fn a_pod_may_end_its_response_without_closing_tls() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let (site, listener) = (Site::start().await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    let acceptor = self_signed(|_| {}).acceptor(None);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut request) = (acceptor.accept(stream).await.unwrap(), Vec::new());
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n7").await.unwrap();
            stream.flush().await.unwrap();
        }
    });
    site.ingress("web", "a.io/", "web", &[("backend-protocol", "HTTPS")]).await;
    assert_eq!(site.until("a.io/", 200).await.pod, 7);
}

#[tokio::test]
async fn an_ingress_keeps_its_certificate_after_an_invalid_update() {
    let (site, authority) = (Site::with_ingress(&[]).await, Authority::new("ca"));
    let (old, new) = (authority.issue(&["a.io"]), authority.issue(&["a.io"]));
    site.certificate("cert", &old).await;
    connected(&site, &authority, "a.io", None).await;
    // The password shows when the proxy has read the update.
    site.ingress("marker", "b.io/", "web", &[("auth-type", "basic"), ("auth-secret", "cert")]).await;
    site.secret("cert", &[("tls.crt", new.certificate.as_str()), ("tls.key", &old.key), ("auth", "a:b")])
        .await;
    site.until("b.io/", 401).await;
    assert!(authority.connect(site.at(SECURE), "a.io", None).await.is_some());
}
