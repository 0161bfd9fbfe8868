//! TLSRoutes, TCPRoutes and UDPRoutes.

use routes::gateway::kinds::{HTTPRoute, TCPRoute, TLSRoute, UDPRoute};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::timeout,
};

use super::*;

#[tokio::test]
async fn one_port_serves_tls_passthrough_termination_and_https() {
    let (site, [of_node, of_pod]) = (Site::start().await, ["node", "pod"].map(Authority::new));
    let secure = Pod::start(Some(of_pod.issue(&["pass.io"]).acceptor(None))).await;
    site.service("secure", &[secure.port]).await;
    let plain = site.pod("plain").await;
    site.certificate("cert", &of_node.issue(&["end.io", "web.io", "unknown.io"])).await;
    let listener = |host: &str, protocol: &str, tls: &Value| json!({"name": host, "hostname": host, "protocol": protocol, "port": SECURE, "tls": tls});
    let (ends, passes) = (json!({"certificateRefs": [{"name": "cert"}]}), json!({"mode": "Passthrough"}));
    let listeners = [
        listener("pass.io", "TLS", &passes),
        listener("end.io", "TLS", &ends),
        listener("web.io", "HTTPS", &ends),
    ];
    site.gateway(json!(listeners), Value::Null).await;
    site.route::<TLSRoute>("pass.io", json!([{"backendRefs": to("secure")}])).await;
    site.route::<TLSRoute>("end.io", json!([{"backendRefs": to("plain")}])).await;
    site.route::<HTTPRoute>("web.io", json!([{"backendRefs": to("plain")}])).await;
    for (name, authority, pod, is_proxied) in [
        ("pass.io", &of_pod, &secure, false),
        ("end.io", &of_node, &plain, false),
        ("web.io", &of_node, &plain, true),
    ] {
        let attempt = async || {
            let mut connection = authority.http2(site.at(SECURE), name, None).await?;
            connection.send(get(&format!("{name}/")), "").await.filter(|got| got.code == 200)
        };
        let seen = eventually(name, attempt).await.pod;
        assert_eq!(
            (&seen["pod"], seen["x-forwarded-for"].is_string()),
            (&json!(pod.port), is_proxied),
            "{name}"
        );
    }
    assert!(of_node.connect(site.at(SECURE), "unknown.io", None).await.is_none());
    site.counts(r#"connections_total{kind="TLSRoute",namespace="ns",name="pass.io"} "#).await;
}

#[tokio::test]
async fn a_connection_of_tcp_stays_with_its_pod_when_the_route_changes() {
    let site = Site::start().await;
    let (old, _) = (site.pod("old").await, site.pod("new").await);
    site.gateway(json!([{"name": "raw", "protocol": "TCP", "port": PLAIN}]), Value::Null).await;
    site.route::<TCPRoute>("raw", json!([{"backendRefs": to("old")}])).await;
    site.until("a.io/", 200).await;
    let mut connection = Connection::plain(site.at(PLAIN)).await.unwrap();
    assert_eq!(connection.send(get("a.io//raw"), "").await.unwrap().pod["uri"], "//raw");
    site.route::<TCPRoute>("raw", json!([{"backendRefs": to("new")}])).await;
    eventually("the new pod", async || {
        (site.fetch(get("a.io/"), "").await.pod["pod"] != old.port).then_some(())
    })
    .await;
    site.route::<TCPRoute>("raw", json!([{"backendRefs": to("gone")}])).await;
    let is_refused =
        async || Connection::plain(site.at(PLAIN)).await?.code("a.io/").await.is_none().then_some(());
    eventually("a refusal", is_refused).await;
    assert_eq!(connection.send(get("a.io/"), "").await.unwrap().pod["pod"], old.port);
}

#[tokio::test]
async fn a_half_closed_tcp_connection_times_out() {
    let (site, listener) = (Site::start().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    site.gateway(json!([{"name": "raw", "protocol": "TCP", "port": PLAIN}]), Value::Null).await;
    site.route::<TCPRoute>("raw", json!([{"backendRefs": to("web")}])).await;
    let attempt = async || {
        let mut client = TcpStream::connect(site.at(PLAIN)).await.ok()?;
        let (pod, _) = tokio::select! {
            accepted = listener.accept() => accepted.unwrap(),
            // The proxy closes connections until it knows the route and its pod.
            _ = client.read_u8() => return None,
        };
        Some((client, pod))
    };
    let (mut client, mut pod) = eventually("the route", attempt).await;
    client.shutdown().await.unwrap();
    // The proxy must see the shutdown before the clock advances.
    timeout(WAIT_TIMEOUT, pod.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    tokio::time::pause();
    tokio::time::sleep(crate::limits::HALF_CLOSED_TIMEOUT * 2).await;
    tokio::time::resume();
    _ = timeout(WAIT_TIMEOUT, client.read_to_end(&mut Vec::new())).await.expect("the proxy closes its side");
}

/// Starts a pod that echoes each datagram, prefixed with its name.
async fn udp_pod(name: u8) -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut got = [0];
        while let Ok((_, from)) = socket.recv_from(&mut got).await {
            _ = socket.send_to(&[name, got[0]], from).await;
        }
    });
    port
}

#[tokio::test]
async fn datagrams_come_back_to_their_client_and_follow_a_new_pod() {
    let site = Site::start().await;
    site.gateway(json!([{"name": "dns", "protocol": "UDP", "port": PLAIN}]), Value::Null).await;
    site.route::<UDPRoute>("dns", json!([{"backendRefs": to("dns")}])).await;
    let clients =
        [UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap()];
    for pod in [1, 2] {
        site.service("dns", &[udp_pod(pod).await]).await;
        for (number, client) in (0u8..).zip(&clients) {
            // A connected socket only accepts responses from the address that it sent to.
            client.connect(site.at(PLAIN)).await.unwrap();
            let attempt = async || {
                let mut response = [0; 2];
                client.send(&[number]).await.ok()?;
                tokio::time::timeout(Duration::from_millis(200), client.recv(&mut response))
                    .await
                    .ok()?
                    .ok()?;
                assert_eq!(response[1], number);
                (response[0] == pod).then_some(())
            };
            eventually("an answer of the pod", attempt).await;
        }
    }
}
