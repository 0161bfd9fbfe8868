//! Secret-based service account tokens are revoked with their Secret or service account.

use anyhow::ensure;
use harness::{Cluster, wait_for, wait_until};
use serde_json::json;

use crate::api::requests::{Server, User};

/// Creates a token Secret for the service account `robot`, and returns a user with that token.
fn holder<'a>(cluster: &Cluster, server: &'a Server, name: &str) -> anyhow::Result<User<'a>> {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": name, "annotations": {"kubernetes.io/service-account.name": "robot"}}});
    cluster.kubectl_with(&["-n", "default", "create", "-f", "-"], &secret.to_string())?;
    let token = wait_for("the Secret has a token", || {
        let template = "go-template={{.data.token | base64decode}}";
        let token = cluster.kubectl(&["-n", "default", "get", "secret", name, "-o", template])?;
        ensure!(token.contains('.'), "{token}");
        Ok(token)
    })?;
    let holder = server.anonymous_user().with("authorization", &format!("Bearer {}", token.trim()));
    holder.wait_for("/api", 200)?;
    Ok(holder)
}

/// A token is valid until it is replaced, or its Secret or service account is deleted.
pub fn a_token_is_revoked_with_its_secret_or_account(cluster: &Cluster) -> anyhow::Result<()> {
    let server = Server::of(cluster)?;
    let kubectl = |words: &[&str]| cluster.kubectl(&[&["-n", "default"], words].concat());
    kubectl(&["create", "serviceaccount", "robot"])?;
    let replaced = holder(cluster, &server, "robot-1")?;
    let (deleted, orphaned) = (holder(cluster, &server, "robot-2")?, holder(cluster, &server, "robot-3")?);
    kubectl(&["patch", "secret", "robot-1", "-p", r#"{"data":{"token":"eA=="}}"#])?;
    replaced.wait_for("/api", 401)?;
    kubectl(&["delete", "secret", "robot-2"])?;
    deleted.wait_for("/api", 401)?;
    orphaned.wait_for("/api", 200)?;
    kubectl(&["delete", "serviceaccount", "robot"])?;
    orphaned.wait_for("/api", 401)?;
    wait_until("the Secret has gone with its account", || {
        Ok(kubectl(&["get", "secret", "robot-3", "--ignore-not-found"])?.trim().is_empty())
    })
}
