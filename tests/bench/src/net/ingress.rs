//! Measures CPU time per HTTP/1.1 request with a 1 KiB response on keep-alive connections, in plaintext and
//! over TLS 1.3.

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::ensure;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs::default_provider};
use rustls_pki_types::ServerName;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Mutex,
};
use tokio_rustls::TlsConnector;

use super::{
    Figure, Figures, RunConfig,
    node::{Node, Peer, find_peer, until},
};
use crate::load::{self, Until};

const HOST: &str = "bench.example";
const BODY_BYTES: usize = 1024;
const CONNECTIONS: usize = 32;
/// The HTTP and HTTPS ports of each proxy.
const KONTIKI_PORTS: [u16; 2] = [80, 443];
const NGINX_PORTS: [u16; 2] = [8080, 8443];
const TRAEFIK_PORTS: [u16; 2] = [9080, 9443];

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

pub async fn measure(node: &Node, run_config: RunConfig, figures: &mut Figures) -> anyhow::Result<()> {
    let origin = origin(node.outside).await?;
    let generated = key_pair::self_signed(HOST)?;
    let (certificate, key) = (generated.cert.pem(), generated.signing_key.serialize_pem());
    node.service("origin", json!({"ports": [{"port": 80}]}), &[node.outside], origin).await?;
    let secret =
        json!({"metadata": {"name": "origin"}, "stringData": {"tls.crt": certificate, "tls.key": key}});
    node.create("v1", "Secret", secret).await?;
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "origin", "port": {"number": 80}}}});
    let ingress = json!({"metadata": {"name": "origin", "annotations": {"kontiki.io/ssl-redirect": "false"}},
        "spec": {"tls": [{"secretName": "origin"}], "rules": [{"host": HOST, "http": {"paths": [path]}}]}});
    node.create("networking.k8s.io/v1", "Ingress", ingress).await?;
    let (certificate, key) = (node.file("tls.crt", &certificate)?, node.file("tls.key", &key)?);
    let peers = [
        (nginx(node, origin, &certificate, &key)?, NGINX_PORTS, [Figure::NginxPlain, Figure::NginxTls]),
        (
            traefik(node, origin, &certificate, &key)?,
            TRAEFIK_PORTS,
            [Figure::TraefikPlain, Figure::TraefikTls],
        ),
    ];
    let kontiki = node.child("kontiki-ingress").await?;

    let mut roots = RootCertStore::empty();
    roots.add(generated.cert.der().clone())?;
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    let tls = TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth()));
    for _ in 0..run_config.rounds {
        for (kind, tls) in [None, Some(&tls)].into_iter().enumerate() {
            let ours = turn(kontiki, (node.address, KONTIKI_PORTS[kind]), tls, run_config).await?;
            for (peer, ports, rows) in &peers {
                figures.note(rows[kind], 0, ours);
                if let Some(peer) = peer {
                    let theirs = turn(peer.pid, (node.address, ports[kind]), tls, run_config).await?;
                    figures.note(rows[kind], 1, theirs);
                }
            }
        }
    }
    Ok(())
}

/// Starts nginx with one worker. It sets the same headers as Kontiki and ingress-nginx, and writes no access
/// log. Unlike Kontiki, it keeps no metrics and no per-client memory accounts.
fn nginx(node: &Node, origin: u16, certificate: &str, key: &str) -> anyhow::Result<Option<Peer>> {
    let Some(program) = find_peer("nginx") else { return Ok(None) };
    let [plain, secure] = NGINX_PORTS;
    let directories = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|of| format!("{of}_temp_path {of};"))
        .concat();
    let headers = [
        "Connection ''",
        "Host $http_host",
        "X-Forwarded-For $remote_addr",
        "X-Real-IP $remote_addr",
        "X-Forwarded-Host $http_host",
        "X-Forwarded-Port $server_port",
        "X-Forwarded-Proto $scheme",
        "X-Forwarded-Scheme $scheme",
        "X-Scheme $scheme",
        "X-Request-ID $request_id",
    ];
    let (headers, outside) =
        (headers.map(|header| format!("proxy_set_header {header};")).concat(), node.outside);
    let site = format!(
        "server_name {HOST}; location / {{ proxy_pass http://origin; proxy_http_version 1.1; {headers} }}"
    );
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; keepalive_requests 100000000; {directories}
            upstream origin {{ server {outside}:{origin}; keepalive 320; keepalive_requests 100000000; }}
            server {{ listen {plain}; {site} }}
            server {{
                listen {secure} ssl; {site}
                ssl_protocols TLSv1.3; ssl_certificate {certificate}; ssl_certificate_key {key};
                add_header Strict-Transport-Security 'max-age=31536000; includeSubDomains' always;
            }}
        }}"
    );
    node.spawn(&program, &["-p", ".", "-e", "stderr", "-c", &node.file("nginx.conf", &config)?]).map(Some)
}

/// Starts Traefik. Like Kontiki, it keeps metrics per backend and writes no access log. It sets its own
/// forwarding headers and HSTS, but cannot generate request IDs.
fn traefik(node: &Node, origin: u16, certificate: &str, key: &str) -> anyhow::Result<Option<Peer>> {
    let Some(program) = find_peer("traefik") else { return Ok(None) };
    let rule = format!("Host(`{HOST}`) && PathPrefix(`/`)");
    let routes = json!({
        "http": {
            "routers": {
                "plain": {"entryPoints": ["plain"], "rule": rule, "service": "origin"},
                "secure": {"entryPoints": ["secure"], "rule": rule, "service": "origin", "tls": {}, "middlewares": ["hsts"]},
            },
            "middlewares": {"hsts": {"headers": {"stsSeconds": 31_536_000, "stsIncludeSubdomains": true}}},
            "services": {"origin": {"loadBalancer": {"servers": [{"url": format!("http://{}:{origin}", node.outside)}]}}},
        },
        "tls": {"certificates": [{"certFile": certificate, "keyFile": key}]},
    });
    let [plain, secure] = TRAEFIK_PORTS.map(|port| json!({"address": format!(":{port}")}));
    let config = json!({
        "global": {"checkNewVersion": false},
        "entryPoints": {"plain": plain, "secure": secure},
        "providers": {"file": {"filename": node.file("routes.yaml", &routes.to_string())?}},
        "serversTransport": {"maxIdleConnsPerHost": 320},
        // Without manual routing, Traefik would serve its metrics on nginx's port.
        "metrics": {"prometheus": {"addEntryPointsLabels": false, "manualRouting": true}},
    });
    node.spawn(&program, &["--configFile", &node.file("traefik.yaml", &config.to_string())?]).map(Some)
}

/// Measures the server's CPU time per request, in microseconds.
async fn turn(
    pid: u32,
    to: (Ipv4Addr, u16),
    tls: Option<&TlsConnector>,
    run_config: RunConfig,
) -> anyhow::Result<f64> {
    until("the proxy", async || connect(to, tls).await.is_ok()).await?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(Mutex::new(connect(to, tls).await?));
    }
    let connections = &connections;
    let request = |client: usize, _| async move { execute(&mut **connections[client].lock().await).await };
    Ok(load::run(&[pid], CONNECTIONS, Until::Elapsed(run_config.duration), request).await?.server_us())
}

/// Opens a connection and verifies it with one request.
async fn connect(to: (Ipv4Addr, u16), tls: Option<&TlsConnector>) -> anyhow::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(to).await?;
    stream.set_nodelay(true)?;
    let mut stream: Box<dyn Stream> = match tls {
        Some(tls) => Box::new(tls.connect(ServerName::try_from(HOST)?, stream).await?),
        None => Box::new(stream),
    };
    execute(&mut *stream).await?;
    Ok(stream)
}

async fn execute(stream: &mut dyn Stream) -> anyhow::Result<()> {
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::with_capacity(2 * BODY_BYTES);
    while !response.ends_with(&[b'x'; BODY_BYTES]) {
        ensure!(stream.read_buf(&mut response).await? > 0, "the proxy closed the connection");
        ensure!(
            response.iter().zip(b"HTTP/1.1 200").all(|(got, expect)| got == expect),
            "{}",
            String::from_utf8_lossy(&response)
        );
    }
    Ok(())
}

/// Starts an origin server with a fixed response, and returns its port.
pub async fn origin(address: Ipv4Addr) -> anyhow::Result<u16> {
    let listener = TcpListener::bind((address, 0)).await?;
    let port = listener.local_addr()?.port();
    let response: Arc<str> =
        format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n{}", "x".repeat(BODY_BYTES)).into();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (response, mut request) = (Arc::clone(&response), Vec::with_capacity(1024));
            tokio::spawn(async move {
                while stream.read_buf(&mut request).await? > 0 {
                    if request.ends_with(b"\r\n\r\n") {
                        request.clear();
                        stream.write_all(response.as_bytes()).await?;
                    }
                }
                std::io::Result::Ok(())
            });
        }
    });
    Ok(port)
}
