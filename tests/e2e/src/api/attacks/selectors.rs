//! Authorization and filtering must parse a field selector identically. The attacker, Eve, is allowed to list
//! only one Secret, by name.

use anyhow::ensure;
use harness::Cluster;

use crate::api::requests::{Body, Server};

/// A field selector with a single term whose value contains an escaped comma. A parser that wrongly splits at
/// that comma would treat the request as restricted to `metadata.name=mine`.
const HIDDEN: &str = "fieldSelector=metadata.name%21%3Dx%5C%2Cmetadata.name%3Dmine";

/// Tries list, watch and deletecollection with a selector that only appears to be restricted to Eve's Secret.
pub fn a_field_selector_cannot_bypass_authorization(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["create", "namespace", "selected"])?;
    for name in ["mine", "theirs"] {
        cluster.kubectl(&["-n", "selected", "create", "secret", "generic", name, "--from-literal=k=v"])?;
    }
    let verbs = "--verb=get,list,watch,deletecollection";
    cluster.kubectl_line(&format!(
        "-n selected create role one {verbs} --resource=secrets --resource-name=mine"
    ))?;
    cluster.kubectl(&["-n", "selected", "create", "rolebinding", "eve", "--role=one", "--user=eve"])?;
    let server = Server::of(cluster)?;
    let eve = server.user("eve", &[])?;
    let secrets = "/api/v1/namespaces/selected/secrets";
    eve.wait_for(&format!("{secrets}/mine"), 200)?;
    let hers = eve.get(&format!("{secrets}?fieldSelector=metadata.name%3Dmine"))?;
    ensure!(hers.names() == ["mine"], "{hers:?}");
    for line in [
        format!("GET {secrets}"),
        format!("GET {secrets}/theirs"),
        format!("GET {secrets}?{HIDDEN}"),
        format!("GET {secrets}?{HIDDEN}&watch=1&timeoutSeconds=1"),
        format!("DELETE {secrets}?{HIDDEN}&dryRun=All"),
    ] {
        let response = eve.execute(&line, &Body::None)?;
        ensure!(matches!(response.code, 400 | 403), "{line}: {response:?}");
    }
    Ok(())
}
