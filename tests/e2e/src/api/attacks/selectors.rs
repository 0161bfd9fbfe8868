//! Eve may list one secret by its name. What a selector says to the rules and what it finds must be the same.

use anyhow::ensure;
use harness::Cluster;

use crate::api::requests::{Body, Server};

/// One term, whose value has a comma in it. Who reads it as two believes that a name is required.
const HIDDEN: &str = "fieldSelector=metadata.name%21%3Dx%5C%2Cmetadata.name%3Dmine";

/// A list, a watch and a deletion of many with a selector that only looks like one for her secret.
pub fn a_selector_hides_nothing_from_the_rules(cluster: &Cluster) -> anyhow::Result<()> {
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
        let answer = eve.ask(&line, &Body::None)?;
        ensure!(matches!(answer.code, 400 | 403), "{line}: {answer:?}");
    }
    Ok(())
}
