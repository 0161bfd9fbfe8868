//! Somebody has the token from a Secret of a service account. It ends with the Secret, and with the account.

use anyhow::ensure;
use harness::{Cluster, wait_for};
use serde_json::json;

use crate::api::requests::{Server, User};

/// Makes a Secret for the account `robot`, and gives whoever has the token that it is filled with.
fn holder<'a>(cluster: &Cluster, server: &'a Server, name: &str) -> anyhow::Result<User<'a>> {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": name, "annotations": {"kubernetes.io/service-account.name": "robot"}}});
    cluster.kubectl_with(&["-n", "default", "create", "-f", "-"], &secret.to_string())?;
    let token = wait_for("the Secret has a token", || {
        let token = cluster.kubectl(&[
            "-n",
            "default",
            "get",
            "secret",
            name,
            "-o",
            "go-template={{.data.token | base64decode}}",
        ])?;
        ensure!(token.contains('.'), "{token}");
        Ok(token)
    })?;
    let holder = server.stranger().with("authorization", &format!("Bearer {}", token.trim()));
    holder.wait_for("/api", 200)?;
    Ok(holder)
}

/// A token works until it is replaced, its Secret is deleted, or its account is.
pub fn a_token_ends_with_its_secret_or_account(cluster: &Cluster) -> anyhow::Result<()> {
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
    wait_for("the Secret has gone with its account", || {
        ensure!(kubectl(&["get", "secret", "robot-3", "--ignore-not-found"])?.trim().is_empty());
        Ok(())
    })
}
