//! Bearer token authentication, and authorization of tokens and ordinary client certificates, delegated to
//! the API server. Used by clients such as Prometheus and metrics-server.
//!
//! These credentials grant access only to node monitoring endpoints. Container logs and streams must go
//! through the API server, which checks permissions on the pod. In contrast, the kubelet lets any user who
//! can get `nodes/proxy` run commands in every container.

use std::collections::HashMap;

use client::typed::Client;
use http::{HeaderMap, Method, StatusCode, header};
use k8s_openapi::api::{
    authentication::v1::{TokenReview, TokenReviewSpec, UserInfo},
    authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tracing::debug;

use super::{lookup::Fault, tls::Caller};
use crate::{limits, shared::Shared};

/// The Node subresources that correspond to a request path. A permission on any one of them grants access to
/// the path.
type Subresources = &'static [&'static str];

/// The verb and subresources that a request is authorized against.
type Access = (&'static str, Subresources);

/// What identifies a client.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Credential {
    Token(String),
    /// The user and groups of a verified certificate that is not revoked.
    Certificate(String, Vec<String>),
}

/// Reviews credentials and caches successful authorizations.
pub struct Reviews {
    /// The expiry time of each cached authorization.
    allowed: Mutex<HashMap<(Credential, Access), Instant>>,
    turns: Semaphore,
}

impl Default for Reviews {
    fn default() -> Self {
        Self { allowed: Mutex::default(), turns: Semaphore::new(limits::TOKEN_REVIEWS_MAX) }
    }
}

impl Reviews {
    /// Authorizes the certificate of `caller`, or else the bearer token in `headers`, for a request.
    pub async fn admit(
        &self,
        shared: &Shared,
        caller: Option<&Caller>,
        headers: &HeaderMap,
        method: &Method,
        path: &[&str],
    ) -> Result<(), Fault> {
        let credential = credential(caller.and_then(Caller::user), headers);
        let (key, now) = (credential.zip(access(method, path)).ok_or_else(unauthorized)?, Instant::now());
        if self.allowed.lock().get(&key).is_some_and(|until| *until > now) {
            return Ok(());
        }
        let in_turn = async {
            let _turn = self.turns.acquire().await;
            review(&shared.client, &shared.options.node_name, &key.0, key.1).await
        };
        tokio::time::timeout(limits::TOKEN_REVIEW_TIMEOUT, in_turn).await.map_err(|_| unavailable())??;
        let mut allowed = self.allowed.lock();
        allowed.retain(|_, until| *until > now);
        if allowed.len() < limits::TOKEN_DECISIONS_MAX {
            allowed.insert(key, now + limits::TOKEN_DECISION_TTL);
        }
        Ok(())
    }
}

fn credential(user: Option<(String, Vec<String>)>, headers: &HeaderMap) -> Option<Credential> {
    let token = token(headers).map(|token| Credential::Token(token.to_owned()));
    user.map(|(name, groups)| Credential::Certificate(name, groups)).or(token)
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Only a wildcard rule allows a method that has no verb, such as HEAD.
fn access(method: &Method, path: &[&str]) -> Option<Access> {
    let verb = match method.as_str() {
        "GET" => "get",
        "POST" => "create",
        _ => "",
    };
    Some((verb, subresources(path)?))
}

/// Returns the Node subresources that the kubelet authorizes a path against, or `None` if the path is not
/// available to bearer token clients.
fn subresources(path: &[&str]) -> Option<Subresources> {
    match *path.first()? {
        "metrics" => Some(&["metrics"]),
        "stats" => Some(&["stats"]),
        "healthz" => Some(&["healthz", "proxy"]),
        "configz" => Some(&["configz", "proxy"]),
        "pods" => Some(&["pods", "proxy"]),
        _ => None,
    }
}

async fn authenticate(client: &Client, credential: &Credential) -> Result<UserInfo, Fault> {
    let token = match credential {
        Credential::Token(token) => token,
        Credential::Certificate(name, groups) => {
            return Ok(UserInfo {
                username: Some(name.clone()),
                groups: Some(groups.clone()),
                ..UserInfo::default()
            });
        }
    };
    let spec = api::json::from_value::<TokenReviewSpec>(serde_json::json!({ "token": token }));
    let question = TokenReview { spec: spec.map_err(|_| unauthorized())?, ..TokenReview::default() };
    let status = client.create(&question).await.map_err(failed)?.status;
    let user = status.filter(|status| status.authenticated == Some(true)).and_then(|status| status.user);
    user.ok_or_else(unauthorized)
}

async fn review(
    client: &Client,
    node: &str,
    credential: &Credential,
    (verb, subresources): Access,
) -> Result<(), Fault> {
    let user = authenticate(client, credential).await?;
    for subresource in subresources {
        let response = client.create(&access_review(&user, verb, node, subresource)).await.map_err(failed)?;
        if response.status.is_some_and(|status| status.allowed) {
            return Ok(());
        }
    }
    let (name, subresources) = (user.username.unwrap_or_default(), subresources.join(" "));
    let why =
        format!("Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])");
    Err(Fault::new(StatusCode::FORBIDDEN, why))
}

fn access_review(user: &UserInfo, verb: &str, node: &str, subresource: &str) -> SubjectAccessReview {
    let attributes = ResourceAttributes {
        verb: Some(verb.to_owned()),
        version: Some("v1".to_owned()),
        resource: Some("nodes".to_owned()),
        subresource: Some(subresource.to_owned()),
        name: Some(node.to_owned()),
        ..ResourceAttributes::default()
    };
    let UserInfo { username: user, uid, groups, extra } = user.clone();
    let resource_attributes = Some(attributes);
    let spec = SubjectAccessReviewSpec {
        user,
        uid,
        groups,
        extra,
        resource_attributes,
        non_resource_attributes: None,
    };
    SubjectAccessReview { spec, ..SubjectAccessReview::default() }
}

fn failed(error: client::Error) -> Fault {
    debug!(error = client::error::chain(&error), "a request could not be reviewed");
    unavailable()
}

fn unauthorized() -> Fault {
    Fault::new(StatusCode::UNAUTHORIZED, "Unauthorized")
}

fn unavailable() -> Fault {
    Fault::new(StatusCode::SERVICE_UNAVAILABLE, "the token cannot be reviewed now")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_token_reaches_a_container() {
        for first in ["exec", "attach", "portForward", "containerLogs", "logs", ""] {
            assert_eq!(subresources(&[first, "metrics", "pods", "healthz"]), None, "{first}");
        }
        assert_eq!(subresources(&["metrics", "resource"]), Some(&["metrics"][..]));
    }

    #[test]
    fn the_method_determines_the_verb() {
        let verbs =
            [Method::GET, Method::POST, Method::HEAD].map(|method| access(&method, &["stats"]).unwrap().0);
        assert_eq!(verbs, ["get", "create", ""]);
    }

    #[test]
    fn a_certificate_takes_precedence_over_a_token() {
        let user = || Some(("prometheus".to_owned(), Vec::new()));
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, "Bearer t".parse().unwrap())]);
        assert!(matches!(credential(user(), &headers), Some(Credential::Certificate(..))));
        assert!(matches!(credential(None, &headers), Some(Credential::Token(_))));
        assert!(credential(None, &HeaderMap::new()).is_none());
    }

    #[test]
    fn only_bearer_tokens_are_accepted() {
        for (value, expected) in
            [("Bearer a.b", Some("a.b")), ("bearer x", Some("x")), ("Bearer ", None), ("Basic x", None)]
        {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(token(&headers), expected, "{value}");
        }
    }
}
