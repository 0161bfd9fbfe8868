//! The proxy through which a server reaches HTTPS services outside the cluster, such as OpenID Connect
//! issuers.

use std::{io, sync::Arc};

use futures::FutureExt as _;
use http::Uri;
use http_client::{Builder, Stream};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// Maximum size of a proxy's response to `CONNECT`, which is only a status line and a few headers.
const RESPONSE_BYTES_MAX: usize = 8 * 1024;

/// Proxy settings for outgoing HTTPS. By default, no proxy is used.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct HttpProxy {
    /// `http://[USER:PASSWORD@]HOST:PORT`.
    pub url: Option<String>,
    /// Domains, addresses and CIDRs that are reached directly, as in `NO_PROXY`.
    pub exceptions: Vec<String>,
}

impl std::fmt::Debug for HttpProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpProxy").field("exceptions", &self.exceptions).finish_non_exhaustive()
    }
}

impl HttpProxy {
    /// Configures a client to use the proxy, if any. TLS remains end to end.
    pub fn configure(&self, client: Builder) -> Builder {
        let Some(url) = &self.url else { return client };
        let matcher = Matcher::builder().https(url.clone()).no(self.exceptions.join(",")).build();
        client.dial(Arc::new(move |target: Uri| connect(matcher.intercept(&target), target).boxed()))
    }
}

async fn connect(proxy: Option<Intercept>, target: Uri) -> io::Result<Box<dyn Stream>> {
    let mut stream = TcpStream::connect(authority(proxy.as_ref().map_or(&target, Intercept::uri))).await?;
    stream.set_nodelay(true)?;
    let Some(proxy) = proxy else { return Ok(Box::new(stream)) };
    let (target, credentials) =
        (authority(&target), proxy.basic_auth().and_then(|value| value.to_str().ok()));
    let credentials =
        credentials.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{credentials}\r\n");
    stream.write_all(request.as_bytes()).await?;
    // Read the proxy's response one byte at a time, so that no tunneled data after the headers is consumed.
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        if response.len() == RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the proxy's response is too long"));
        }
        response.push(stream.read_u8().await?);
    }
    let response = String::from_utf8_lossy(&response);
    let status = response.lines().next().unwrap_or_default();
    match status.split(' ').nth(1) {
        Some("200") => Ok(Box::new(stream)),
        _ => Err(io::Error::other(format!("the proxy failed to connect to {target}: {status}"))),
    }
}

/// `HOST:PORT` of a URL.
fn authority(url: &Uri) -> String {
    let usual = if url.scheme_str() == Some("https") { 443 } else { 80 };
    format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(usual))
}

#[cfg(test)]
mod tests {
    use http_client::{Client, full, tls::Trust};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connect_uses_the_proxy_unless_the_target_is_excluded() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let proxy =
            HttpProxy { url: Some(format!("http://a:b@{address}")), exceptions: vec!["127.0.0.0/8".into()] };
        let client = proxy.configure(Client::builder(Arc::new(Trust::none().anonymous()))).build();
        let tunnel: &[u8] = b"CONNECT a.example:443 HTTP/1.1\r\nHost: a.example:443\r\nProxy-Authorization: Basic YTpi\r\n\r\n";
        let handshake: &[u8] = &[0x16, 3];
        for (url, expect) in
            [("https://a.example/".to_owned(), tunnel), (format!("https://{address}/"), handshake)]
        {
            let request = http::Request::get(url).body(full(Default::default())).unwrap();
            let serve = async {
                let mut received = vec![0; expect.len()];
                listener.accept().await.unwrap().0.read_exact(&mut received).await.unwrap();
                received
            };
            assert_eq!(tokio::join!(client.request(request), serve).1, expect);
        }
    }
}
