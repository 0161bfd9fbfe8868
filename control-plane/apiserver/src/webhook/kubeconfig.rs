//! A webhook configured by a kubeconfig file, as used for audit, token authentication and authorization.

use std::{path::Path, sync::Arc};

use api::kubeconfig::{self, Context};
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_client::{Client, tls::Trust};
use rustls::ClientConfig;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::Semaphore;

use super::failure;
use crate::{limits, reply::JSON};

/// A webhook URL and its HTTP client.
pub(crate) struct Endpoint {
    uri: Uri,
    token: Option<String>,
    client: Client,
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
        let tls = match uri.scheme_str() {
            Some("https") => tls(context)?,
            Some("http") => Trust::none().anonymous(),
            _ => return Err("server: the URL must start with https:// or http://".to_owned()),
        };
        let token = match (&context.token, &context.token_file) {
            (Some(token), _) => Some(token.clone()),
            (None, Some(file)) => {
                let text =
                    std::fs::read_to_string(dir.join(file)).map_err(|why| format!("tokenFile: {why}"))?;
                Some(text.trim().to_owned())
            }
            (None, None) => None,
        };
        let client = Client::builder(Arc::new(tls)).build();
        Ok(Self { uri, token, client, permits: Semaphore::new(limits::WEBHOOK_CALLS_MAX) })
    }

    /// Returns the host name, for logging.
    pub(crate) fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    /// Posts JSON without retries and returns the status and body. The caller applies the timeout.
    pub(crate) async fn post(&self, body: Bytes) -> Result<(StatusCode, Bytes), String> {
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let mut request =
            Request::post(&self.uri).header(header::CONTENT_TYPE, JSON).header(header::ACCEPT, JSON);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(http_client::full(body)).map_err(|why| why.to_string())?;
        let response = self.client.request(request).await.map_err(|why| failure::explain(&why))?;
        let code = response.status();
        let body = http_client::read(response.into_body(), limits::REVIEW_RESPONSE_BYTES_MAX).await;
        Ok((code, body.map_err(|why| format!("reading the response: {why}"))?))
    }

    /// Posts a review and returns its `status`, retrying transient failures. The caller applies the timeout.
    pub(crate) async fn review<S: DeserializeOwned>(&self, review: Bytes) -> Result<S, String> {
        #[derive(Deserialize)]
        struct ReviewResponse<S> {
            status: S,
        }
        let mut attempt = 1;
        loop {
            let (why, may_pass) = match self.post(review.clone()).await {
                Ok((code, body)) if code.is_success() => {
                    let response = api::json::from_slice::<ReviewResponse<S>>(&body);
                    return response
                        .map(|response| response.status)
                        .map_err(|why| format!("the response is not a valid review: {why}"));
                }
                Ok((code, body)) => {
                    let may_pass = code.is_server_error() || code == StatusCode::TOO_MANY_REQUESTS;
                    (failure::of_status(code.as_u16(), &body), may_pass)
                }
                Err(why) => (why, true),
            };
            if !may_pass || attempt == limits::REVIEW_ATTEMPTS_MAX {
                return Err(why);
            }
            tokio::time::sleep(retry::RECONNECT.delay(attempt)).await;
            attempt += 1;
        }
    }
}

fn tls(context: &Context) -> Result<ClientConfig, String> {
    if context.insecure_skip_tls_verify {
        return Err(
            "insecure-skip-tls-verify is not supported: an attacker could read requests and forge responses"
                .to_owned(),
        );
    }
    let ca = context.certificate_authority.as_deref().ok_or("https needs a certificate-authority")?;
    let trust = Trust::bundle(ca).map_err(|why| format!("certificate-authority: {why}"))?;
    let (Some(certificate), Some(key)) = (&context.client_certificate, &context.client_key) else {
        return Ok(trust.anonymous());
    };
    trust.with_identity(certificate, key).map_err(|why| why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsafe_or_incomplete_configuration_is_refused() {
        let refused = |server: &str, is_insecure: bool| {
            let mut context = Context::default();
            (context.server, context.insecure_skip_tls_verify) = (server.to_owned(), is_insecure);
            Endpoint::new(&context, Path::new(".")).err().unwrap()
        };
        assert!(refused("https://a", false).contains("certificate-authority"));
        assert!(refused("https://a", true).contains("insecure"));
        assert!(refused("ftp://a", false).contains("https://"));
    }
}
