//! Tests with clients that try to bypass access checks, spoof their identity or exhaust the proxy.

use rustix::{
    net::sockopt::tcp_user_timeout,
    process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open},
};

use super::*;

/// Sets up one pod behind `a.io`, where test clients are denied `/admin` and allowed everything else.
async fn guarded() -> (Site, Pod) {
    let site = Site::start().await;
    let pod = site.pod("web").await;
    site.ingress("admin", "a.io/admin", "web", &[("allowlist-source-range", "10.0.0.0/8")]).await;
    site.ingress("others", "/", "web", &[]).await;
    site.ingress("open", "a.io/", "web", &[]).await;
    site.until("a.io/", 200).await;
    (site, pod)
}

#[tokio::test]
async fn no_encoding_of_a_guarded_path_reaches_the_pod() {
    let (site, pod) = guarded().await;
    pod.seen.lock().clear();
    for (url, expect) in [
        ("a.io/admin", 403),
        ("a.io//admin", 403),
        ("a.io/./admin/", 403),
        ("a.io/open/../admin", 403),
        ("a.io/open/%2e%2E/admin", 403),
        ("a.io/%61dmin", 403),
        ("A.IO.:80/admin", 403),
        ("a.io/open/..%2fadmin", 400),
        ("a.io/open/..;/admin", 400),
        ("a.io/admin;x", 400),
        ("a.io/admin%2Fusers", 400),
        ("a.io/%5cadmin", 400),
        ("a.io/admin%00", 400),
        ("x@a.io/admin", 400),
        ("a.io:80:80/admin", 400),
    ] {
        assert_eq!(site.fetch(get(url), "").await.code, expect, "{url}");
    }
    assert_eq!(site.fetch(get("b.io/admin").header("host", "a.io"), "").await.code, 400);
    assert_eq!(site.fetch(get("b.io/").uri("http://a.io/admin"), "").await.code, 403);
    assert!(pod.seen.lock().is_empty());

    // Harmless paths are allowed, and the pod receives exactly the path that was checked.
    for (url, expect) in
        [("a.io/admin/../x//y?a=/../b", "/x/y?a=/../b"), ("a.io/repo/a%2Fb;v=1", "/repo/a%2Fb;v=1")]
    {
        assert_eq!(site.fetch(get(url), "").await.pod["uri"], expect);
    }
    assert_eq!(site.fetch(get("a.io/").uri("http://b.io/admin"), "").await.pod["host"], "b.io");
}

#[tokio::test]
async fn client_supplied_forwarding_headers_are_not_trusted() {
    let (site, _) = guarded().await;
    let forged = [
        "x-forwarded-for",
        "x_forwarded_for",
        "x-real-ip",
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-forwarded-user",
        "x-original-url",
        "forwarded",
        "ssl-client-verify",
        "proxy",
    ];
    let request = forged.iter().fold(get("a.io/"), |request, name| request.header(*name, "forged"));
    let mut seen = site
        .fetch(request.header("connection", "x-forwarded-for, upgrade").header("upgrade", "h2c"), "")
        .await
        .pod;
    // As in ingress-nginx, this name marks the value as the client's claim.
    assert_eq!(seen["x-original-forwarded-host"].take(), "forged");
    assert!(!seen.to_string().contains("forged"), "{seen}");
    let found = json!([
        seen["x-forwarded-for"],
        seen["x-forwarded-host"],
        seen["x-forwarded-proto"],
        seen["upgrade"]
    ]);
    assert_eq!(found, json!(["127.0.0.1", "a.io", "http", null]));
}

#[tokio::test]
async fn repeated_slashes_are_merged_where_a_pod_could_read_them_as_a_guarded_place() {
    let (site, _) = guarded().await;
    site.ingress("public", "a.io/admin/public", "web", &[]).await;
    assert_eq!(site.until("a.io/admin//public", 200).await.pod["uri"], "/admin/public");
    assert_eq!(site.fetch(get("a.io//b.io/admin"), "").await.pod["uri"], "/b.io/admin");
}

#[tokio::test]
async fn no_name_leads_to_the_loopback_of_the_node() {
    let (site, pod) = guarded().await;
    for (at, name) in ["localhost", "127.0.0.1", "2130706433", "0.0.0.0"].into_iter().enumerate() {
        let spec = json!({"type": "ExternalName", "externalName": name, "ports": [{"port": 80, "targetPort": pod.port}]});
        site.put::<Service>(&format!("name-{at}"), json!({"spec": spec})).await;
        site.ingress("name", &format!("{at}.io/"), &format!("name-{at}"), &[]).await;
        site.until(&format!("{at}.io/"), 502).await;
        // Discard requests that the catch-all rule served before this rule took effect.
        pod.seen.lock().clear();
        assert_eq!(site.fetch(get(&format!("{at}.io/")), "").await.code, 502);
        assert!(pod.seen.lock().is_empty(), "{name}");
    }
}

#[tokio::test]
async fn an_event_names_the_setting_that_opens_a_port_on_a_node() {
    use k8s_openapi::api::core::v1::{Event, Node};

    let site = Site::start().await;
    let node = json!({"metadata": {"name": "n2"}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    site.api.create::<Node>(&serde_json::from_value(node).unwrap()).await.unwrap();
    let map = json!({"metadata": {"namespace": "kube-system", "name": "traffic-claims"}, "data": {"node-backend-ports": "8080"}});
    site.api.create::<ConfigMap>(&serde_json::from_value(map).unwrap()).await.unwrap();
    for port in [8080, 8081] {
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
            "ports": [{"name": "tcp", "port": port}], "endpoints": [{"addresses": ["192.0.2.1"]}]});
        site.put::<EndpointSlice>(&format!("web-{port}"), slice).await;
    }
    site.service("web", &[]).await;
    site.ingress("web", "a.io/", "web", &[]).await;
    // The Event names only the first endpoint that the proxy refuses, so it also shows that port 8080 is
    // allowed.
    eventually("the event", async || {
        let events = site.api.namespaced::<Event>("ns").list().await.unwrap();
        events
            .into_iter()
            .filter_map(|event| event.message)
            .find(|text| text.contains("8081 to node-backend-ports"))
    })
    .await;
}

/// Sends a request line and headers as they are, and returns the status code.
pub(super) async fn raw_status(site: &Site, head: &[u8]) -> u16 {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let mut stream = tokio::net::TcpStream::connect(site.at(PLAIN)).await.unwrap();
    stream.write_all(&[head, b"\r\n\r\n"].concat()).await.unwrap();
    let mut start = [0; 12];
    tokio::time::timeout(WAIT_TIMEOUT, stream.read_exact(&mut start)).await.unwrap().unwrap();
    std::str::from_utf8(&start[9..]).unwrap().parse().unwrap()
}

#[tokio::test]
async fn malformed_requests_that_nginx_accepts_reach_the_pod() {
    let (site, pod) = guarded().await;
    for (head, key, expected) in [
        (&b"GET /<`>?q={\"a\":`<`} HTTP/1.1\r\nHost: a.io"[..], "uri", "/%3C%60%3E?q={%22a%22:`%3C`}"),
        (b"GET /caf\xe9?caf\xe9 HTTP/1.1\r\nHost: a.io", "uri", "/caf%E9?caf%E9"),
        (b"GET  /spaces  HTTP/1.1 \r\nHost: a.io", "uri", "/spaces"),
        (b"GET / HTTP/1.1\r\na[0]: 1\r\nno-colon\r\nHost: a.io", "host", "a.io"),
        (b"GET / HTTP/1.0", "host", "_"),
    ] {
        assert_eq!(raw_status(&site, head).await, 200, "{}", head.escape_ascii());
        assert_eq!(pod.seen.lock().pop().unwrap()[key], expected);
    }
}

#[tokio::test]
async fn malformed_requests_bypass_no_guard_and_hide_no_framing() {
    let (site, pod) = guarded().await;
    pod.seen.lock().clear();
    for (target, header, expected) in [
        (" /admin?\"", "a[0]: 1", 403),
        ("/</../admin", "a: 1", 403),
        ("/</..%2fadmin", "a: 1", 400),
        ("/ /admin", "a: 1", 400),
        ("/admin\t", "a: 1", 400),
        ("/", "Content-Length : 5", 400),
        ("/", " Transfer-Encoding: chunked", 400),
        ("/", "Transfer-Encoding\u{a0}: chunked", 400),
        ("/", "Transfer-Encoding;: chunked", 400),
        ("/", "a[0]: 1\rContent-Length: 5", 400),
    ] {
        let head = format!("POST {target} HTTP/1.1\r\nHost: a.io\r\n{header}");
        assert_eq!(raw_status(&site, head.as_bytes()).await, expected, "{head:?}");
    }
    assert!(pod.seen.lock().is_empty());
}

/// Duplicates the proxy's socket of the connection from `client` to `proxy`, once it has been accepted.
fn accepted_socket(client: SocketAddr, proxy: SocketAddr) -> Option<std::net::TcpStream> {
    let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    std::fs::read_dir("/proc/self/fd").unwrap().flatten().find_map(|file| {
        let number = file.file_name().to_str()?.parse().ok()?;
        let socket = std::net::TcpStream::from(pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok()?);
        (socket.peer_addr().ok()? == client && socket.local_addr().ok()? == proxy).then_some(socket)
    })
}

/// The kernel enforces this timeout and ignores paused time, so the test checks the socket option.
#[tokio::test]
async fn http_and_https_connections_have_a_send_timeout() {
    let (site, authority) = (Site::with_ingress(&[]).await, Authority::new("ca"));
    site.until("a.io/", 200).await;
    let send_timeout_ms =
        |client, port| tcp_user_timeout(accepted_socket(client, site.at(port)).unwrap()).unwrap();

    let stream = tokio::net::TcpStream::connect(site.at(PLAIN)).await.unwrap();
    let client = stream.local_addr().unwrap();
    let mut plain = Connection::over(stream).await.unwrap();
    assert_eq!(plain.code("a.io/").await, Some(200));
    assert_eq!(send_timeout_ms(client, PLAIN), crate::limits::SEND_TIMEOUT_MS, "HTTP");

    site.certificate("cert", &authority.issue(&["a.io"])).await;
    let connect = async || authority.connect(site.at(SECURE), "a.io", None).await;
    let secure = eventually("the certificate", connect).await;
    let client = secure.get_ref().0.local_addr().unwrap();
    assert_eq!(send_timeout_ms(client, SECURE), crate::limits::SEND_TIMEOUT_MS, "HTTPS");
}
