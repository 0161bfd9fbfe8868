//! Clients behind a proxy or a load balancer.

use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::*;

/// Sets up a site that trusts loopback as a proxy and allows only 192.0.2.1 to access `a.io`.
async fn guarded(use_proxy_protocol: bool) -> Site {
    let site =
        Site::behind(TrustedProxies { ranges: vec!["127.0.0.0/8".parse().unwrap()], use_proxy_protocol })
            .await;
    site.pod("web").await;
    site.ingress(
        "web",
        "a.io/",
        "web",
        &[("allowlist-source-range", "192.0.2.1/32"), ("ssl-redirect", "false")],
    )
    .await;
    site
}

#[tokio::test]
async fn guards_and_pods_see_the_client_that_a_trusted_proxy_names() {
    let site = guarded(false).await;
    site.until("a.io/", 403).await;
    let fetch = async |chain: &str| {
        site.fetch(get("a.io/").header("x-forwarded-for", chain).header("x-forwarded-proto", "https"), "")
            .await
    };
    let seen = eventually("the pod", async || {
        Some(fetch("10.9.9.9, 192.0.2.1").await).filter(|got| got.code == 200)
    })
    .await
    .pod;
    assert_eq!([&seen["x-forwarded-for"], &seen["x-forwarded-proto"]], ["192.0.2.1", "https"]);
    assert_eq!(fetch("192.0.2.1, 10.9.9.9").await.code, 403);
}

#[tokio::test]
async fn the_proxy_protocol_identifies_the_client_and_its_headers_are_untrusted() {
    let site = guarded(true).await;
    let fetch = async |header: &str| {
        let mut stream = TcpStream::connect(site.at(PLAIN)).await.ok()?;
        stream.write_all(header.as_bytes()).await.ok()?;
        let got = Connection::over(stream)
            .await?
            .send(get("a.io/").header("x-forwarded-for", "192.0.2.1"), "")
            .await?;
        Some(got.code)
    };
    eventually("the pod", async || {
        fetch("PROXY TCP4 192.0.2.1 10.0.0.1 5000 80\r\n").await.filter(|code| *code == 200)
    })
    .await;
    assert_eq!(fetch("PROXY TCP4 192.0.2.2 10.0.0.1 5000 80\r\n").await, Some(403));
    assert_eq!(fetch("").await, None);
}
