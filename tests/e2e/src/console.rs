//! Sessions and access control on the console port. The servers run in this process.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use apiserver::endpoint::Query;
use bytes::Bytes;
use console::Files;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full};
use http_client::{Client, tls::Trust};
use hyper_util::rt::TokioIo;
use jsonwebtoken::{Algorithm, EncodingKey, Header, jwk::Jwk};
use kontiki::ControlPlane;
use operations::pki::Pki;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt as _, time::timeout};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const PAGES: &[(&str, &[u8])] = &[("index.html", b"<!doctype html>")];
const SESSION: &str = "/console/v1/session";
const CODES: &str = "/kontiki/v1/console";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TABLE: &str = "/kontiki/v1/table?version=v1&resource=configmaps";

/// An HTTP client with a fixed origin and fixed headers.
#[derive(Clone)]
struct Sender {
    client: Client,
    origin: String,
    headers: HeaderMap,
}

struct HttpResponse {
    code: u16,
    headers: HeaderMap,
    json: Value,
}

impl Sender {
    /// Returns a client for the API port that authenticates with a certificate.
    fn user(server: &ControlPlane, name: &str, groups: &[&str]) -> anyhow::Result<Self> {
        let issued = server.pki().client(name, groups)?;
        let trust = Trust::bundle(server.pki().ca().as_bytes())?;
        let tls = trust.with_identity(issued.certificate.as_bytes(), issued.key.as_bytes())?;
        Ok(Self {
            client: Client::builder(Arc::new(tls)).build(),
            origin: server.url(),
            headers: HeaderMap::new(),
        })
    }

    /// Returns a client that acts as the server's console page before sign-in.
    async fn page(server: &ControlPlane) -> anyhow::Result<Self> {
        let user = Self::user(server, "anybody", &[])?;
        let port = until("the console listens", async || {
            Ok(user.send("POST", CODES, Value::Null).await?.json["port"].as_u64().filter(|port| *port != 0))
        });
        let origin = format!("https://127.0.0.1:{}", port.await?);
        let client =
            Client::builder(Arc::new(Trust::bundle(server.pki().ca().as_bytes())?.anonymous())).build();
        Self { client, origin: origin.clone(), headers: HeaderMap::new() }.with("origin", &origin)
    }

    fn with(&self, name: &'static str, value: &str) -> anyhow::Result<Self> {
        let mut other = self.clone();
        other.headers.insert(name, value.parse()?);
        Ok(other)
    }

    fn without(&self, name: &str) -> Self {
        let mut other = self.clone();
        other.headers.remove(name);
        other
    }

    /// Returns a client that uses this session on another server's console.
    fn on(&self, page: &Self) -> anyhow::Result<Self> {
        Self { origin: page.origin.clone(), ..self.clone() }.with("origin", &page.origin)
    }

    async fn open(
        &self,
        method: &str,
        path: &str,
        body: Value,
    ) -> anyhow::Result<http::Response<hyper::body::Incoming>> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let request = Request::builder().method(method).uri(format!("{}{path}", self.origin));
        let mut request = request.header("content-type", "application/json").body(http_client::full(body))?;
        request.headers_mut().extend(self.headers.clone());
        Ok(timeout(WAIT_TIMEOUT, self.client.request(request)).await??)
    }

    async fn send(&self, method: &str, path: &str, body: Value) -> anyhow::Result<HttpResponse> {
        let (head, body) = self.open(method, path, body).await?.into_parts();
        let body = timeout(WAIT_TIMEOUT, body.collect()).await??.to_bytes();
        let json = serde_json::from_slice(&body).unwrap_or_default();
        Ok(HttpResponse { code: head.status.as_u16(), headers: head.headers, json })
    }

    async fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.send("GET", path, Value::Null).await
    }

    async fn expect(&self, method: &str, path: &str, code: u16) -> anyhow::Result<()> {
        let response = self.send(method, path, Value::Null).await?;
        ensure!(
            response.code == code,
            "{method} {path}: {} and not {code}: {}",
            response.code,
            response.json
        );
        Ok(())
    }

    async fn create(&self, path: &str, object: Value) -> anyhow::Result<Value> {
        let response = self.send("POST", path, object).await?;
        ensure!(response.code < 300, "POST {path}: {}", response.json);
        Ok(response.json)
    }

    /// Signs in as `user`, and checks that the sign-in code cannot be reused.
    async fn sign_in(&self, user: &Self) -> anyhow::Result<Self> {
        let code = json!({"code": user.create(CODES, Value::Null).await?["code"]});
        let response = self.send("POST", SESSION, code.clone()).await?;
        let token =
            response.json["token"].as_str().with_context(|| format!("no session: {}", response.json))?;
        let (cookie, attributes) =
            response.headers["set-cookie"].to_str()?.split_once(';').context("a bare cookie")?;
        ensure!(["Secure", "HttpOnly", "SameSite=Strict"].iter().all(|one| attributes.contains(one)));
        ensure!(self.send("POST", SESSION, code).await?.code == 401, "a code worked twice");
        self.with("cookie", cookie)?.with("x-kontiki-session", token)
    }

    /// Returns a client that sends this session in a WebSocket handshake.
    fn websocket(&self) -> anyhow::Result<Self> {
        let protocols = format!("watch, session.kontiki.io.{}", self.headers["x-kontiki-session"].to_str()?);
        self.without("x-kontiki-session")
            .with("connection", "Upgrade")?
            .with("upgrade", "websocket")?
            .with("sec-websocket-version", "13")?
            .with("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")?
            .with("sec-websocket-protocol", &protocols)
    }

    /// Returns the names in a table or search result, once no objects are pending.
    async fn names(&self, path: &str) -> anyhow::Result<Vec<String>> {
        let is_read = |response: &HttpResponse| {
            response.code == 200 && response.json["pending"].as_u64().unwrap_or(0) == 0
        };
        let response = until(path, async || Ok(Some(self.get(path).await?).filter(is_read))).await?.json;
        let rows =
            response["rows"].as_array().or(response["items"].as_array()).context("neither rows nor items")?;
        Ok(rows.iter().filter_map(|row| row["name"].as_str().map(str::to_owned)).collect())
    }
}

async fn until<T>(what: &str, attempt: impl AsyncFn() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let begin = Instant::now();
    while begin.elapsed() < WAIT_TIMEOUT {
        if let Some(outcome) = attempt().await? {
            return Ok(outcome);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("gave up waiting for: {what}")
}

fn builder() -> kontiki::Builder {
    ControlPlane::builder().in_memory().without_controllers().without_scheduler().configure(|options| {
        options.console_listen = Some(([127, 0, 0, 1], 0).into());
        options.console_files = Some(Files::Embedded(PAGES));
    })
}

fn map(name: &str, keys: usize) -> Value {
    let data: serde_json::Map<String, Value> = (0..keys).map(|key| (key.to_string(), "".into())).collect();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// Lets ann list the ConfigMaps of the namespace `default`, and nothing else.
async fn grant(admin: &Sender) -> anyhow::Result<()> {
    let (rbac, version) =
        ("/apis/rbac.authorization.k8s.io/v1/namespaces/default", "rbac.authorization.k8s.io/v1");
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps", "namespaces"], "verbs": ["list"]}]);
    let role = json!({"apiVersion": version, "kind": "Role", "metadata": {"name": "ann"}, "rules": rules});
    admin.create(&format!("{rbac}/roles"), role).await?;
    let binding = json!({"apiVersion": version, "kind": "RoleBinding", "metadata": {"name": "ann"},
        "subjects": [{"kind": "User", "name": "ann"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "ann"}});
    admin.create(&format!("{rbac}/rolebindings"), binding).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_requires_a_session_and_acts_as_its_user() -> anyhow::Result<()> {
    let server = builder().start().await?;
    let (admin, page) = (Sender::user(&server, "root", &["system:masters"])?, Sender::page(&server).await?);
    let index = page.get("/r/core/pods").await?;
    ensure!(
        index.code == 200
            && index.headers["content-security-policy"].to_str()?.contains("script-src 'self';")
    );
    page.expect("GET", "/version", 401).await?;
    page.with("host", "rebound.example")?.expect("GET", "/", 403).await?;
    admin.with("impersonate-user", "ann")?.expect("POST", CODES, 403).await?;

    let root = page.sign_in(&admin).await?;
    root.expect("GET", MAPS, 200).await?;
    root.without("cookie").expect("GET", MAPS, 401).await?;
    root.without("x-kontiki-session").expect("GET", MAPS, 401).await?;
    root.with("origin", "https://127.0.0.1:30080")?.expect("GET", MAPS, 403).await?;
    root.without("origin").expect("DELETE", MAPS, 403).await?;
    root.expect("POST", CODES, 403).await?;
    for path in [
        "/api/v1/namespaces/default/pods/a/proxy/",
        "/api/v1/namespaces/default/services/a/%70roxy/",
        "/api/v1/nodes/a/proxy/metrics",
        "/kontiki/encryption",
    ] {
        root.expect("GET", path, 403).await?;
    }
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let acting = root.with("impersonate-user", "ann")?;
    let review = acting.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", review).await?;
    ensure!(review["status"]["userInfo"]["username"] == "root", "{review}");

    let ann = page.sign_in(&Sender::user(&server, "ann", &[])?).await?;
    ann.expect("GET", MAPS, 403).await?;
    ensure!(ann.create("/kontiki/v1/yaml", json!({"a": 1})).await? == json!([{"a": 1}]));
    let mut revoked = map(api::revocation::NAME, 0);
    revoked["data"]["users"] = "ann".into();
    admin.create("/api/v1/namespaces/kube-system/configmaps", revoked).await?;
    until("the session ends with its certificate", async || {
        Ok((ann.get(SESSION).await?.code == 401).then_some(()))
    })
    .await?;

    let watch = format!("{MAPS}?watch=true");
    root.websocket()?.with("origin", "https://evil.example")?.expect("GET", &watch, 403).await?;
    root.websocket()?.without("origin").expect("GET", &watch, 403).await?;
    let upgraded = root.websocket()?.open("GET", &watch, Value::Null).await?;
    ensure!(
        upgraded.status() == 101 && upgraded.headers()["sec-websocket-protocol"] == "watch",
        "{upgraded:?}"
    );
    let mut socket = TokioIo::new(hyper::upgrade::on(upgraded).await?);
    let stream = root.open("GET", &watch, Value::Null).await?;
    ensure!(stream.status() == 200);
    root.expect("DELETE", SESSION, 200).await?;
    root.expect("GET", MAPS, 401).await?;
    // Both streams must close, cleanly or not.
    _ = timeout(WAIT_TIMEOUT, socket.read_to_end(&mut Vec::new()))
        .await
        .context("a WebSocket outlived its session")?;
    _ = timeout(WAIT_TIMEOUT, stream.into_body().collect()).await.context("a watch outlived its session")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_and_the_search_show_only_what_the_user_may_list() -> anyhow::Result<()> {
    let server = builder().start().await?;
    let admin = Sender::user(&server, "root", &["system:masters"])?;
    grant(&admin).await?;
    for (name, keys) in [("shop-a", 10), ("shop-b", 9), ("other", 1)] {
        admin.create(MAPS, map(name, keys)).await?;
    }
    let last = admin.create("/api/v1/namespaces/kube-system/configmaps", map("shop-hidden", 0)).await?;
    let before = last["metadata"]["resourceVersion"].as_str().context("no resource version")?;
    let ann = Sender::page(&server).await?.sign_in(&Sender::user(&server, "ann", &[])?).await?;

    let shop = format!("{TABLE}&namespace=default&search=SHOP&sort=Data");
    ensure!(ann.names(&shop).await? == ["shop-b", "shop-a"]);
    ensure!(ann.names(&format!("{shop}&order=desc&offset=1&limit=1")).await? == ["shop-b"]);
    ensure!(ann.names("/kontiki/v1/search?q=shop").await? == ["shop-a", "shop-b"]);
    ensure!(admin.names("/kontiki/v1/search?q=shop").await? == ["shop-a", "shop-b", "shop-hidden"]);
    ann.expect("GET", TABLE, 403).await?;
    ann.expect("GET", "/kontiki/v1/table?version=v1&resource=namespaces&namespace=default", 404).await?;

    ensure!(admin.send("PUT", &format!("{MAPS}/shop-a"), map("shop-a", 2)).await?.code == 200);
    ensure!(ann.names(&shop).await? == ["shop-a", "shop-b"]);
    ensure!(admin.names(&format!("{shop}&at={before}")).await? == ["shop-b", "shop-a"]);
    ann.expect("GET", &format!("{shop}&at={before}"), 403).await?;
    ensure!(ann.names(&format!("/kontiki/v1/search?q=shop&at={before}")).await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_outlives_the_server_that_created_it() -> anyhow::Result<()> {
    let mut servers = builder().start_cluster(3).await?;
    let other = Sender::page(&servers[1]).await?;
    let admin = Sender::user(&servers[0], "root", &["system:masters"])?;
    let root = Sender::page(&servers[0]).await?.sign_in(&admin).await?.on(&other)?;
    drop(servers.remove(0));
    until("another server answers", async || match root.get(MAPS).await?.code {
        401 => bail!("the session is gone"),
        code => Ok((code == 200).then_some(())),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_does_not_stop_the_server_and_is_bound_later() -> anyhow::Result<()> {
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?;
    let server = builder().configure(|options| options.console_listen = Some(address)).start().await?;
    let page = Sender::page(&server).await?;
    drop(taken);
    until("the pages are served", async || Ok(page.get("/").await.ok().filter(|index| index.code == 200)))
        .await
        .map(drop)
}

/// Starts an OpenID provider that issues an ID token for the code `granted` with the verifier `right`.
/// Returns its URL.
async fn provider(pki: &Pki, expires: jiff::Timestamp) -> anyhow::Result<String> {
    let serving_cert = pki.server("provider", &[[127, 0, 0, 1].into()], "example")?;
    let tls =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(
                vec![CertificateDer::from_pem_slice(serving_cert.certificate.as_bytes())?],
                PrivateKeyDer::from_pem_slice(serving_cert.key.as_bytes())?,
            )?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let key = EncodingKey::from_ec_der(key_pair::generate()?.serialized_der());
    let claims = json!({"iss": url, "aud": "console", "sub": "ann", "exp": expires.as_second()});
    let token = json!({"id_token": jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key)?});
    // One document serves as both the discovery document and the JWKS.
    let about = json!({"issuer": url, "jwks_uri": url, "keys": [Jwk::from_encoding_key(&key, Algorithm::ES256)?],
        "authorization_endpoint": format!("{url}/login"), "token_endpoint": format!("{url}/token")});
    let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
        let (about, token) = (about.clone(), token.clone());
        async move {
            let form = request.into_body().collect().await?.to_bytes();
            let form = Query::parse(&String::from_utf8_lossy(&form));
            let response = match (form.get("code"), form.get("code_verifier")) {
                (None, _) => about,
                (Some("granted"), Some("right")) if form.text("redirect_uri").ends_with("/callback") => token,
                _ => json!({"error": "invalid_grant"}),
            };
            Ok::<_, hyper::Error>(http::Response::new(Full::new(Bytes::from(response.to_string()))))
        }
    });
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                let http = hyper::server::conn::http1::Builder::new();
                tokio::spawn(http.serve_connection(TokioIo::new(stream), service.clone()));
            }
        }
    });
    Ok(url)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oidc_session_needs_the_verifier_and_expires_with_its_token() -> anyhow::Result<()> {
    let (pki, file) = (Pki::create()?, tempfile::NamedTempFile::new()?);
    let expires = jiff::Timestamp::from_second(jiff::Timestamp::now().as_second() + 3600)?;
    let url = provider(&pki, expires).await?;
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": [{
        "issuer": {"url": url, "audiences": ["console"], "certificateAuthority": pki.ca()},
        "claimMappings": {"username": {"claim": "sub", "prefix": "sso:"}},
    }]});
    std::fs::write(file.path(), configuration.to_string())?;
    let builder = builder().configure(|options| {
        options.authentication_config = Some(file.path().into());
        options.console_oidc_client_id = Some("console".into());
    });
    let server = builder.start().await?;
    let page = Sender::page(&server).await?;
    let offered = page.get("/console/v1/sign-in").await?.json;
    ensure!(offered["oidc"]["authorizationEndpoint"] == format!("{url}/login"), "{offered}");
    ensure!(page.send("POST", SESSION, json!({"code": "granted", "verifier": "wrong"})).await?.code == 401);
    let session = page.create(SESSION, json!({"code": "granted", "verifier": "right"})).await?;
    ensure!(session["user"] == "sso:ann" && session["expires"] == json!(expires), "{session}");
    Ok(())
}
