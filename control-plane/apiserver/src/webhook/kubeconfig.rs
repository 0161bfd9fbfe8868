//! A webhook that the administrator names in a kubeconfig file: for audit records, tokens and authorization.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Limited};
use http_client::{Client, tls::Trust};
use rustls::ClientConfig;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::Semaphore;

use super::failure;
use crate::{limits, reply::JSON};

/// The parts of a kubeconfig that say where a service is, and who asks.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    #[serde(default)]
    clusters: Vec<Named>,
    #[serde(default)]
    users: Vec<Named>,
    #[serde(default)]
    contexts: Vec<Named>,
    #[serde(default)]
    current_context: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
    cluster: Cluster,
    user: User,
    context: Context,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("User").finish_non_exhaustive()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: String,
    user: String,
}

/// One URL, with the connections to it.
pub(crate) struct Endpoint {
    uri: Uri,
    token: Option<String>,
    client: Client,
    /// Calls that may be under way at once.
    places: Semaphore,
}

impl Endpoint {
    /// Reads a kubeconfig, and the files that it names.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path).map_err(|why| why.to_string())?;
        // The message of the parser would show the line, and perhaps a token on it.
        let config: Kubeconfig =
            serde_saphyr::from_str(&text).map_err(|_| "not a valid kubeconfig".to_owned())?;
        let dir = path.parent().unwrap_or(Path::new("."));
        let context = named(&config.contexts, &config.current_context).ok_or("it has no current context")?;
        let cluster =
            named(&config.clusters, &context.context.cluster).ok_or("its context names no cluster")?;
        let nobody = Named::default();
        let user = named(&config.users, &context.context.user).unwrap_or(&nobody);
        Self::new(&cluster.cluster, &user.user, dir)
    }

    fn new(cluster: &Cluster, user: &User, dir: &Path) -> Result<Self, String> {
        let uri: Uri = cluster.server.parse().map_err(|why| format!("server: {why}"))?;
        uri.host().ok_or("server: it names no host")?;
        let tls = match uri.scheme_str() {
            Some("https") => tls(cluster, user, dir)?,
            Some("http") => Trust::nobody().anonymous(),
            _ => return Err("server: it must begin with https:// or http://".to_owned()),
        };
        let token = match (&user.token, &user.token_file) {
            (Some(token), _) => Some(token.clone()),
            (None, Some(file)) => {
                let text =
                    std::fs::read_to_string(dir.join(file)).map_err(|why| format!("tokenFile: {why}"))?;
                Some(text.trim().to_owned())
            }
            (None, None) => None,
        };
        let client = Client::builder(Arc::new(tls)).build();
        Ok(Self { uri, token, client, places: Semaphore::new(limits::WEBHOOK_CALLS_MAX) })
    }

    /// For logs.
    pub(crate) fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    /// Posts JSON once, and reads the answer. The caller sets the time limit.
    pub(crate) async fn post(&self, body: Bytes) -> Result<(StatusCode, Bytes), String> {
        let _place = self.places.acquire().await.expect("the semaphore is never closed");
        let mut request =
            Request::post(&self.uri).header(header::CONTENT_TYPE, JSON).header(header::ACCEPT, JSON);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(http_client::full(body)).map_err(|why| why.to_string())?;
        let answer = self.client.request(request).await.map_err(|why| failure::explain(&why))?;
        let code = answer.status();
        let body = Limited::new(answer.into_body(), limits::REVIEW_ANSWER_BYTES_MAX).collect().await;
        Ok((code, body.map_err(|why| format!("reading the answer: {why}"))?.to_bytes()))
    }

    /// Posts a review and reads its `status`. Tries again after failures that may pass. The caller sets the time limit.
    pub(crate) async fn review<S: DeserializeOwned>(&self, review: Bytes) -> Result<S, String> {
        #[derive(Deserialize)]
        struct Answer<S> {
            status: S,
        }
        let mut attempt = 1;
        loop {
            let (why, may_pass) = match self.post(review.clone()).await {
                Ok((code, body)) if code.is_success() => {
                    let answer = serde_json::from_slice::<Answer<S>>(&body);
                    return answer
                        .map(|answer| answer.status)
                        .map_err(|why| format!("the answer is no review: {why}"));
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
            tokio::time::sleep(limits::REVIEW_RETRY_PAUSE * attempt).await;
            attempt += 1;
        }
    }
}

fn named<'a>(list: &'a [Named], name: &str) -> Option<&'a Named> {
    list.iter().find(|one| one.name == name)
}

fn tls(cluster: &Cluster, user: &User, dir: &Path) -> Result<ClientConfig, String> {
    if cluster.insecure_skip_tls_verify {
        return Err(
            "insecure-skip-tls-verify: whoever is in between could read what is sent, and answer".to_owned()
        );
    }
    let ca = pem(&cluster.certificate_authority_data, &cluster.certificate_authority, dir)?
        .ok_or("https needs a certificate-authority")?;
    let trust = Trust::bundle(&ca).map_err(|why| format!("certificate-authority: {why}"))?;
    let certificate = pem(&user.client_certificate_data, &user.client_certificate, dir)?;
    let key = pem(&user.client_key_data, &user.client_key, dir)?;
    let (Some(certificate), Some(key)) = (certificate, key) else { return Ok(trust.anonymous()) };
    trust.with_identity(&certificate, &key).map_err(|why| why.to_string())
}

fn pem(data: &Option<String>, file: &Option<String>, dir: &Path) -> Result<Option<Vec<u8>>, String> {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    match (data, file) {
        (Some(data), _) => {
            STANDARD.decode(data).map(Some).map_err(|_| "a certificate is not valid base64".to_owned())
        }
        (None, Some(file)) => std::fs::read(dir.join(file)).map(Some).map_err(|why| format!("{file}: {why}")),
        (None, None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsafe_or_incomplete_configuration_is_refused() {
        let refused =
            |cluster: Cluster| Endpoint::new(&cluster, &User::default(), Path::new(".")).err().unwrap();
        let at = |server: &str| Cluster { server: server.into(), ..Cluster::default() };
        assert!(refused(at("https://a")).contains("certificate-authority"));
        assert!(refused(Cluster { insecure_skip_tls_verify: true, ..at("https://a") }).contains("insecure"));
        assert!(refused(at("ftp://a")).contains("https://"));
    }
}
