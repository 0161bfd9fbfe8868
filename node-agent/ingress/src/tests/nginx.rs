//! Raw requests and responses, with what nginx 1.22 does with them under the configuration that ingress-nginx
//! renders. docs/networking.md lists the requests that are handled differently on purpose.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::{attacks::raw_status, *};

/// Each row has a request, nginx's status, and what the pod receives, where `null` is an absent header.
/// `HOST` abbreviates ` HTTP/1.1` and the header `Host: a.io`.
const REQUESTS: &[(&str, u16, &str)] = &[
    ("GET /a%2FbHOST", 200, r#"{"uri": "/a%2Fb"}"#),
    ("GET /a//bHOST", 200, r#"{"uri": "/a//b"}"#),
    ("GET /a?HOST", 200, r#"{"uri": "/a?"}"#),
    ("GET /a?b=%zzHOST", 200, r#"{"uri": "/a?b=%zz"}"#),
    ("GET /a;bHOST", 200, r#"{"uri": "/a;b"}"#),
    ("GET /a%00HOST", 400, ""),
    ("GET /a%zzHOST", 400, ""),
    ("GET /a%HOST", 400, ""),
    ("GET http://a.io/xHOST", 200, r#"{"uri": "/x", "host": "a.io"}"#),
    ("GET http://a.ioHOST", 200, r#"{"uri": "/"}"#),
    ("GET http://u@a.io/xHOST", 400, ""),
    ("GET aHOST", 400, ""),
    ("OPTIONS *HOST", 400, ""),
    ("TRACE /HOST", 405, ""),
    ("CONNECT a.io:80HOST", 400, ""),
    ("CONNECT /HOST", 405, ""),
    ("PROPFIND /HOST", 200, "{}"),
    ("GET / HTTP/1.1", 400, ""),
    ("GET / HTTP/1.0", 404, ""),
    ("GET /healthz HTTP/1.0", 200, ""),
    ("GET /healthz HTTP/1.1\r\nHost: r.io", 404, ""),
    ("GET / HTTP/1.0\r\nHost: a.io", 200, r#"{"version": "HTTP/1.1"}"#),
    ("GET / HTTP/1.1\r\nHost:", 400, ""),
    ("GET / HTTP/1.1\r\nHost: A.IO", 200, r#"{"host": "A.IO"}"#),
    ("GET /HOST.", 200, r#"{"host": "a.io."}"#),
    ("GET /HOST..", 400, ""),
    ("GET /HOST:", 200, r#"{"host": "a.io:"}"#),
    ("GET /HOST:80", 200, r#"{"host": "a.io:80"}"#),
    ("GET /HOST/x", 400, ""),
    ("GET / HTTP/1.1\r\nHost: a..io", 400, ""),
    ("GET / HTTP/1.1\r\nHost: a io", 400, ""),
    ("GET / HTTP/1.1\r\nHost: .", 400, ""),
    ("GET / HTTP/1.1\r\nHost: [::1]", 404, ""),
    ("GET /HOST\r\nHost: a.io", 400, ""),
    ("GET /HOST\r\na: 1\r\na: 2\r\nb:", 200, r#"{"a": "1,2", "b": ""}"#),
    ("GET /HOST\r\nAuthorization: a\r\nAuthorization: b", 400, ""),
    ("GET /HOST\r\nKeep-Alive: 5\r\nTE: gzip", 200, r#"{"keep-alive": null, "te": null}"#),
    ("GET /HOST\r\nProxy: x", 200, r#"{"proxy": null}"#),
    ("GET /HOST\r\nExpect: x", 200, r#"{"expect": null}"#),
    ("GET /HOST\r\na: 1\r\n b", 400, ""),
    // nginx forwards both as upgrades, which this pod accepts.
    ("GET /HOST\r\nUpgrade: websocket", 101, ""),
    ("GET /HOST\r\nConnection: upgrade\r\nUpgrade: websocket", 101, ""),
    (
        "GET /HOST\r\nX-Forwarded-For: 1.2.3.4",
        200,
        r#"{"x-forwarded-for": "127.0.0.1", "x-original-forwarded-for": "1.2.3.4"}"#,
    ),
    ("POST /HOST\r\nContent-Length: 0", 200, r#"{"content-length": "0"}"#),
    ("POST /HOST\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0", 200, r#"{"content-length": "2"}"#),
    ("POST /HOST\r\nTransfer-Encoding: chunked\r\n\r\nz", 400, ""),
    ("POST /HOST\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0", 501, ""),
    ("POST /HOST\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nab", 400, ""),
    ("POST /HOST\r\nContent-Length: +2\r\n\r\nab", 400, ""),
    ("POST / HTTP/1.0\r\nHost: a.io\r\nTransfer-Encoding: chunked\r\n\r\n0", 400, ""),
    ("GET /app HTTP/1.1\r\nHost: r.io", 200, r#"{"uri": "/"}"#),
    ("GET /APP/x?q HTTP/1.1\r\nHost: r.io", 200, r#"{"uri": "/x?q"}"#),
    ("GET /app/a%20b HTTP/1.1\r\nHost: r.io", 200, r#"{"uri": "/a%20b"}"#),
    ("GET /app//a HTTP/1.1\r\nHost: r.io", 200, r#"{"uri": "/a"}"#),
    ("GET /app/a%3Fb HTTP/1.1\r\nHost: r.io", 200, r#"{"uri": "/a%3Fb"}"#),
    ("GET /apple HTTP/1.1\r\nHost: r.io", 404, ""),
];

#[tokio::test]
async fn requests_are_handled_as_by_nginx() {
    let site = Site::start().await;
    let pod = site.pod("web").await;
    site.ingress("web", "a.io/", "web", &[]).await;
    site.ingress("rewrite", "r.io/app(/|$)(.*)", "web", &[("rewrite-target", "/$2")]).await;
    site.until("a.io/", 200).await;
    site.until("r.io/app", 200).await;
    let mut differences = Vec::new();
    for &(request, status, expected) in REQUESTS {
        pod.seen.lock().clear();
        let code = raw_status(&site, request.replace("HOST", " HTTP/1.1\r\nHost: a.io").as_bytes()).await;
        let seen = pod.seen.lock().pop().unwrap_or_default();
        let is_expected = match serde_json::from_str::<Value>(expected) {
            Ok(fields) => fields.as_object().unwrap().iter().all(|(name, value)| seen[name] == *value),
            Err(_) => seen.is_null(),
        };
        if code != status || !is_expected {
            differences.push(format!("{request:?}: {code} {seen}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[tokio::test]
async fn responses_are_handled_as_by_nginx() {
    const HEADS: [&str; 5] = [
        "200",
        "200 OK\r\na[0]: 1",
        "200 OK\r\nno-colon",
        "200 OK\r\na: \x01",
        "200 OK\r\nServer: pod/1.0\r\nX-Accel-Buffering: no",
    ];
    let (site, listener) = (Site::start().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    site.service("web", &[listener.local_addr().unwrap().port()]).await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let head = HEADS[usize::from(request["GET /".len()] - b'0')];
            let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    site.ingress("web", "a.io/", "web", &[]).await;
    site.until("a.io/0", 200).await;
    for (number, head) in HEADS.iter().enumerate() {
        let got = site.fetch(get(&format!("a.io/{number}")), "").await;
        assert_eq!(
            (got.code, got.header("server"), got.header("x-accel-buffering")),
            (200, "", ""),
            "{head:?}"
        );
    }
}
