//! A webhook configured by a kubeconfig file, as used for audit, token authentication and authorization.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use api::kubeconfig::{self, Context};
use bytes::Bytes;
use futures::FutureExt as _;
use http::{Request, StatusCode, Uri, header};
use http_client::{Client, tls::Trust};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{USER_AGENT, failure, retry_after};
use crate::{limits, reply::JSON};

/// A webhook URL and its HTTP client.
pub(crate) struct Endpoint {
    uri: Uri,
    token: Option<String>,
    token_file: Option<PathBuf>,
    client: Client,
    /// The time limit of a review, which the webhook gets as a query parameter.
    timeout: Duration,
    /// Limits concurrent calls.
    permits: Semaphore,
}

impl Endpoint {
    /// Loads a kubeconfig and the files it references.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path).map_err(|why| why.to_string())?;
        let dir = path.parent().unwrap_or(Path::new("."));
        let context =
            Context::parse(&text, None, &|file| std::fs::read(dir.join(file))).map_err(|why| match why {
                kubeconfig::Error::File(file, why) => format!("{file}: {why}"),
                other => other.to_string(),
            })?;
        Self::new(&context, dir)
    }

    fn new(context: &Context, dir: &Path) -> Result<Self, String> {
        let uri: Uri = context.server.parse().map_err(|why| format!("server: {why}"))?;
        uri.host().ok_or("server: the URL has no host")?;
        if let Some(field) = context.unsupported {
            return Err(format!("{field} is not supported"));
        }
        let tls = match uri.scheme_str() {
            Some("https") => tls(context)?,
            Some("http") => Trust::none().anonymous(),
            _ => return Err("server: the URL must start with https:// or http://".to_owned()),
        };
        let client = Client::builder(Arc::new(tls));
        let (uri, client) = match context.tls_server_name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) if uri.scheme_str() == Some("https") => {
                let named =
                    format!("https://{name}{}", uri.path_and_query().map_or("/", |path| path.as_str()));
                (
                    named.parse::<Uri>().map_err(|why| format!("tls-server-name: {why}"))?,
                    client.dial(dial(&uri)),
                )
            }
            _ => (uri, client),
        };
        let endpoint = Self {
            uri,
            token: context.token.clone(),
            token_file: context.token_file.as_ref().map(|file| dir.join(file)),
            client: client.build(),
            timeout: limits::KUBECONFIG_WEBHOOK_TIMEOUT,
            permits: Semaphore::new(limits::WEBHOOK_CALLS_MAX),
        };
        endpoint.token()?;
        Ok(endpoint)
    }

    /// Replaces the default timeout.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the bearer token. The file is read each time, because its token may be rotated.
    fn token(&self) -> Result<Option<String>, String> {
        match self.token_file.as_ref().map(std::fs::read_to_string) {
            Some(Ok(text)) => Ok(Some(text.trim().to_owned())),
            Some(Err(why)) if self.token.is_none() => Err(format!("tokenFile: {why}")),
            Some(Err(_)) | None => Ok(self.token.clone()),
        }
    }

    /// Returns the host name, for logging.
    pub(crate) fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    /// Posts JSON without retries and returns the status and body. The caller applies the timeout.
    pub(crate) async fn post(&self, body: Bytes) -> Result<(StatusCode, Bytes), String> {
        self.send(body).await.map(|(code, body, _)| (code, body)).map_err(|(why, _)| why)
    }

    /// Like [`Self::post`], but also returns the delay that `Retry-After` requests, and an error tells
    /// whether an established connection was lost.
    async fn send(&self, body: Bytes) -> Result<(StatusCode, Bytes, Option<Duration>), (String, bool)> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let separator = if self.uri.query().is_some() { '&' } else { '?' };
        let mut request =
            Request::post(format!("{}{separator}timeout={}", self.uri, go_duration::format(self.timeout)))
                .header(header::CONTENT_TYPE, JSON)
                .header(header::ACCEPT, JSON)
                .header(header::USER_AGENT, USER_AGENT);
        if let Some(token) = self.token().map_err(|why| (why, false))? {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(http_client::full(body)).map_err(|why| (why.to_string(), false))?;
        let response =
            self.client.request(request).await.map_err(|why| (failure::explain(&why), !why.is_connect()))?;
        let (code, delay) = (response.status(), retry_after(&response));
        let body = http_client::read(response.into_body(), limits::REVIEW_RESPONSE_BYTES_MAX).await;
        Ok((code, body.map_err(|why| (format!("reading the response: {why}"), true))?, delay))
    }

    /// Posts a review and returns its `status`, retrying transient failures until the timeout.
    /// A webhook that is down fails at once, so that it does not delay every request.
    pub(crate) async fn review<S: DeserializeOwned + Default>(&self, review: Bytes) -> Result<S, String> {
        let body = tokio::time::timeout(self.timeout, self.post_with_retries(review)).await;
        let body = body.map_err(|_| "context deadline exceeded")??;
        let invalid = |why: &dyn std::fmt::Display| format!("the response is not a valid review: {why}");
        let mut response: serde_json::Map<String, Value> =
            api::json::from_slice(&body).map_err(|why| invalid(&why))?;
        match response.remove("status").filter(|status| !status.is_null()) {
            Some(status) => api::json::from_value(without_nulls(status)).map_err(|why| invalid(&why)),
            None => Ok(S::default()),
        }
    }

    async fn post_with_retries(&self, review: Bytes) -> Result<Bytes, String> {
        let mut attempt = 1;
        loop {
            let (why, may_pass, delay) = match self.send(review.clone()).await {
                Ok((code, body, _)) if code.is_success() => return Ok(body),
                Ok((code, body, delay)) => {
                    let may_pass = code.is_server_error() && code != StatusCode::SERVICE_UNAVAILABLE
                        || code == StatusCode::TOO_MANY_REQUESTS;
                    (failure::of_status(code.as_u16(), &body), may_pass || delay.is_some(), delay)
                }
                Err((why, may_pass)) => (why, may_pass, None),
            };
            if !may_pass || attempt == limits::REVIEW_ATTEMPTS_MAX {
                return Err(why);
            }
            tokio::time::sleep(delay.unwrap_or_else(|| limits::REVIEW_RETRY.delay(attempt))).await;
            attempt += 1;
        }
    }
}

/// Removes null fields, which Go decodes as empty values.
fn without_nulls(value: Value) -> Value {
    let Value::Object(fields) = value else { return value };
    let set = fields.into_iter().filter(|(_, field)| !field.is_null());
    Value::Object(set.map(|(name, field)| (name, without_nulls(field))).collect())
}

/// Connects to the host of an HTTPS URL, whichever name the request has.
fn dial(uri: &Uri) -> http_client::Dial {
    let address = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(443));
    Arc::new(move |_: Uri| {
        let connecting = tokio::net::TcpStream::connect(address.clone());
        async move {
            let stream = connecting.await?;
            stream.set_nodelay(true)?;
            Ok::<_, std::io::Error>(Box::new(stream) as Box<dyn http_client::Stream>)
        }
        .boxed()
    })
}

fn tls(context: &Context) -> Result<ClientConfig, String> {
    let trust = match (context.certificate_authority.as_deref(), context.insecure_skip_tls_verify) {
        (Some(ca), false) => Trust::bundle(ca).map_err(|why| format!("certificate-authority: {why}"))?,
        (None, false) => Trust::system(),
        (Some(_), true) => {
            return Err("certificate-authority cannot be combined with insecure-skip-tls-verify".to_owned());
        }
        (None, true) => {
            tracing::warn!(
                server = context.server,
                "a webhook's kubeconfig sets insecure-skip-tls-verify: an attacker on the network can read its \
                 requests and forge its responses"
            );
            Trust::insecure()
        }
    };
    let (Some(certificate), Some(key)) = (&context.client_certificate, &context.client_key) else {
        return Ok(trust.anonymous());
    };
    trust.with_identity(certificate, key).map_err(|why| why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_is_optional_and_excludes_skipping_verification() {
        for (server, has_ca, is_insecure, fault) in [
            ("https://a", false, false, None),
            ("https://a", false, true, None),
            (
                "https://a",
                true,
                true,
                Some("certificate-authority cannot be combined with insecure-skip-tls-verify"),
            ),
            ("ftp://a", false, false, Some("server: the URL must start with https:// or http://")),
        ] {
            let mut context = Context::default();
            (context.server, context.insecure_skip_tls_verify) = (server.to_owned(), is_insecure);
            context.certificate_authority = has_ca.then(|| "ca".into());
            assert_eq!(Endpoint::new(&context, Path::new(".")).err().as_deref(), fault, "{server}");
        }
    }

    #[tokio::test]
    async fn a_review_is_retried_if_the_response_has_retry_after() {
        let mut context = Context::default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        context.server = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for code in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK] {
                let (stream, _) = listener.accept().await.unwrap();
                let respond = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
                    assert_eq!(request.uri(), "/?timeout=30s");
                    assert_eq!(request.headers()[header::USER_AGENT], USER_AGENT);
                    let body = Bytes::from_static(br#"{"status":{"allowed":true,"denied":null}}"#);
                    let body = http_body_util::Full::new(body);
                    let response = http::Response::builder().status(code).header(header::RETRY_AFTER, "0");
                    std::future::ready(response.header(header::CONNECTION, "close").body(body))
                });
                _ = hyper::server::conn::http1::Builder::new()
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), respond)
                    .await;
            }
        });
        let endpoint = Endpoint::new(&context, Path::new(".")).unwrap();
        assert_eq!(endpoint.review(Bytes::new()).await, Ok(serde_json::json!({"allowed": true})));
    }

    #[test]
    fn a_rotated_token_and_the_tls_server_name_are_used() {
        let (dir, mut context) = (tempfile::tempdir().unwrap(), Context::default());
        context.server = "https://10.0.0.1:8443/review".into();
        context.certificate_authority = Some(key_pair::self_signed("a").unwrap().cert.pem().into_bytes());
        (context.token_file, context.tls_server_name) = (Some("token".into()), Some("guard".into()));
        std::fs::write(dir.path().join("token"), "old").unwrap();
        let endpoint = Endpoint::new(&context, dir.path()).unwrap();
        std::fs::write(dir.path().join("token"), "new\n").unwrap();
        assert_eq!((endpoint.token(), endpoint.host()), (Ok(Some("new".to_owned())), "guard"));
        context.unsupported = Some("exec");
        assert!(Endpoint::new(&context, dir.path()).is_err());
    }
}
