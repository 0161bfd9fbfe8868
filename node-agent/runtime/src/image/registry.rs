//! A registry client that pulls content according to the OCI distribution specification.
//!
//! A pod can name any server, so every response has a size limit and a timeout, and is verified against its
//! digest. Credentials are sent only after a challenge, and are not forwarded on a redirect to another host.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use proto::cri::AuthConfig;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_RANGE, CONTENT_TYPE, LOCATION, RANGE, WWW_AUTHENTICATE,
};
use reqwest::{Client, Method, NoProxy, Proxy, Request, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;
use tokio::io::AsyncWriteExt;

use super::config::{self, Descriptor};
use super::digest::{Hasher, has_digest};
use super::reference::is_digest;
use super::registries::{Endpoint, Tls, is_loopback};
use crate::error::{Error, Result, chain};
use crate::limits::{
    IMAGE_DOCUMENT_BYTES_MAX, REGISTRY_ATTEMPTS_MAX, REGISTRY_BACKOFF, REGISTRY_CONNECT_TIMEOUT,
    REGISTRY_DOCUMENT_TIMEOUT, REGISTRY_MESSAGE_BYTES_MAX, REGISTRY_REDIRECTS_MAX, REGISTRY_RESUME_BYTES_MIN,
    REGISTRY_SETBACKS_MAX, REGISTRY_SILENCE_TIMEOUT,
};

const ACCEPTED: [&str; 5] = [
    config::INDEX,
    config::MANIFEST,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "*/*",
];

/// A client for one repository at one endpoint.
pub struct Repository {
    client: Client,
    /// The client for loopback addresses, if the endpoint has one.
    loopback: Option<Client>,
    endpoint: Endpoint,
    /// The last accepted `Authorization` header, and whether it was obtained with credentials.
    authorization: Mutex<Option<(String, bool)>>,
}

/// The `WWW-Authenticate` challenge of a 401 response.
#[derive(Debug, PartialEq, Eq)]
enum Challenge {
    Basic,
    /// A bearer token challenge and its parameters.
    Bearer(BTreeMap<String, String>),
}

impl Repository {
    /// Creates a client without connecting. Blocks while reading certificates.
    pub fn new(endpoint: Endpoint, proxies: &crate::Proxies) -> Result<Self> {
        let builder = |tls: &Tls| -> Result<reqwest::ClientBuilder> {
            Ok(Client::builder()
                .tls_backend_preconfigured(super::tls::client_config(tls)?)
                .user_agent(concat!("kontiki/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(REGISTRY_CONNECT_TIMEOUT)
                .read_timeout(REGISTRY_SILENCE_TIMEOUT))
        };
        let mut client = builder(&endpoint.tls)?;
        let (http, https) =
            (proxies.http.as_deref().map(Proxy::http), proxies.https.as_deref().map(Proxy::https));
        for proxy in http.into_iter().chain(https) {
            let exceptions = NoProxy::from_string(&proxies.exceptions.join(","));
            client = client.proxy(proxy.map_err(unavailable)?.no_proxy(exceptions));
        }
        // Bypass the proxy for loopback addresses, which would otherwise refer to the proxy's host.
        let loopback = match endpoint.loopback_tls() {
            Some(tls) => Some(builder(&tls)?.no_proxy().build().map_err(unavailable)?),
            None => None,
        };
        Ok(Self {
            client: client.build().map_err(unavailable)?,
            loopback,
            endpoint,
            authorization: Mutex::default(),
        })
    }

    /// Whether the client authenticated with credentials, in which case the content may be private.
    pub fn used_credentials(&self) -> bool {
        self.authorization.lock().as_ref().is_some_and(|(_, took)| *took)
    }

    /// Fetches a manifest or an index by tag or digest.
    pub async fn manifest(&self, reference: &str) -> Result<Vec<u8>> {
        match self.document("manifests", reference).await {
            // Some old registries serve a manifest by its digest only as a blob.
            Err(error @ Error::ImageNotFound(_)) if is_digest(reference) => {
                self.blob(reference).await.or(Err(error))
            }
            outcome => outcome,
        }
    }

    /// Asks for the digest of a manifest or an index without fetching it. Returns `None` if the registry does
    /// not tell.
    pub async fn resolve(&self, reference: &str) -> Result<Option<String>> {
        match in_time(Box::pin(self.request(Method::HEAD, "manifests", reference, 0))).await {
            Ok(response) => {
                let digest = response.headers().get("docker-content-digest").and_then(|it| it.to_str().ok());
                // The status alone proves nothing, because a proxy may answer with its login page.
                let is_valid = |it: &&str| is_digest(it) && (*it == reference || !is_digest(reference));
                Ok(digest.filter(is_valid).map(String::from))
            }
            Err(error @ Error::RegistryUnavailable(_)) => Err(error),
            // Some registries do not implement HEAD, and only a GET response explains a refusal.
            Err(_) => Ok(None),
        }
    }

    /// Fetches a small blob into memory.
    pub async fn blob(&self, digest: &str) -> Result<Vec<u8>> {
        self.document("blobs", validate_digest(digest)?).await
    }

    /// Checks with a HEAD request whether this client may fetch a blob.
    pub async fn has(&self, digest: &str) -> bool {
        let Ok(digest) = validate_digest(digest) else { return false };
        in_time(Box::pin(self.request(Method::HEAD, "blobs", digest, 0))).await.is_ok()
    }

    /// Downloads a blob to a file and verifies it. Calls `count` with the size of each chunk. Resumes after
    /// a broken connection.
    pub async fn download(&self, blob: &Descriptor, path: &Path, count: impl Fn(u64)) -> Result<()> {
        let digest = validate_digest(&blob.digest)?;
        let get = |offset| Box::pin(self.request(Method::GET, "blobs", digest, offset));
        let mut response = get(0).await?;
        let mut file = tokio::fs::File::create(path).await.map_err(Error::file("creating", path))?;
        let (mut hash, mut left, mut start) = (Hasher::like(digest), blob.size, 0);
        // The consecutive connections that made little progress, and the bytes that are being sent again.
        let (mut setbacks, mut repeated) = (0, 0);
        loop {
            let offset = blob.size - left;
            let chunk = match response.chunk().await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => break,
                Err(_) if left == 0 => break,
                Err(error) => {
                    setbacks = if offset - start >= REGISTRY_RESUME_BYTES_MIN { 0 } else { setbacks + 1 };
                    if setbacks > REGISTRY_SETBACKS_MAX || (setbacks > 0 && error.is_timeout()) {
                        return Err(unavailable(error));
                    }
                    (response, start) = (get(offset).await?, offset);
                    repeated = if starts_at(&response, offset) { 0 } else { offset };
                    continue;
                }
            };
            let skipped = repeated.min(chunk.len() as u64);
            repeated -= skipped;
            let chunk = chunk.slice(skipped as usize..);
            left = left.checked_sub(chunk.len() as u64).ok_or_else(|| digest_mismatch(&blob.digest))?;
            hash.update(&chunk);
            file.write_all(&chunk).await.map_err(Error::file("writing", path))?;
            count(chunk.len() as u64);
        }
        file.flush().await.map_err(Error::file("writing", path))?;
        if hash.finish() == blob.digest { Ok(()) } else { Err(digest_mismatch(&blob.digest)) }
    }

    async fn document(&self, kind: &str, reference: &str) -> Result<Vec<u8>> {
        let fetch = async {
            body(self.request(Method::GET, kind, reference, 0).await?, IMAGE_DOCUMENT_BYTES_MAX).await
        };
        let bytes = in_time(Box::pin(fetch)).await?;
        if is_digest(reference) && !has_digest(&bytes, reference) {
            return Err(digest_mismatch(reference));
        }
        Ok(bytes)
    }

    /// Sends a request and, if challenged, tries each credential in turn. This also refreshes a token that
    /// expired during the pull.
    async fn request(&self, method: Method, kind: &str, reference: &str, offset: u64) -> Result<Response> {
        let Endpoint { url: root, repository, mirror_of, credentials, .. } = &self.endpoint;
        let mut url = root.clone();
        url.set_path(&format!("{}/{repository}/{kind}/{reference}", root.path()));
        if let Some(registry) = mirror_of {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        let send = |url: &Url, authorization: Option<String>| {
            let request =
                self.client.request(method.clone(), url.clone()).header(ACCEPT, ACCEPTED.join(", "));
            let request =
                if offset > 0 { request.header(RANGE, format!("bytes={offset}-")) } else { request };
            self.follow(authorization.into_iter().fold(request, |it, value| it.header(AUTHORIZATION, value)))
        };
        let known = self.authorization.lock().clone();
        let response = send(&url, known.map(|(value, _)| value)).await?;
        let is_challenged = response.status() == StatusCode::UNAUTHORIZED;
        // Vanity domains often redirect to a public registry, which requires a token even for anonymous
        // pulls.
        let is_own = is_same_server(&url, response.url());
        let (url, credentials) =
            if is_own { (url, &credentials[..]) } else { (response.url().clone(), &credentials[..0]) };
        let challenge = {
            let headers = response.headers().get_all(WWW_AUTHENTICATE);
            let offered = headers
                .iter()
                .filter_map(|value| Challenge::parse(&String::from_utf8_lossy(value.as_bytes())));
            offered.min_by_key(|challenge| *challenge == Challenge::Basic)
        };
        let Some(challenge) = challenge.filter(|_| is_challenged) else {
            return error_for_status(response).await;
        };
        let mut outcome = error_for_status(response).await;
        for position in 0..credentials.len().max(1) {
            let auth = credentials.get(position);
            match self.authorization_for(&challenge, auth).await {
                Ok(None) => {}
                Ok(Some(value)) => {
                    outcome = error_for_status(send(&url, Some(value.clone())).await?).await;
                    if outcome.is_ok() {
                        if is_own {
                            *self.authorization.lock() = Some((value, auth.is_some()));
                        }
                        break;
                    }
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Sends a request and follows redirects. A request with a body is not redirected, because the body
    /// contains a secret.
    ///
    /// Redirects are followed manually, because reqwest drops `Authorization` for only one hop and would send
    /// it again if the new host redirected to itself.
    async fn follow(&self, request: RequestBuilder) -> Result<Response> {
        let mut request = request.build().map_err(unavailable)?;
        for _ in 0..=REGISTRY_REDIRECTS_MAX {
            let again = request.try_clone().filter(|it| it.body().is_none());
            let response = Box::pin(self.execute(request)).await.map_err(unavailable)?;
            let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
            let next =
                location.and_then(|value| response.url().join(str::from_utf8(value.as_bytes()).ok()?).ok());
            let (Some(again), Some(next)) = (again, next) else { return Ok(response) };
            request = again;
            if !is_same_server(request.url(), &next) {
                request.headers_mut().remove(AUTHORIZATION);
            }
            *request.url_mut() = next;
        }
        Err(Error::RegistryUnavailable("too many redirects".into()))
    }

    /// Sends a request, and repeats it after a failure that is likely to be brief.
    async fn execute(&self, request: Request) -> reqwest::Result<Response> {
        let client = self.loopback.as_ref().filter(|_| is_loopback(request.url())).unwrap_or(&self.client);
        // Another endpoint is tried after a mirror, and plain HTTP after HTTPS on a loopback address.
        let is_last_resort = !self.endpoint.is_listed && !is_loopback(&self.endpoint.url);
        let mut last_status = None;
        for failures in 1..REGISTRY_ATTEMPTS_MAX {
            let Some(attempt) = request.try_clone() else { break };
            let outcome = client.execute(attempt).await;
            let status = outcome.as_ref().ok().map(|response| response.status().as_u16());
            let is_brief = match &outcome {
                Ok(_) if matches!(status, Some(500 | 503 | 504)) => status != last_status,
                Ok(_) => matches!(status, Some(408 | 429)),
                Err(error) if error.is_connect() => is_last_resort,
                Err(error) => !error.is_timeout(),
            };
            if !is_brief {
                return outcome;
            }
            last_status = status;
            tokio::time::sleep(REGISTRY_BACKOFF.delay(failures)).await;
        }
        client.execute(request).await
    }

    /// Returns the `Authorization` header for a challenge, or `None` if there is nothing to try.
    async fn authorization_for(
        &self,
        challenge: &Challenge,
        auth: Option<&AuthConfig>,
    ) -> Result<Option<String>> {
        if let Some(auth) = auth.filter(|auth| !auth.registry_token.is_empty()) {
            return Ok(Some(format!("Bearer {}", auth.registry_token)));
        }
        let basic = auth.and_then(basic);
        let Challenge::Bearer(parameters) = challenge else { return Ok(basic) };
        // Require HTTPS for a token service on another origin. Otherwise a registry could make the node fetch
        // a token from the cloud metadata service and send it to the registry. Only an HTTP endpoint that the
        // administrator listed is exempt: one on loopback may be a tenant's NodePort.
        let Endpoint { url: root, is_listed, .. } = &self.endpoint;
        let is_exempt = *is_listed && root.scheme() == "http";
        let is_secure = |url: &Url| url.scheme() == "https" || url.origin() == root.origin() || is_exempt;
        let insecure = || Error::Unauthorized("the registry does not specify an HTTPS token service".into());
        let realm = parameters.get("realm").and_then(|realm| Url::parse(realm).ok());
        let realm = realm.filter(is_secure).ok_or_else(insecure)?;
        let mut refusal = None;
        for request in self.token_requests(&realm, parameters, auth) {
            let response = self.follow(request.timeout(REGISTRY_DOCUMENT_TIMEOUT)).await?;
            if !is_secure(response.url()) {
                return Err(insecure());
            }
            match error_for_status(response).await {
                Ok(response) => {
                    let bytes = body(response, REGISTRY_MESSAGE_BYTES_MAX).await?;
                    let parsed: Value = api::json::from_slice(&bytes).unwrap_or_default();
                    // Go clients accept keys in any case.
                    let token = ["access_token", "token"].into_iter().find_map(|wanted| {
                        let (_, value) =
                            parsed.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(wanted))?;
                        value.as_str().filter(|it| !it.is_empty())
                    });
                    return Ok(token.map(|token| format!("Bearer {token}")));
                }
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        refusal.map_or(Ok(None), Err)
    }

    /// Returns the requests for a token, in the order to try them. A token service may support only Docker's
    /// GET request or only the POST request of OAuth 2.0.
    fn token_requests(
        &self,
        realm: &Url,
        parameters: &BTreeMap<String, String>,
        auth: Option<&AuthConfig>,
    ) -> Vec<RequestBuilder> {
        let own_scope = format!("repository:{}:pull", self.endpoint.repository);
        let mut scopes: Vec<&str> =
            parameters.get("scope").map_or("", String::as_str).split_whitespace().collect();
        if !scopes.contains(&own_scope.as_str()) {
            scopes.push(&own_scope);
        }
        let service = parameters.get("service").map(|service| ("service", service.as_str()));
        let mut url = realm.clone();
        url.query_pairs_mut().extend_pairs(scopes.iter().map(|scope| ("scope", *scope)).chain(service));
        let get = self.client.get(url);
        let Some(auth) = auth else { return vec![get] };
        let post = grant(auth).map(|fields| {
            let mut form = realm.clone();
            form.query_pairs_mut().clear().extend_pairs(fields).extend_pairs(service);
            form.query_pairs_mut()
                .append_pair("scope", &scopes.join(" "))
                .append_pair("client_id", "kontiki");
            let request =
                self.client.post(realm.clone()).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            request.body(form.query().unwrap_or_default().to_string())
        });
        let identity = || format!("Basic {}", STANDARD.encode(format!(":{}", auth.identity_token)));
        if !auth.identity_token.is_empty() {
            return post.into_iter().chain([get.header(AUTHORIZATION, identity())]).collect();
        }
        let get = basic(auth).into_iter().fold(get, |request, value| request.header(AUTHORIZATION, value));
        [get].into_iter().chain(post).collect()
    }
}

impl Challenge {
    /// Parses a challenge such as `Bearer realm="https://…",scope="repository:a:pull,push"`.
    fn parse(text: &str) -> Option<Self> {
        let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Self::Basic);
        }
        let mut parameters = BTreeMap::new();
        while let Some((key, after)) = rest.split_once('=') {
            let (value, next) = match after.strip_prefix('"') {
                Some(quoted) => unquote(quoted)?,
                None => {
                    let (value, next) = after.split_once(',').unwrap_or((after, ""));
                    (value.trim().to_owned(), next)
                }
            };
            parameters.entry(key.trim_matches([',', ' ', '\t']).to_ascii_lowercase()).or_insert(value);
            rest = next;
        }
        scheme.eq_ignore_ascii_case("bearer").then_some(Self::Bearer(parameters))
    }
}

/// Whether a redirect stays on its server, so that credentials may follow. It may upgrade to HTTPS.
fn is_same_server(from: &Url, to: &Url) -> bool {
    from.origin() == to.origin()
        || (to.scheme() == "https" && (from.host(), from.port()) == (to.host(), to.port()))
}

/// Whether a server honored a range request. Some do so with the status 200.
fn starts_at(response: &Response, offset: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE);
    response.status() == StatusCode::PARTIAL_CONTENT
        || range.is_some_and(|range| range.as_bytes().starts_with(format!("bytes {offset}-").as_bytes()))
}

async fn in_time<T>(exchange: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Error::RegistryUnavailable(format!("no response within {REGISTRY_DOCUMENT_TIMEOUT:?}"));
    tokio::time::timeout(REGISTRY_DOCUMENT_TIMEOUT, exchange).await.map_err(late)?
}

/// Splits text that follows an opening quote into the unescaped value and the text after the closing quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut value, mut letters) = (String::new(), text.chars());
    loop {
        match letters.next()? {
            '"' => return Some((value, letters.as_str())),
            '\\' => value.push(letters.next()?),
            letter => value.push(letter),
        }
    }
}

/// Returns the OAuth 2.0 form fields that exchange a credential for a token.
fn grant(auth: &AuthConfig) -> Option<Vec<(&'static str, String)>> {
    if !auth.identity_token.is_empty() {
        return Some(vec![
            ("grant_type", "refresh_token".into()),
            ("refresh_token", auth.identity_token.clone()),
        ]);
    }
    let pair = String::from_utf8(STANDARD.decode(basic(auth)?.strip_prefix("Basic ")?).ok()?).ok()?;
    let (username, password) = pair.split_once(':')?;
    Some(vec![
        ("grant_type", "password".into()),
        ("username", username.into()),
        ("password", password.into()),
    ])
}

fn basic(auth: &AuthConfig) -> Option<String> {
    if auth.username.is_empty() {
        return (!auth.auth.is_empty()).then(|| format!("Basic {}", auth.auth.trim()));
    }
    Some(format!("Basic {}", STANDARD.encode(format!("{}:{}", auth.username, auth.password))))
}

/// Validates a digest from a manifest before it is used in a URL.
pub fn validate_digest(digest: &str) -> Result<&str> {
    if is_digest(digest) {
        Ok(digest)
    } else {
        Err(Error::Image("the registry returned a malformed or unsupported digest".into()))
    }
}

/// Returns a successful response unchanged, and converts any other to an error. The error includes text from
/// the response body only if the body is in the registry error format. The server could be any host that the
/// node can reach, so other content must not leak.
async fn error_for_status(response: Response) -> Result<Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let bytes = body(response, REGISTRY_MESSAGE_BYTES_MAX).await.unwrap_or_default();
    let parsed: Value = api::json::from_slice(&bytes).unwrap_or_default();
    let message = parsed["errors"][0]["message"].as_str();
    let text = message.map_or_else(|| status.to_string(), |message| format!("{status}: {message:.300}"));
    Err(match status.as_u16() {
        401 | 403 => Error::Unauthorized(format!("pull access denied: {text}")),
        404 => Error::ImageNotFound(format!("not found: {text}")),
        429 | 500.. => Error::RegistryUnavailable(text),
        _ => Error::Image(text),
    })
}

async fn body(mut response: Response, bytes_max: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unavailable)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > bytes_max {
            return Err(Error::Image(format!("the registry's response exceeds {bytes_max} bytes")));
        }
    }
    Ok(bytes)
}

/// Converts a transport error. Omits the URL, because a redirect target may be a signed URL.
fn unavailable(error: reqwest::Error) -> Error {
    Error::RegistryUnavailable(chain(&error.without_url()))
}

fn digest_mismatch(digest: &str) -> Error {
    Error::Image(format!("the registry sent content that does not match {digest}"))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::image::store::digest_of;

    /// Serves each request with the status and headers that `handler` returns, and a token in the body.
    async fn serve(listener: &TcpListener, handler: impl Fn(&str) -> String) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await.unwrap() > 0 {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut form = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            stream.read_exact(&mut form).await.unwrap();
            let head = handler(&request);
            let text = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n{{\"token\":\"public\"}}");
            stream.write_all(text.as_bytes()).await.unwrap();
        }
    }

    fn repository(registry: &TcpListener, is_listed: bool) -> Repository {
        let endpoint = Endpoint {
            url: Url::parse(&format!("http://{}/v2", registry.local_addr().unwrap())).unwrap(),
            is_listed,
            repository: "a".into(),
            mirror_of: None,
            credentials: vec![AuthConfig { auth: "secret".into(), ..AuthConfig::default() }],
            tls: Default::default(),
        };
        Repository::new(endpoint, &Default::default()).unwrap()
    }

    #[tokio::test]
    async fn only_a_listed_registry_gets_a_token_from_another_origin_over_http() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (own, elsewhere) = (registry.local_addr().unwrap(), other.local_addr().unwrap());
        for (realm, is_listed, is_pulled) in [
            (format!("{own}/token"), false, true),
            (format!("{elsewhere}/token"), true, true),
            (format!("{elsewhere}/token"), false, false),
            (format!("{own}/redirect"), false, false),
        ] {
            let handler = |request: &str| {
                if request.contains("/redirect") {
                    format!("302 X\r\nLocation: http://{elsewhere}/token")
                } else if request.contains("/token") || request.contains("Bearer public") {
                    "200 X".to_string()
                } else {
                    format!("401 X\r\nWWW-Authenticate: Bearer realm=\"http://{realm}\"")
                }
            };
            let repository = repository(&registry, is_listed);
            tokio::select! {
                () = serve(&registry, handler) => {}
                () = serve(&other, handler) => {}
                manifest = repository.manifest("1") => assert_eq!(manifest.is_ok(), is_pulled, "{realm}"),
            }
        }
    }

    #[tokio::test]
    async fn a_host_behind_a_redirect_gets_its_own_token_and_never_the_credentials() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let elsewhere = other.local_addr().unwrap();
        let of_registry = |request: &str| {
            if request.contains("Basic secret") {
                format!("307 X\r\nLocation: http://{elsewhere}/first")
            } else {
                "401 X\r\nWWW-Authenticate: Basic".to_string()
            }
        };
        let of_other = |request: &str| {
            assert!(!request.contains("secret"), "{request}");
            if request.contains("/first") {
                "302 X\r\nLocation: /second".to_string()
            } else if request.contains("/token") || request.contains("Bearer public") {
                "200 X".to_string()
            } else {
                format!("401 X\r\nWWW-Authenticate: Bearer realm=\"http://{elsewhere}/token\"")
            }
        };
        let repository = repository(&registry, true);
        *repository.authorization.lock() = Some(("Basic secret".into(), true));
        tokio::select! {
            () = serve(&registry, of_registry) => {}
            () = serve(&other, of_other) => {}
            manifest = repository.manifest("1") => assert!(!manifest.unwrap().is_empty()),
        }
        assert!(repository.used_credentials());
    }

    #[tokio::test]
    async fn a_token_is_preferred_and_requested_in_the_form_that_the_service_supports() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = registry.local_addr().unwrap();
        let password = AuthConfig { username: "ann".into(), password: "pw".into(), ..AuthConfig::default() };
        let identity = AuthConfig { identity_token: "id".into(), ..AuthConfig::default() };
        for (auth, method) in
            [(&password, "GET"), (&password, "POST"), (&identity, "GET"), (&identity, "POST")]
        {
            let handler = |request: &str| {
                let has_scopes =
                    request.contains("scope=other&scope=repository%3Aa%3Apull") || method == "POST";
                if request.contains("Bearer public")
                    || (request.starts_with(&format!("{method} /token")) && has_scopes)
                {
                    return "200 X".to_string();
                }
                let bearer = format!("Bearer realm=\"http://{own}/token\",scope=other");
                format!("401 X\r\nWWW-Authenticate: Basic\r\nWWW-Authenticate: {bearer}")
            };
            let mut repository = repository(&registry, false);
            repository.endpoint.credentials = vec![auth.clone()];
            tokio::select! {
                () = serve(&registry, handler) => {}
                manifest = repository.manifest("1") => assert!(manifest.is_ok(), "{method} {manifest:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_digest_is_resolved_only_if_the_response_confirms_it() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let digest = digest_of(b"private");
        for (header, expected) in [
            (format!("Docker-Content-Digest: {digest}"), Some(digest.clone())),
            (format!("Docker-Content-Digest: {}", digest_of(b"other")), None),
            ("Content-Type: text/html".to_owned(), None),
        ] {
            let repository = repository(&registry, false);
            tokio::select! {
                () = serve(&registry, |_| format!("200 X\r\n{header}")) => {}
                resolved = repository.resolve(&digest) => assert_eq!(resolved.unwrap(), expected),
            }
        }
    }

    #[test]
    fn credentials_follow_only_an_upgrade_to_https() {
        for (from, to, expected) in [
            ("http://a", "https://a", true),
            ("https://a", "http://a", false),
            ("https://a", "https://a:8443", false),
            ("https://a", "https://b.a", false),
        ] {
            assert_eq!(is_same_server(&from.parse().unwrap(), &to.parse().unwrap()), expected, "{from} {to}");
        }
    }

    #[tokio::test]
    async fn a_brief_failure_is_retried() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (statuses, is_pulled) in
            [(&[429, 408, 503][..], true), (&[503, 503], false), (&[429; 5], false), (&[404], false)]
        {
            let remaining = Mutex::new(statuses.iter());
            let handler = |_: &str| format!("{} X", remaining.lock().next().unwrap_or(&200));
            let repository = repository(&registry, false);
            tokio::select! {
                () = serve(&registry, handler) => {}
                manifest = repository.manifest("1") => assert_eq!(manifest.is_ok(), is_pulled, "{statuses:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_failed_handshake_is_retried_unless_another_endpoint_follows() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (is_listed, expected) in [(false, REGISTRY_ATTEMPTS_MAX), (true, 1)] {
            let mut repository = repository(&registry, is_listed);
            repository.endpoint.url = "https://a.example/v2".parse().unwrap();
            let url = format!("https://{}", registry.local_addr().unwrap());
            let mut connections = 0;
            let hang_up = async {
                while registry.accept().await.is_ok() {
                    connections += 1;
                }
            };
            tokio::select! {
                () = hang_up => {}
                outcome = repository.execute(Request::new(Method::GET, url.parse().unwrap())) => {
                    assert!(outcome.is_err());
                }
            }
            assert_eq!(connections, expected);
        }
    }

    #[test]
    fn challenges_are_read_with_the_commas_in_their_values() {
        let parameters =
            [("realm", "https://a/token?b=c"), ("service", "d"), ("scope", "repository:e:pull,push")];
        let expected =
            Challenge::Bearer(parameters.map(|(key, value)| (key.to_string(), value.to_string())).into());
        let text = r#"Bearer realm="https://a/token?b=c", Service="\d",scope="repository:e:pull,push""#;
        assert_eq!(Challenge::parse(text), Some(expected));
        assert_eq!(Challenge::parse("BASIC realm=\"x\""), Some(Challenge::Basic));
        assert_eq!(["Negotiate", "Bearer realm=\"open", ""].map(Challenge::parse), [None, None, None]);
    }

    #[tokio::test]
    async fn irregular_registries_work_as_with_containerd() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let digest = digest_of(br#"{"token":"public"}"#);
        for (reference, refusal, accepted) in [
            (digest.as_str(), "404 X", "/blobs/"),
            ("1", "401 X\r\nWWW-Authenticate: Basic realm=\"Dépôt\"", "Basic secret"),
            ("1", "302 X\r\nLocation: /é", "/%C3%A9"),
        ] {
            let handler =
                |request: &str| String::from(if request.contains(accepted) { "200 X" } else { refusal });
            let repository = repository(&registry, false);
            tokio::select! {
                () = serve(&registry, handler) => {}
                manifest = repository.manifest(reference) => assert!(manifest.is_ok(), "{refusal}"),
            }
        }
    }

    #[tokio::test]
    async fn a_range_is_recognized_by_its_status_or_its_header() {
        let registry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (head, expected) in
            [("206 X", true), ("200 X\r\nContent-Range: bytes 7-9/10", true), ("200 X", false)]
        {
            let repository = repository(&registry, false);
            tokio::select! {
                () = serve(&registry, |_| head.into()) => {}
                response = repository.request(Method::GET, "blobs", "a", 7) => {
                    assert_eq!(starts_at(&response.unwrap(), 7), expected, "{head}");
                }
            }
        }
    }
}
