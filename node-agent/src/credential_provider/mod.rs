//! Credential providers: binaries on the node that get short-lived credentials for a registry, such as
//! `ecr-credential-provider`.
//!
//! ```text
//! image ──matches a provider?──▶ response cached? ──no──▶ binary: request on stdin, response on stdout ──▶ credentials for the pull
//! ```
//!
//! Credentials are never written to disk or logged.

mod config;
pub mod keyring;
mod pattern;

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    sync::Arc,
};

use client::error::chain;
use serde::Deserialize;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
    sync::Mutex,
    time::Instant,
};
use tracing::warn;

use self::config::Provider;
use crate::{Options, cri::v1::AuthConfig, limits};

/// Why a provider cannot be configured, or returned no credentials.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Yaml(#[from] Box<serde_saphyr::Error>),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("kind must be CredentialProviderConfig")]
    Kind,
    #[error("provider {0}")]
    Provider(String, #[source] Box<Error>),
    #[error("{0} is not a binary in the credential provider directory")]
    NoBinary(PathBuf),
    #[error("apiVersion {0:?} is not supported")]
    ApiVersion(String),
    #[error("matchImages is empty")]
    NoImages,
    #[error("tokenAttributes are not supported")]
    TokenAttributes,
    #[error("{0:?} is not a valid duration")]
    Duration(String),
    #[error("cannot start the provider")]
    Spawn(#[source] io::Error),
    #[error("cannot wait for the provider")]
    Wait(#[source] io::Error),
    #[error("the provider timed out")]
    Timeout,
    #[error("{0}: {1}")]
    Exit(ExitStatus, String),
    #[error("the output is not a {0} CredentialProviderResponse")]
    Response(String),
}

/// A node's credential providers and their caches.
#[derive(Default)]
pub struct Providers(Vec<(Provider, Mutex<Cache>)>);

/// One provider's cached responses and their expiry times. Keyed by image, by registry, or by the empty
/// string for global responses.
type Cache = BTreeMap<String, (Instant, Arc<Response>)>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    kind: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<String>,
    /// Credentials keyed by image pattern.
    auth: Option<BTreeMap<String, Credentials>>,
}

#[derive(Clone, Copy, Deserialize)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Credentials {
    username: String,
    password: String,
}

impl Providers {
    /// Loads the providers configured in `options`.
    pub fn load(options: &Options) -> Result<Self, crate::Error> {
        let Some(file) = &options.image_credential_provider_config else { return Ok(Self::default()) };
        let bin_dir = options.image_credential_provider_bin_dir.as_ref();
        let bin_dir = bin_dir.ok_or_else(|| {
            crate::Error::Options("imageCredentialProviderConfig needs imageCredentialProviderBinDir".into())
        })?;
        let providers = config::read(file, bin_dir)
            .map_err(|why| crate::Error::Options(format!("{}: {}", file.display(), chain(&why))))?;
        Ok(Self(providers.into_iter().map(|provider| (provider, Mutex::default())).collect()))
    }

    /// Returns the credentials to try for an image, most specific first within each provider. Failing
    /// providers are skipped, because the image may be public.
    pub async fn credentials(&self, image: &str) -> Vec<AuthConfig> {
        let repository = pattern::repository(image);
        let is_for_it = |pattern: &String| pattern::matches(pattern, &repository);
        let mut found = Vec::new();
        for (provider, cache) in
            self.0.iter().filter(|(provider, _)| provider.match_images.iter().any(is_for_it))
        {
            // The lock makes concurrent pulls share one provider call.
            match cached_response(provider, &mut *cache.lock().await, &repository).await {
                Ok(response) => {
                    let entries =
                        response.auth.iter().flatten().rev().filter(|(pattern, _)| is_for_it(pattern));
                    found.extend(entries.map(|(_, Credentials { username, password })| AuthConfig {
                        username: username.clone(),
                        password: password.clone(),
                        ..AuthConfig::default()
                    }));
                }
                Err(error) => {
                    let error = chain(&error);
                    warn!(provider = provider.name, repository, error, "a credential provider failed")
                }
            }
        }
        found
    }
}

async fn cached_response(
    provider: &Provider,
    cache: &mut Cache,
    repository: &str,
) -> Result<Arc<Response>, Error> {
    let key = |kind| match kind {
        CacheKeyType::Image => repository,
        CacheKeyType::Registry => repository.split('/').next().unwrap_or(repository),
        CacheKeyType::Global => "",
    };
    cache.retain(|_, (until, _)| *until > Instant::now());
    let kinds = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
    if let Some((_, known)) = kinds.into_iter().find_map(|kind| cache.get(key(kind))) {
        return Ok(Arc::clone(known));
    }
    let result = tokio::time::timeout(
        limits::CREDENTIAL_PROVIDER_TIMEOUT,
        Box::pin(run_provider(provider, repository)),
    )
    .await;
    let response = Arc::new(result.map_err(|_| Error::Timeout)??);
    let until = Instant::now().checked_add(provider.cache_duration(response.cache_duration.as_deref())?);
    if let Some(until) = until.filter(|_| cache.len() < limits::CREDENTIALS_CACHED_MAX) {
        cache.insert(key(response.cache_key_type).to_owned(), (until, Arc::clone(&response)));
    }
    Ok(response)
}

async fn run_provider(provider: &Provider, repository: &str) -> Result<Response, Error> {
    let mut child = Command::new(&provider.program)
        .args(&provider.args)
        .envs(provider.env.iter().map(|variable| (&variable.name, &variable.value)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(Error::Spawn)?;
    let request =
        json!({"apiVersion": provider.api_version, "kind": "CredentialProviderRequest", "image": repository});
    if let Some(mut input) = child.stdin.take() {
        // Ignore write errors: a provider may respond without reading the request.
        drop(input.write_all(format!("{request}\n").as_bytes()).await);
    }
    let (output, errors) = tokio::join!(read(child.stdout.take()), read(child.stderr.take()));
    let status = child.wait().await.map_err(Error::Wait)?;
    if !status.success() {
        return Err(Error::Exit(status, String::from_utf8_lossy(&errors).trim().to_owned()));
    }
    // Discard the parse error, which could quote a password.
    let response: Option<Response> = api::json::from_slice(&output).ok();
    let is_expected =
        |it: &Response| it.kind == "CredentialProviderResponse" && it.api_version == provider.api_version;
    response.filter(is_expected).ok_or_else(|| Error::Response(provider.api_version.clone()))
}

/// Reads a provider's output up to the size limit. A truncated response fails to parse.
async fn read(stream: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        drop(stream.take(limits::CREDENTIAL_PROVIDER_BYTES_MAX).read_to_end(&mut bytes).await);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;

    /// Configures a shell script provider that logs its requests to a file and prints `response`.
    fn load(dir: &tempfile::TempDir, response: &Value, more: &Value) -> Result<Providers, crate::Error> {
        let mut provider = json!({
            "name": "sh", "matchImages": ["*.example.com"], "defaultCacheDuration": "10m",
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "args": ["-c", "cat >> $REQUESTS; echo \"$0\"", response.to_string()],
            "env": [{"name": "REQUESTS", "value": dir.path().join("requests")}],
        });
        more.as_object().unwrap().iter().for_each(|(key, value)| provider[key] = value.clone());
        let file = dir.path().join("config.json");
        fs::write(&file, json!({"kind": "CredentialProviderConfig", "providers": [provider]}).to_string())
            .unwrap();
        Providers::load(&Options {
            image_credential_provider_config: Some(file),
            image_credential_provider_bin_dir: Some("/bin".into()),
            ..Options::default()
        })
    }

    fn response(cache_key_type: &str, cache_duration: Option<&str>) -> Value {
        let user = |name: &str| json!({"username": name, "password": "secret"});
        json!({
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse",
            "cacheKeyType": cache_key_type, "cacheDuration": cache_duration,
            "auth": {"*.example.com": user("all"), "a.example.com/team": user("team")},
        })
    }

    #[tokio::test]
    async fn a_provider_runs_for_matching_images_unless_cached() {
        for (kind, duration, result) in
            [("Image", None, 3), ("Registry", None, 2), ("Global", None, 1), ("Global", Some("0s"), 4)]
        {
            let dir = tempfile::tempdir().unwrap();
            let providers = load(&dir, &response(kind, duration), &json!({})).unwrap();
            for (image, expected) in [
                ("a.example.com/team/app:1", &["team", "all"][..]),
                ("a.example.com/team/app:2", &["team", "all"]),
                ("a.example.com/other", &["all"]),
                ("b.example.com/team/app", &["all"]),
                ("nginx", &[]),
            ] {
                let users: Vec<_> =
                    providers.credentials(image).await.into_iter().map(|auth| auth.username).collect();
                assert_eq!(users, expected, "{image}");
            }
            let requests = fs::read_to_string(dir.path().join("requests")).unwrap();
            assert_eq!(requests.lines().count(), result, "{kind} {duration:?}");
            assert!(requests.contains(r#""image":"a.example.com/team/app""#), "{requests}");
        }
    }

    #[tokio::test]
    async fn a_failing_provider_returns_nothing_and_an_invalid_one_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let good = response("Image", None);
        let fails = json!({"args": ["-c", "echo \"$0\"; exit 1", good.to_string()]});
        for (response, more) in [(&json!({"kind": "Other"}), &json!({})), (&good, &fails)] {
            assert!(load(&dir, response, more).unwrap().credentials("a.example.com/app").await.is_empty());
        }
        for (more, why) in [
            (json!({"name": "no-such-provider"}), "is not a binary"),
            (json!({"apiVersion": "v2"}), "is not supported"),
            (json!({"defaultCacheDuration": "long"}), "is not a valid duration"),
            (json!({"tokenAttributes": {"requireServiceAccount": true}}), "are not supported"),
        ] {
            assert!(load(&dir, &good, &more).err().unwrap().to_string().contains(why), "{more}");
        }
    }
}
