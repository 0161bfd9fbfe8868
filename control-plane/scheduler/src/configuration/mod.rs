//! Parses the supported subset of `KubeSchedulerConfiguration`.
//!
//! Unregistered plugins and unknown fields are rejected, because ignoring them could change pod placement.
//! Settings that only tune the kube-scheduler process, such as `leaderElection` or
//! `percentageOfNodesToScore`, are accepted and ignored.

mod profiles;

use std::{collections::HashSet, path::PathBuf, sync::Arc, time::Duration};

use api::Invalid;
use client::PluginError;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use crate::{
    Options, Registry,
    extender::{Extender, Transport},
    limits::EXTENDER_TIMEOUT,
    plugins::arguments,
    profile::Profile,
};

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// Process, connection and performance settings that are accepted but ignored.
const WITHOUT_EFFECT: [&str; 7] = [
    "clientConnection",
    "delayCacheUntilActive",
    "enableContentionProfiling",
    "enableProfiling",
    "leaderElection",
    "parallelism",
    "percentageOfNodesToScore",
];

/// An extender's URL and TLS settings.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint<'a> {
    /// The URL prefix, without the verb.
    pub url: &'a str,
    /// TLS settings for `https` URLs.
    pub tls: &'a Tls,
}

/// An extender's `tlsConfig`. Data fields hold base64-encoded PEM and take precedence over files.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Tls {
    /// Whether to skip verification of the server's certificate.
    pub insecure: bool,
    /// The name to verify the server certificate against. Defaults to the URL's host.
    pub server_name: Option<String>,
    /// Path of the client certificate.
    pub cert_file: Option<PathBuf>,
    /// Path of the client's private key.
    pub key_file: Option<PathBuf>,
    /// Path of the trusted CAs. Defaults to the system CAs.
    pub ca_file: Option<PathBuf>,
    /// The client certificate.
    pub cert_data: Option<String>,
    /// The client's private key.
    pub key_data: Option<String>,
    /// The trusted CAs.
    pub ca_data: Option<String>,
}

/// Creates the transport for an extender.
pub type Connect<'a> = &'a dyn Fn(Endpoint<'_>) -> Result<Arc<dyn Transport>, PluginError>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    pod_initial_backoff_seconds: Option<u32>,
    pod_max_backoff_seconds: Option<u32>,
    profiles: Vec<profiles::ProfileConfig>,
    extenders: Vec<ExtenderConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ExtenderConfig {
    url_prefix: String,
    filter_verb: String,
    preempt_verb: String,
    prioritize_verb: String,
    bind_verb: String,
    weight: u32,
    /// Ignored: the URL scheme determines whether TLS is used.
    #[serde(rename = "enableHTTPS")]
    _enable_https: Option<IgnoredAny>,
    tls_config: Tls,
    http_timeout: Option<String>,
    node_cache_capable: bool,
    managed_resources: Vec<ManagedResource>,
    ignorable: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ManagedResource {
    name: String,
    #[serde(default)]
    ignored_by_scheduler: bool,
}

/// Parses a YAML or JSON configuration. Its profiles may refer to the plugins in `registry`.
pub fn read(text: &str, registry: Registry, connect: Connect<'_>) -> Result<Options, Invalid> {
    let mut tree: Value = api::yaml::from_str(text).map_err(|why| Invalid(why.to_string()))?;
    if let Some(fields) = tree.as_object_mut() {
        fields.retain(|name, _| !WITHOUT_EFFECT.contains(&name.as_str()));
    }
    arguments::remove_unset(&mut tree);
    let file: File = api::json::from_value(tree).map_err(|why| Invalid(why.to_string()))?;
    options(file, registry, connect).map_err(Invalid)
}

fn options(file: File, registry: Registry, connect: Connect<'_>) -> Result<Options, String> {
    if file.api_version != API_VERSION || file.kind != KIND {
        return Err(format!("expected apiVersion {API_VERSION} and kind {KIND}"));
    }
    let seconds = |written: Option<u32>, default| written.map_or(default, |s| Duration::from_secs(s.into()));
    let default = crate::queue::BACKOFF;
    let backoff = retry::Policy::exact(
        seconds(file.pod_initial_backoff_seconds, default.first()),
        seconds(file.pod_max_backoff_seconds, default.max()),
    );
    if backoff.first().is_zero() || backoff.max() < backoff.first() {
        return Err(
            "podInitialBackoffSeconds must be greater than 0 and at most podMaxBackoffSeconds".to_owned()
        );
    }
    let mut options = Options { backoff, registry, ..Options::default() };
    if !file.profiles.is_empty() {
        let read = |(at, one)| {
            profiles::read(one, &options.registry).map_err(|why| format!("profiles[{at}]: {why}"))
        };
        options.profiles = file.profiles.into_iter().enumerate().map(read).collect::<Result<_, _>>()?;
    }
    let mut names = HashSet::new();
    if let Some(Profile { name, .. }) = options.profiles.iter().find(|one| !names.insert(&one.name)) {
        return Err(format!("profiles: duplicate schedulerName {name:?}"));
    }
    for (at, written) in file.extenders.iter().enumerate() {
        let extender = extender(written, connect).map_err(|why| format!("extenders[{at}]: {why}"))?;
        options.extenders.extend(extender.map(Arc::new));
        for ignored in written.managed_resources.iter().filter(|one| one.ignored_by_scheduler) {
            options.profiles.iter_mut().for_each(|profile| profile.fit.ignored.push(ignored.name.clone()));
        }
    }
    // Call the required extenders first, so that an ignorable one sees only the nodes that they accept.
    options.extenders.sort_by_key(|one| one.ignorable);
    if options.extenders.iter().filter(|one| one.bind_verb.is_some()).count() > 1 {
        return Err("extenders: only one may have a bindVerb".to_owned());
    }
    Ok(options)
}

/// Returns `None` for an entry without verbs, which only declares resources and needs no URL.
fn extender(written: &ExtenderConfig, connect: Connect<'_>) -> Result<Option<Extender>, String> {
    let verb = |verb: &String| Some(verb.clone()).filter(|verb| !verb.is_empty());
    if !written.preempt_verb.is_empty() {
        return Err("preemptVerb is not supported: extenders do not take part in preemption".to_owned());
    }
    if !written.prioritize_verb.is_empty() && written.weight == 0 {
        return Err("weight must be greater than 0 with a prioritizeVerb".to_owned());
    }
    let timeout = match written.http_timeout.as_deref().map(go_duration::parse) {
        Some(Err(why)) => return Err(format!("httpTimeout: {why}")),
        Some(Ok(timeout)) if !timeout.is_zero() => timeout,
        Some(Ok(_)) | None => EXTENDER_TIMEOUT,
    };
    if [&written.filter_verb, &written.prioritize_verb, &written.bind_verb].iter().all(|verb| verb.is_empty())
    {
        return Ok(None);
    }
    let url = written.url_prefix.trim_end_matches('/');
    Ok(Some(Extender {
        name: url.to_owned(),
        transport: connect(Endpoint { url, tls: &written.tls_config }).map_err(|why| why.to_string())?,
        filter_verb: verb(&written.filter_verb),
        prioritize_verb: verb(&written.prioritize_verb),
        bind_verb: verb(&written.bind_verb),
        weight: written.weight.into(),
        node_cache_capable: written.node_cache_capable,
        managed_resources: written.managed_resources.iter().map(|one| one.name.clone()).collect(),
        ignorable: written.ignorable,
        timeout,
    }))
}
