//! A local volume is backed up, cloned, moved and recovered on two real nodes.

use std::process::Command;

use anyhow::{Result, ensure};
use harness::{Cluster, process::output, require, wait_for};
use serde_json::{Value, json};

/// Appends lines to the files `a` and `b`, so that `b` is never ahead of `a` and at most one line behind.
/// Performs a final write on SIGTERM.
const WRITER: &str = "trap 'echo stopped >>log; exit' TERM; while :; do echo >>a; echo >>b; sleep 0.05; done";

#[test]
fn a_volume_is_backed_up_cloned_moved_and_recovered() -> Result<()> {
    require!(Root, Kubectl, Program("restic"));
    let cluster = Cluster::up(1, 2)?;
    let exec = |pod: &str, script: &str| {
        wait_for("the pod runs", || cluster.kubectl(&["exec", pod, "--", "sh", "-c", script]))
            .map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "))
    };
    let shell =
        |script: &str| output(Command::new("sh").args(["-c", script]).current_dir(cluster.data_dir()));
    let node = || cluster.kubectl_line("get pod db-0 -o jsonpath={.spec.nodeName}");
    cluster.apply(definition("VolumeSnapshot", "Namespaced"))?;
    cluster.apply(definition("VolumeSnapshotContent", "Cluster"))?;
    cluster.apply(stateful_set("db", WRITER, &Value::Null))?;
    exec("db-0", "test -e b")?;
    let (first, volume) =
        (node()?, cluster.kubectl_line("get pvc data-db-0 -o jsonpath={.spec.volumeName}")?);

    cluster.apply(json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
        "metadata": {"name": "one"}, "spec": {"source": {"persistentVolumeClaimName": "data-db-0"}}}))?;
    cluster
        .kubectl_line("wait volumesnapshot/one --for=jsonpath={.status.readyToUse}=true --timeout=120s")?;
    assert_eq!(exec("db-0", "cat log")?, "pre post");
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "one"});
    cluster.apply(stateful_set("copy", "cp log /tmp/at-start; exec sleep 1000", &source))?;
    let copied = exec("copy-0", "cat /tmp/at-start && echo $(($(wc -l <a) - $(wc -l <b)))")?;
    ensure!(matches!(copied.as_str(), "pre 0" | "pre 1"), "{copied}");

    // The move's backup must not rely on the lost files, because the recovery below restores it.
    let lost = shell(&format!("find . -path '*/backups/volumes/{volume}/data/*' -type f -print -delete"))?;
    ensure!(!lost.is_empty(), "the repository has no pack files");
    cluster.apply(json!({"apiVersion": "kontiki.io/v1alpha1", "kind": "VolumeOperation",
        "metadata": {"name": "move"}, "spec": {"type": "Move", "volume": volume}}))?;
    let second = wait_for("the pod has moved", || {
        let now = node()?;
        ensure!(
            !now.is_empty() && now != first,
            "{}",
            cluster.kubectl_line("get pv,volumeoperations -o yaml")?
        );
        Ok(now)
    })?;
    assert_eq!(exec("db-0", "cat log; echo unsaved >>log")?, "pre post stopped");
    cluster.kubectl_line("wait volumeoperation/move --for=condition=Complete --timeout=120s")?;
    wait_for("the backups are reported", || check_reports(&cluster))?;

    // The pod keeps writing, as on a partitioned machine. Patch the node status to avoid waiting for its
    // Lease to expire.
    cluster.kill(&second)?;
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}).to_string();
    cluster.kubectl(&["patch", "node", &second, "--subresource=status", "-p", &status])?;
    cluster.kubectl(&["taint", "node", &second, "node.kubernetes.io/out-of-service=:NoExecute"])?;
    wait_for("the pod is back on the first node", || {
        ensure!(node()? == first, "{}", cluster.kubectl_line("get pv,volumeoperations -o yaml")?);
        Ok(())
    })?;
    assert_eq!(exec("db-0", "cat log")?, "pre post stopped");

    cluster.again()?;
    wait_for("the returning node's copy is in the trash", || {
        let found = shell("grep -rl unsaved agents/*/data/agent/volumes")?;
        ensure!(found.contains(&format!(".trash/{volume}.epoch-")), "{found}");
        Ok(())
    })
}

/// The first backup is damaged, and the second is complete but on a server's own disk.
fn check_reports(cluster: &Cluster) -> Result<()> {
    let kontiki = |arguments: &[&str]| output(&mut cluster.command(arguments));
    let backups = kontiki(&["volume", "list", "default/data-db-0"])?;
    ensure!(backups.matches("complete").count() == 1, "{backups}");
    for (text, expected) in [
        (cluster.kubectl_line("get backuplocations")?, ["REMOTE", "False"]),
        (cluster.kubectl_line("get volumebackups")?, ["RESTORABLE", "True"]),
        (cluster.kubectl_line("get volumeoperation move")?, ["Move", "Succeeded"]),
        (kontiki(&["status"])?, ["loses its local volumes", "m ago; not protected"]),
    ] {
        ensure!(expected.iter().all(|part| text.contains(part)), "expected {expected:?} in {text}");
    }
    Ok(())
}

fn definition(kind: &str, scope: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.snapshot.storage.k8s.io"),
            "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
        "spec": {"group": "snapshot.storage.k8s.io", "scope": scope, "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}})
}

fn stateful_set(name: &str, script: &str, source: &Value) -> Value {
    let hooks = json!({
        "volumes.kontiki.io/pre-backup": r#"["sh", "-c", "echo pre >>log"]"#,
        "volumes.kontiki.io/post-backup": r#"["sh", "-c", "echo post >>log"]"#,
    });
    let container = json!({"name": "main", "image": "docker.io/library/kontiki-hello:1", "command": ["sh", "-c", script],
        "workingDir": "/data", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let claim = json!({"metadata": {"name": "data", "annotations": {"volumes.kontiki.io/recovery": "automatic"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "dataSource": source}});
    // No container mounts this claim, but it must move and be recovered with the other one.
    let mut unused = claim.clone();
    unused["metadata"]["name"] = "unused".into();
    let claims = if source.is_null() { vec![claim, unused] } else { vec![claim] };
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}}, "volumeClaimTemplates": claims,
        "template": {"metadata": {"labels": {"app": name}, "annotations": hooks}, "spec": {"containers": [container]}}}})
}
