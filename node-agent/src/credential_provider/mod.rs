//! Credential providers: binaries on the node that get short-lived credentials for a registry, such as
//! `ecr-credential-provider`.
//!
//! ```text
//! image ──matches a provider?──▶ response cached? ──no──▶ binary: request on stdin, response on stdout ──▶ credentials for the pull
//! ```
//!
//! The node's own `config.json` is consulted first. Credentials are never written to disk or logged.

mod config;
pub mod keyring;
mod pattern;

use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    sync::Arc,
};

use client::error::chain;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::Instant,
};
use tracing::warn;

use self::{config::Provider, keyring::Format};
use crate::{Options, cri::v1::AuthConfig, keyed_mutex::KeyedMutex, limits};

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
    #[error("no provider is configured")]
    NoProviders,
    #[error("{0}")]
    File(PathBuf, #[source] Box<Error>),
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

/// The sources of the credentials that all pods of a node share.
#[derive(Default)]
pub struct Providers {
    /// The possible locations of the node's `config.json` or `.dockercfg`. The first valid file is used.
    docker_configs: Vec<(PathBuf, Format)>,
    plugins: Vec<(Provider, Cache)>,
}

/// One provider's cached responses.
#[derive(Default)]
struct Cache {
    /// Responses and their expiry times. Keyed by image, by registry, or by the empty string for global
    /// responses.
    responses: Mutex<BTreeMap<String, (Instant, Arc<Response>)>>,
    /// Lets concurrent pulls of one repository share a call, without delaying other repositories.
    calls: KeyedMutex<String>,
}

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
        let docker_configs = [("config.json", Format::ConfigJson), (".dockercfg", Format::Dockercfg)]
            .into_iter()
            .flat_map(|(name, format)| {
                [(options.kubelet_dir().join(name), format), (options.root_dir.join(name), format)]
            })
            .collect();
        let Some(path) = &options.image_credential_provider_config else {
            return Ok(Self { docker_configs, plugins: Vec::new() });
        };
        let bin_dir = options.image_credential_provider_bin_dir.as_ref();
        let bin_dir = bin_dir.ok_or_else(|| {
            crate::Error::Options("imageCredentialProviderConfig needs imageCredentialProviderBinDir".into())
        })?;
        let providers = config::read(path, bin_dir)
            .map_err(|why| crate::Error::Options(format!("{}: {}", path.display(), chain(&why))))?;
        let plugins = providers.into_iter().map(|provider| (provider, Cache::default())).collect();
        Ok(Self { docker_configs, plugins })
    }

    /// Returns the credentials to try for an image: those in the node's `config.json`, then those of the
    /// providers, each most specific first. Failing providers are skipped, because the image may be public.
    pub async fn credentials(&self, image: &str) -> Vec<AuthConfig> {
        let repository = pattern::repository(image);
        let mut provided = Vec::new();
        for (provider, cache) in &self.plugins {
            if !provider.match_images.iter().any(|pattern| pattern::matches(pattern, &repository)) {
                continue;
            }
            match cached_response(provider, cache, &repository).await {
                Ok(response) => provided.extend(response.auth.iter().flatten().map(|(key, entry)| {
                    let (username, password) = (entry.username.clone(), entry.password.clone());
                    (key.clone(), AuthConfig { username, password, ..AuthConfig::default() })
                })),
                Err(error) => {
                    let error = chain(&error);
                    warn!(provider = provider.name, repository, error, "a credential provider failed")
                }
            }
        }
        let parse = |(path, format): &(PathBuf, Format)| keyring::parse(&fs::read(path).ok()?, *format);
        let stored = self.docker_configs.iter().find_map(parse).unwrap_or_default();
        [stored, provided].into_iter().flat_map(|entries| keyring::select(&repository, entries)).collect()
    }
}

async fn cached_response(
    provider: &Provider,
    cache: &Cache,
    repository: &str,
) -> Result<Arc<Response>, Error> {
    let key = |kind| match kind {
        CacheKeyType::Image => repository,
        CacheKeyType::Registry => repository.split('/').next().unwrap_or(repository),
        CacheKeyType::Global => "",
    };
    let _call = cache.calls.lock(repository.to_owned()).await;
    {
        let mut responses = cache.responses.lock();
        responses.retain(|_, (until, _)| *until > Instant::now());
        let kinds = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        if let Some((_, known)) = kinds.into_iter().find_map(|kind| responses.get(key(kind))) {
            return Ok(Arc::clone(known));
        }
    }
    let result = tokio::time::timeout(
        limits::CREDENTIAL_PROVIDER_TIMEOUT,
        Box::pin(run_provider(provider, repository)),
    )
    .await;
    let response = Arc::new(result.map_err(|_| Error::Timeout)??);
    let until = Instant::now().checked_add(provider.cache_duration(response.cache_duration.as_deref())?);
    let mut responses = cache.responses.lock();
    if let Some(until) = until.filter(|_| responses.len() < limits::CREDENTIALS_CACHED_MAX) {
        responses.insert(key(response.cache_key_type).to_owned(), (until, Arc::clone(&response)));
    }
    Ok(response)
}

async fn run_provider(provider: &Provider, repository: &str) -> Result<Response, Error> {
    let mut child = Command::new(&provider.program)
        .args(provider.args.iter().flatten())
        .envs(provider.env.iter().flatten().map(|variable| (&variable.name, &variable.value)))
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
        let file = dir.path().join("providers.json");
        fs::write(&file, json!({"kind": "CredentialProviderConfig", "providers": [provider]}).to_string())
            .unwrap();
        Providers::load(&Options {
            root_dir: dir.path().join("agent"),
            image_credential_provider_config: Some(dir.path().to_owned()),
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
        for (kind, duration, result) in [
            ("Image", None, 3),
            ("Registry", None, 2),
            ("Global", None, 1),
            ("Global", Some("0s"), 4),
            ("Global", Some("-1m"), 4),
        ] {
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
    async fn the_nodes_docker_configuration_precedes_the_providers() {
        let dir = tempfile::tempdir().unwrap();
        let providers = load(&dir, &response("Image", None), &json!({})).unwrap();
        let entry = |user: &str| json!({"*.example.com": {"username": user, "password": "x"}});
        fs::create_dir(dir.path().join("agent")).unwrap();
        for (file, config, user) in [
            (".dockercfg", entry("legacy"), "legacy"),
            ("config.json", json!({"auths": entry("node")}), "node"),
        ] {
            fs::write(dir.path().join("agent").join(file), config.to_string()).unwrap();
            let found = providers.credentials("a.example.com/team/app").await;
            assert_eq!(
                found.into_iter().map(|auth| auth.username).collect::<Vec<_>>(),
                [user, "team", "all"]
            );
        }
    }

    #[tokio::test]
    async fn a_hanging_call_delays_no_other_repository() {
        let dir = tempfile::tempdir().unwrap();
        let script = "if grep -q slow; then exec sleep 100; fi; echo \"$0\"";
        let good = response("Image", None);
        let providers =
            load(&dir, &good, &json!({"args": ["-c", script, good.to_string()], "env": null})).unwrap();
        tokio::select! {
            biased;
            _ = providers.credentials("a.example.com/slow") => panic!("the other repository had to wait"),
            found = providers.credentials("a.example.com/app") => assert_eq!(found.len(), 1),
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
