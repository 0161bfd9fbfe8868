//! Point-in-time reads through kubectl, authorized with current permissions.

use std::process::Command;

use anyhow::{Context as _, ensure};
use harness::{Cluster, Shared, process::output, wait_for};
use serde_json::json;

use crate::api::expect_error;
use crate::api::requests::{Body, Server, attempts};

/// Tests that need only a control plane.
pub const ON_SERVERS: [Shared<'static, Cluster>; 2] = [
    ("kubectl reads the past", kubectl_reads_deleted_objects),
    ("past Secrets", past_secrets_need_a_separate_permission_and_can_be_purged),
];

const RAFTS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: rafts.past.example.com}
spec:
  group: past.example.com
  scope: Namespaced
  names: {plural: rafts, kind: Raft}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Wood, type: string, jsonPath: .wood}]
    schema: {openAPIV3Schema: {type: object, properties: {wood: {type: string, description: What floats.}}}}
";

/// The newest revision.
fn revision(cluster: &Cluster) -> anyhow::Result<String> {
    let list = Server::of(cluster)?.user("admin", &["system:masters"])?.get("/api/v1/namespaces")?.json();
    Ok(list["metadata"]["resourceVersion"].as_str().context("a list has a resource version")?.to_owned())
}

/// Runs kubectl with the kubeconfig that `kontiki kubeconfig --at` prints. If `moment` is a revision, that
/// command takes its credentials from the existing kubeconfig. Otherwise it uses the keys in the data
/// directory.
fn kubectl_at(cluster: &Cluster, moment: &str, arguments: &str) -> anyhow::Result<String> {
    let mut command = Command::new(harness::kontiki()?);
    command.args(["kubeconfig", "--at", moment]);
    match moment.parse::<u64>() {
        Ok(_) => command.env("KUBECONFIG", cluster.data_dir().join("kubeconfig")),
        Err(_) => command.arg("--data-dir").arg(cluster.data_dir()),
    };
    let kubeconfig = output(&mut command)?;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), &kubeconfig)?;
    let config: serde_json::Value = serde_json::from_str(&kubeconfig)?;
    let context = config["current-context"].as_str().context("a kubeconfig has a context")?;
    let path = file.path().to_string_lossy();
    let all: Vec<&str> =
        ["--kubeconfig", &*path, "-n", "then"].into_iter().chain(arguments.split(' ')).collect();
    cluster.kubectl_at(context, &all, None)
}

fn kubectl_reads_deleted_objects(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["create", "namespace", "then"])?;
    cluster.kubectl(&["-n", "then", "create", "deployment", "web", "--image=old"])?;
    cluster.apply(RAFTS)?;
    let raft = "{apiVersion: past.example.com/v1, kind: Raft, metadata: {name: a}, wood: balsa}";
    wait_for("a raft is made", || {
        cluster.kubectl_with(&["-n", "then", "apply", "-f", "-"], &format!("---\n{raft}"))
    })?;
    let (by_revision, by_time) = (revision(cluster)?, jiff::Timestamp::now().to_string());
    cluster.kubectl(&["-n", "then", "set", "image", "deployment/web", "*=new"])?;
    cluster.kubectl(&["delete", "crd", "rafts.past.example.com"])?;

    for moment in [&by_revision, &by_time] {
        for (arguments, expect) in [
            ("get deployments -o wide -l app=web", " old "),
            ("describe deployment web", "old"),
            ("get rafts", "balsa"),
            ("explain rafts.wood", "What floats."),
            ("auth can-i list pods", "yes"),
        ] {
            let printed = kubectl_at(cluster, moment, arguments)?;
            ensure!(printed.contains(expect), "{arguments} at {moment} says no {expect:?}:\n{printed}");
        }
    }
    for (moment, arguments, expect) in
        [(by_revision.as_str(), "delete deployment web", "read-only"), ("-2d", "get pods", "the oldest")]
    {
        expect_error(kubectl_at(cluster, moment, arguments), expect).context(arguments)?;
    }
    Ok(())
}

fn past_secrets_need_a_separate_permission_and_can_be_purged(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("create namespace vault")?;
    cluster.kubectl_line("-n vault create secret generic key --from-literal=k=leaked")?;
    cluster.kubectl_line("-n vault create secret generic other --from-literal=k=kept")?;
    let then = format!("/kontiki/v1/at/{}/api/v1/namespaces/vault", revision(cluster)?);
    cluster.kubectl_line(r#"-n vault patch secret key -p {"stringData":{"k":"new"}}"#)?;
    // These bindings are newer than the revision being read, but they apply because historical reads are
    // authorized with current permissions.
    cluster.kubectl_line("-n vault create rolebinding edith --clusterrole=admin --user=edith")?;
    cluster.kubectl_line("-n vault create role today --verb=get,list,watch --resource=configmaps")?;
    cluster.kubectl_line("-n vault create rolebinding tom --role=today --user=tom")?;

    let server = Server::of(cluster)?;
    let (admin, edith, tom) =
        (server.user("admin", &["system:masters"])?, server.user("edith", &[])?, server.user("tom", &[])?);
    let get = |rest: &str| format!("GET {then}/{rest}");
    edith.wait_for(&format!("{then}/configmaps"), 200)?;
    tom.wait_for("/api/v1/namespaces/vault/configmaps", 200)?;
    attempts(&tom, &[("without the verb", get("configmaps"), Body::None, 403)])?;
    let purge = "POST /kontiki/v1/purge?resource=secrets&namespace=vault&name=key";
    attempts(
        &edith,
        &[
            ("a Secret today", "GET /api/v1/namespaces/vault/secrets/key".to_owned(), Body::None, 200),
            ("a past Secret", get("secrets/key"), Body::None, 403),
            ("past Secrets", get("secrets"), Body::None, 403),
            ("a watch of them", get("secrets?watch=1"), Body::None, 403),
            ("a purge", purge.to_owned(), Body::None, 403),
        ],
    )?;
    let object = || Body::Object(json!({"metadata": {"name": "a"}}));
    attempts(
        &admin,
        &[
            ("a write", format!("POST {then}/configmaps"), object(), 405),
            ("a connection", get("pods/a/exec?command=sh"), Body::None, 405),
            ("no moment", "GET /kontiki/v1/at/yesterday/api/v1/pods".to_owned(), Body::None, 400),
        ],
    )?;

    let read = admin.get(&format!("{then}/secrets/key"))?;
    ensure!(read.json()["data"]["k"] == "bGVha2Vk", "{read:?}");
    attempts(
        &admin,
        &[("a purge", purge.to_owned(), Body::None, 200), ("after it", get("secrets/key"), Body::None, 410)],
    )?;
    ensure!(admin.get(&format!("{then}/secrets"))?.names() == ["other"]);
    Ok(())
}
