//! The authorization configuration.
//!
//! The authorizers and their order: upstream's `AuthorizationConfiguration` (`apiserver.config.k8s.io`).

use std::{mem::discriminant, path::PathBuf, time::Duration};

use expressions::{Environment, Expression, Type};
use serde::Deserialize;

use super::webhook::{Settings, Webhook};
use crate::{limits, webhook::kubeconfig::Endpoint};

/// Limits on webhook configuration, as upstream.
const CONDITIONS_MAX: usize = 64;
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The authorizers, in evaluation order.
pub struct Chain(pub(super) Vec<Step>);

/// One authorizer.
pub(super) enum Step {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    Webhook(Box<Webhook>),
}

/// An error applying an edited configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    /// The message names the first invalid field.
    #[error("{0}")]
    Invalid(String),
    #[error(
        "authorizers: only webhooks can be removed without a restart; restore the file before this server restarts"
    )]
    Removed,
}

impl Default for Chain {
    fn default() -> Self {
        Self(vec![Step::Node, Step::Rbac])
    }
}

impl Chain {
    /// Parses an edited configuration. Only webhooks may be removed, because all servers can share the file,
    /// and nodes and controllers depend on the other authorizers.
    pub(super) fn reread(&self, text: &str) -> Result<Self, ReloadError> {
        let new = read(text).map_err(ReloadError::Invalid)?;
        let is_kept = |old: &Step| new.0.iter().any(|step| discriminant(step) == discriminant(old));
        if !self.0.iter().all(|old| matches!(old, Step::Webhook(_)) || is_kept(old)) {
            return Err(ReloadError::Removed);
        }
        Ok(new)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    api_version: String,
    kind: String,
    #[serde(default)]
    authorizers: Vec<Authorizer>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Authorizer {
    r#type: String,
    name: String,
    webhook: Option<WebhookConfiguration>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfiguration {
    timeout: Option<String>,
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: Option<String>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: Option<String>,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    match_conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ConnectionInfo {
    r#type: String,
    kube_config_file: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    expression: String,
}

/// Parses a configuration and loads the kubeconfigs it references. An error names the first invalid field.
pub(crate) fn read(text: &str) -> Result<Chain, String> {
    let Configuration { api_version, kind, authorizers } =
        api::yaml::from_str(text).map_err(|why| why.to_string())?;
    let versions =
        ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
    one_of("apiVersion", &api_version, &versions)?;
    one_of("kind", &kind, &["AuthorizationConfiguration"])?;
    if authorizers.is_empty() {
        return Err("authorizers: at least one authorization mode must be defined".into());
    }
    let steps = authorizers.iter().enumerate().map(|(at, authorizer)| {
        step(authorizer, &authorizers[..at]).map_err(|why| format!("authorizers[{at}].{why}"))
    });
    steps.collect::<Result<_, _>>().map(Chain)
}

fn step(
    Authorizer { r#type: kind, name, webhook }: &Authorizer,
    before: &[Authorizer],
) -> Result<Step, String> {
    one_of("type", kind, &["AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook"])?;
    if kind != "Webhook" && before.iter().any(|other| other.r#type == *kind) {
        return Err(format!("type: Duplicate value: {kind:?}"));
    }
    if !api::names::is_dns_subdomain(name) || before.iter().any(|other| other.name == *name) {
        return Err(format!("name: {name:?} must be a DNS subdomain and unique among the authorizers"));
    }
    Ok(match (kind.as_str(), webhook) {
        ("Webhook", Some(webhook)) => {
            Step::Webhook(Box::new(self::webhook(name, webhook).map_err(|why| format!("webhook.{why}"))?))
        }
        ("Webhook", None) => return Err("webhook: required when type=Webhook".into()),
        (_, Some(_)) => return Err("webhook: may only be specified when type=Webhook".into()),
        ("Node", None) => Step::Node,
        ("RBAC", None) => Step::Rbac,
        ("AlwaysAllow", None) => Step::AlwaysAllow,
        (_, None) => Step::AlwaysDeny,
    })
}

fn webhook(name: &str, of: &WebhookConfiguration) -> Result<Webhook, String> {
    let timeout = duration("timeout", of.timeout.as_deref().unwrap_or("0s"))?;
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err("timeout: must be > 0s and <= 30s".into());
    }
    // As in kube-apiserver, a zero TTL selects the default.
    let ttl = |field: &str, configured: &Option<String>, is_cached: Option<bool>, default_s: u64| {
        let ttl = Some(duration(field, configured.as_deref().unwrap_or("0s"))?).filter(|ttl| !ttl.is_zero());
        let ttl = ttl.unwrap_or(Duration::from_secs(default_s)).min(limits::REVIEW_TTL_MAX);
        Ok::<_, String>(if is_cached == Some(false) { Duration::ZERO } else { ttl })
    };
    one_of("subjectAccessReviewVersion", &of.subject_access_review_version, &["v1", "v1beta1"])?;
    one_of("failurePolicy", &of.failure_policy, &["Deny", "NoOpinion"])?;
    one_of("connectionInfo.type", &of.connection_info.r#type, &["KubeConfigFile"])?;
    let settings = Settings {
        name: name.to_owned(),
        timeout,
        authorized_ttl: ttl("authorizedTTL", &of.authorized_ttl, of.cache_authorized_requests, 300)?,
        unauthorized_ttl: ttl("unauthorizedTTL", &of.unauthorized_ttl, of.cache_unauthorized_requests, 30)?,
        is_beta: of.subject_access_review_version == "v1beta1",
        denies_on_failure: of.failure_policy == "Deny",
        conditions: conditions(of)?,
    };
    let path = &of.connection_info.kube_config_file;
    let endpoint =
        if path.is_absolute() { Endpoint::read(path) } else { Err("must be an absolute path".into()) };
    Ok(Webhook::new(settings, endpoint.map_err(|why| format!("connectionInfo.kubeConfigFile: {why}"))?))
}

fn conditions(of: &WebhookConfiguration) -> Result<Vec<Expression>, String> {
    if of.match_conditions.len() > CONDITIONS_MAX {
        return Err(format!("matchConditions: must have at most {CONDITIONS_MAX} items"));
    }
    if !of.match_conditions.is_empty() {
        let version = &of.match_condition_subject_access_review_version;
        one_of("matchConditionSubjectAccessReviewVersion", version, &["v1"])?;
    }
    let environment = Environment::new().variable("request", super::webhook::request_type());
    let compile = |(at, condition): (usize, &Condition)| {
        Expression::compile(condition.expression.trim(), &environment, &Type::Bool)
            .map_err(|why| format!("matchConditions[{at}].expression: {why}"))
    };
    of.match_conditions.iter().enumerate().map(compile).collect()
}

fn duration(field: &str, text: &str) -> Result<Duration, String> {
    go_duration::parse(text).map_err(|_| format!("{field}: {text:?} is not a valid duration, such as 30s"))
}

fn one_of(field: &str, value: &str, supported: &[&str]) -> Result<(), String> {
    match supported.contains(&value) {
        true => Ok(()),
        false => Err(format!("{field}: Unsupported value: {value:?}: supported values: {supported:?}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn file(authorizers: Value) -> String {
        let text = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers});
        text.to_string()
    }

    fn fault(authorizers: Value) -> String {
        read(&file(authorizers)).err().unwrap_or_default()
    }

    #[test]
    fn a_reload_cannot_remove_the_authorizers_of_nodes_and_controllers() {
        let of = |types: &[&str]| {
            file(types.iter().map(|kind| json!({"type": kind, "name": kind.to_lowercase()})).collect())
        };
        for (old, new, is_accepted) in [
            (of(&["Node", "RBAC"]), of(&["RBAC"]), false),
            (of(&["Node", "RBAC"]), of(&["Node"]), false),
            (of(&["AlwaysAllow"]), of(&["RBAC"]), false),
            (of(&["Node", "RBAC"]), of(&["RBAC", "Node"]), true),
            (of(&["RBAC"]), of(&["Node", "RBAC"]), true),
        ] {
            assert_eq!(read(&old).unwrap().reread(&new).is_ok(), is_accepted, "{old} to {new}");
        }
    }

    #[test]
    fn a_wrong_configuration_is_refused_with_its_field() {
        let rbac = json!({"type": "RBAC", "name": "rbac"});
        assert_eq!(fault(json!([{"type": "Node", "name": "node"}, rbac])), "");
        assert!(fault(json!([])).starts_with("authorizers: at least one"));
        assert!(fault(json!([rbac, rbac])).starts_with("authorizers[1].type: Duplicate"));
        assert!(
            fault(json!([{"type": "ABAC", "name": "a"}])).starts_with("authorizers[0].type: Unsupported")
        );
        assert!(
            fault(json!([{"type": "Webhook", "name": "a"}])).starts_with("authorizers[0].webhook: required")
        );
        for (field, value, named) in [
            ("timeout", json!("31s"), "timeout"),
            ("authorizedTTL", json!("-1s"), "authorizedTTL"),
            ("failurePolicy", json!("Allow"), "failurePolicy"),
            ("matchConditions", json!([{"expression": "1 +"}]), "matchConditions[0].expression"),
            (
                "matchConditions",
                json!([{"expression": "request.usr == 'a'"}]),
                "matchConditions[0].expression",
            ),
            ("timeout", json!("30s"), "connectionInfo.kubeConfigFile"),
        ] {
            let mut webhook = json!({"timeout": "3s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
                "matchConditionSubjectAccessReviewVersion": "v1",
                "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": "relative"}});
            webhook[field] = value;
            let why = fault(json!([{"type": "Webhook", "name": "a", "webhook": webhook}]));
            assert!(why.starts_with(&format!("authorizers[0].webhook.{named}: ")), "{why}");
        }
    }
}
