//! Tests for adding and removing listeners while their Gateway serves traffic.

use routes::gateway::kinds::HTTPRoute;

use super::*;

#[tokio::test]
async fn adding_and_removing_listeners_does_not_disrupt_others() {
    let (site, authority) = (Site::start().await, Authority::new("ca"));
    site.pod("web").await;
    site.certificate("cert", &authority.issue(&["c.io"])).await;
    let plain = |host: &str| json!({"name": host, "hostname": host, "protocol": "HTTP", "port": PLAIN});
    let tls = json!({"certificateRefs": [{"name": "cert"}]});
    let secure = json!({"name": "c.io", "protocol": "HTTPS", "port": SECURE, "tls": tls});
    for listener in ["c.io", "b.io", "a.io"] {
        site.route::<HTTPRoute>(listener, json!([{"backendRefs": to("web")}])).await;
    }
    site.gateway(json!([plain("a.io")]), Value::Null).await;
    site.until("a.io/", 200).await;
    let mut steady = Connection::plain(site.at(PLAIN)).await.unwrap();
    let connect = async || authority.http2(site.at(SECURE), "c.io", None).await;

    // The second iteration verifies that a closed port can be reopened.
    for _ in 0..2 {
        site.gateway(json!([plain("a.io"), plain("b.io"), secure]), Value::Null).await;
        let added = async || {
            assert_eq!(steady.code("a.io/").await, Some(200));
            steady.code("b.io/").await.filter(|code| *code == 200)?;
            connect().await
        };
        let mut passing = eventually("the new listeners", added).await;
        assert_eq!(passing.code("c.io/").await, Some(200));

        site.gateway(json!([plain("a.io")]), Value::Null).await;
        let removed = async || {
            assert_eq!(steady.code("a.io/").await, Some(200));
            steady.code("b.io/").await.filter(|code| *code == 404)?;
            let is_closed = tokio::net::TcpStream::connect(site.at(SECURE)).await.is_err();
            (is_closed && passing.code("c.io/").await.is_none()).then_some(())
        };
        eventually("their end", removed).await;
    }
}
