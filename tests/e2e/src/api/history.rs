//! `kontiki history`, `diff`, `undelete` and `rollback` on a cluster with a real node.

use std::process::Command;

use anyhow::{Context as _, ensure};
use harness::{Cluster, Shared, process::output, require, share, wait_for, wait_for_value};
use serde_json::Value;

use crate::api::expect_error;

const DATABASE: &str = include_str!("../../../../examples/database.yaml");

const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
";

const TESTS: [Shared<'static, Cluster>; 6] = [
    ("a change is listed and rolled back", a_change_is_listed_and_rolled_back),
    ("the caller's permissions apply", history_and_restore_use_the_callers_permissions),
    ("a definition returns", undelete_restores_a_crd_with_its_objects_and_dependents),
    ("a Service returns", undelete_restores_a_service_whose_address_is_taken),
    ("a volume returns at its last epoch", undelete_restores_the_last_copy_of_a_volume),
    ("a namespace returns", undelete_restores_a_namespace_with_its_data),
];

#[test]
fn changed_and_deleted_objects_can_be_restored() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    share(&Cluster::up(1, 1)?, &TESTS)
}

#[test]
fn a_closed_pipe_does_not_panic() -> anyhow::Result<()> {
    for (line, code) in [("version", 0), ("completion bash", 0), ("history --kubeconfig /nowhere", 1)] {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let mut command = Command::new(harness::kontiki()?);
        let status = command.args(line.split(' ')).stdout(writer.try_clone()?).stderr(writer).status()?;
        ensure!(status.code() == Some(code), "kontiki {line}: {status}");
    }
    Ok(())
}

fn kontiki(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(harness::kontiki()?);
    output(command.args(line.split(' ')).env("KUBECONFIG", cluster.data_dir().join("kubeconfig")))
}

fn get(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    cluster.get(&line.split(' ').collect::<Vec<_>>())
}

fn a_change_is_listed_and_rolled_back(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("create namespace shop")?;
    cluster.kubectl_line("-n shop create rolebinding alice --clusterrole=edit --user=alice")?;
    cluster.kubectl_line("-n shop create deployment web --image=web:1 --replicas=0")?;
    let good = get(cluster, "-n shop deployment web")?;
    let good = good["metadata"]["resourceVersion"].as_str().context("no resource version")?;
    wait_for("alice may edit", || {
        cluster.kubectl_line("-n shop --as=alice set image deployment/web web=web:2")
    })?;
    cluster.kubectl_line("-n shop create configmap later")?;

    let change = r#"spec.template.spec.containers[web].image: "web:1" -> "web:2""#;
    let history = kontiki(cluster, "history deployment/web -n shop")?;
    ensure!(
        history.lines().nth(1).is_some_and(|line| line.contains("alice")) && history.contains(change),
        "{history}"
    );
    let diff = kontiki(cluster, &format!("diff --from {good} -n shop"))?;
    ensure!(diff.contains(change) && diff.contains("created configmap/later"), "{diff}");
    ensure!(!diff.contains("status") && !diff.contains("replicaset"), "{diff}");
    let diff = kontiki(cluster, "diff --from -1d -n shop")?;
    ensure!(diff.contains("history starts at") && diff.contains("created deployment/web"), "{diff}");

    let image = || cluster.kubectl_line("-n shop get deployment web -o jsonpath={..image}");
    let plan = kontiki(cluster, "rollback deployment/web -n shop --dry-run")?;
    ensure!(plan.contains("would update") && image()? == "web:2", "{plan}");
    let seen = plan.split_whitespace().last().context("a dry run names a revision")?;
    let rollback = format!("rollback deployment/web -n shop --to {good} --unchanged-since {seen}");
    cluster.kubectl_line("-n shop set image deployment/web web=web:3")?;
    ensure!(kontiki(cluster, &rollback).is_err_and(|why| why.to_string().contains("was changed after")));
    ensure!(image()? == "web:3");
    // Roll back to the content that the dry run saw. `--unchanged-since` must then accept the object,
    // although its resource version and status differ.
    kontiki(cluster, "rollback deployment/web -n shop")?;
    ensure!(image()? == "web:2");
    kontiki(cluster, &rollback)?;
    ensure!(image()? == "web:1");
    kontiki(cluster, &format!("rollback namespace/shop --to {good} --prune --dry-run"))?;
    kontiki(cluster, &format!("rollback namespace/shop --to {good}"))?;
    cluster.kubectl_line("-n shop get configmap later")?;
    kontiki(cluster, &format!("rollback namespace/shop --to {good} --prune"))?;
    ensure!(cluster.kubectl_line("-n shop get configmap later").is_err());
    Ok(())
}

fn history_and_restore_use_the_callers_permissions(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("create namespace vault")?;
    cluster.kubectl_line("-n vault create rolebinding ed --clusterrole=edit --user=ed")?;
    cluster.kubectl_line("-n vault create rolebinding vi --clusterrole=view --user=vi")?;
    cluster.kubectl_line("-n vault create configmap plain")?;
    cluster.kubectl_line("-n vault create secret generic key --from-literal=word=old")?;
    cluster.kubectl_line(r#"-n vault patch secret key -p {"stringData":{"word":"new"}}"#)?;
    cluster.kubectl_line("-n vault delete configmap plain")?;
    wait_for("the viewer may list", || cluster.kubectl_line("-n vault --as=vi get configmaps"))?;
    // `old` in base64.
    let old = "b2xk";

    let history = |user: &str, more: &str| {
        cluster.kubectl_line(&format!("--as={user} get --raw /kontiki/v1/history?namespace=vault{more}"))
    };
    let of_editor = history("ed", "&resource=secrets&name=key")?;
    ensure!(of_editor.contains("data.word") && !of_editor.contains(old), "{of_editor}");
    let of_viewer = history("vi", "")?;
    ensure!(of_viewer.contains("plain") && !of_viewer.contains("Secret"), "{of_viewer}");
    ensure!(history("stranger", "")?.contains(r#""items":[]"#));
    ensure!(history("vi", "&resource=secrets").is_err());

    let post = |user: &str, path: &str| {
        cluster.kubectl_with(
            &["--as", user, "create", "--raw", &format!("/kontiki/v1/{path}&namespace=vault"), "-f", "-"],
            "",
        )
    };
    let (undelete, purge) = ("undelete?resource=configmaps&name=plain", "purge?resource=secrets&name=key");
    for (user, path) in [("vi", undelete), ("ed", "rollback?resource=secrets&name=key"), ("ed", purge)] {
        expect_error(post(user, path), "Forbidden").with_context(|| format!("{user} {path}"))?;
    }
    post("ed", undelete)?;
    cluster.kubectl_line("-n vault get configmap plain")?;

    ensure!(!kontiki(cluster, "history -n vault")?.contains(old));
    ensure!(kontiki(cluster, "history secret/key -n vault")?.contains(old));
    kontiki(cluster, "history secret/key -n vault --purge")?;
    ensure!(!kontiki(cluster, "history secret/key -n vault")?.contains(old));
    Ok(())
}

fn undelete_restores_a_crd_with_its_objects_and_dependents(cluster: &Cluster) -> anyhow::Result<()> {
    let create = |text: &str| cluster.kubectl_with(&["create", "-f", "-"], text);
    create(WIDGETS)?;
    wait_for("widgets are served", || {
        create("kind: Widget\napiVersion: example.com/v1\nmetadata: {name: one}\nsize: 3")
    })?;
    let uid = &get(cluster, "widget one")?["metadata"]["uid"];
    create(&format!(
        "kind: Secret\napiVersion: v1\nmetadata:\n  name: of-widget\n  ownerReferences: [{{apiVersion: example.com/v1, kind: Widget, name: one, uid: {uid}, controller: true}}]"
    ))?;
    cluster.kubectl_line("delete crd widgets.example.com")?;
    // Delete the dependent Secret explicitly, because the garbage collector may not have discovered the
    // Widget custom resource yet.
    cluster.kubectl_line("delete secret of-widget --ignore-not-found")?;

    kontiki(cluster, "undelete crd/widgets.example.com")?;
    let (widget, secret) = (get(cluster, "widgets.example.com one")?, get(cluster, "secret of-widget")?);
    ensure!(widget["size"] == 3 && widget["metadata"]["uid"] != *uid, "{widget}");
    ensure!(secret["metadata"]["ownerReferences"][0]["uid"] == widget["metadata"]["uid"], "{secret}");
    Ok(())
}

fn undelete_restores_a_service_whose_address_is_taken(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("create service nodeport front --tcp=80")?;
    let old = get(cluster, "service front")?["spec"].clone();
    let address = old["clusterIP"].as_str().context("no address")?;
    cluster.kubectl_line("delete service front")?;
    cluster.kubectl_line(&format!("create service clusterip other --tcp=80 --clusterip={address}"))?;
    let report = kontiki(cluster, "undelete service/front")?;
    ensure!(report.contains("no longer free"), "{report}");
    let new = get(cluster, "service front")?["spec"].clone();
    ensure!(new["clusterIP"] != address && new["ports"] == old["ports"], "{new}");
    Ok(())
}

fn undelete_restores_the_last_copy_of_a_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: moved, finalizers: [example.com/wait], annotations: {pv.kubernetes.io/provisioned-by: kontiki.io/local}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Mi}
  local: {path: /volumes/moved}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [a]}]}]}}
";
    cluster.kubectl_with(&["create", "-f", "-"], volume)?;
    cluster.kubectl_line("delete pv moved --wait=false")?;
    cluster.kubectl_line("annotate pv moved volumes.kontiki.io/epoch=1")?;
    cluster.kubectl_line(r#"patch pv moved --type=merge -p {"metadata":{"finalizers":null}}"#)?;
    kontiki(cluster, "undelete pv/moved")?;
    let restored = get(cluster, "pv moved")?;
    ensure!(restored["metadata"]["annotations"]["volumes.kontiki.io/epoch"] == "1", "{restored}");
    Ok(())
}

fn undelete_restores_a_namespace_with_its_data(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_line("create namespace db")?;
    cluster.kubectl_with(&["-n", "db", "apply", "-f", "-"], DATABASE)?;
    let exec = |command: &str| cluster.kubectl(&["-n", "db", "exec", "log-0", "--", "sh", "-c", command]);
    wait_for("the database takes a row", || exec("echo precious > /data/rows"))?;
    let claim = get(cluster, "-n db pvc data-log-0")?;
    let volume = format!("pv/{}", claim["spec"]["volumeName"].as_str().context("no volume")?);
    let is_volume_gone = || {
        ensure!(cluster.kubectl_line(&format!("get {volume} --ignore-not-found"))?.is_empty());
        Ok(())
    };
    cluster.kubectl_line("delete namespace db")?;
    wait_for("the volume is deleted", is_volume_gone)?;

    let plan = kontiki(cluster, "undelete namespace/db --dry-run")?;
    ensure!(
        plan.contains("would create persistentvolumeclaim/data-log-0") && !plan.contains("pod/"),
        "{plan}"
    );
    ensure!(cluster.kubectl_line("get namespace db").is_err());
    is_volume_gone()?;
    kontiki(cluster, "undelete namespace/db")?;
    ensure!(wait_for("the database runs again", || exec("cat /data/rows || true"))?.contains("precious"));
    let again = kontiki(cluster, "undelete namespace/db")?;
    ensure!(!again.contains("created"), "{again}");

    let set = get(cluster, "-n db statefulset log")?;

    // A tenant cannot create the volume, but can bind it after an administrator has undeleted it.
    cluster.kubectl_line("-n db create rolebinding owner --clusterrole=admin --user=owner")?;
    cluster.kubectl_line("-n db delete statefulset/log pvc/data-log-0")?;
    wait_for("the volume is deleted again", is_volume_gone)?;
    let undelete = "/kontiki/v1/undelete?resource=pvc&namespace=db&name=data-log-0";
    let as_owner = || cluster.kubectl_with(&["--as=owner", "create", "--raw", undelete, "-f", "-"], "");
    expect_error(as_owner(), &volume)?;
    let phase = || anyhow::Ok(get(cluster, &volume)?["status"]["phase"].take());
    kontiki(cluster, &format!("undelete {volume}"))?;
    wait_for_value("the volume waits for its claim", "Available", phase)?;
    as_owner()?;
    wait_for_value("the volume is bound", "Bound", phase)?;

    // A new tenant that reuses the namespace name gets neither its history nor its data.
    let then = set["metadata"]["resourceVersion"].as_str().context("no resource version")?;
    cluster.kubectl_line("delete namespace db")?;
    cluster.kubectl_line("create namespace db")?;
    cluster.kubectl_line("-n db create rolebinding next --clusterrole=admin --user=next")?;
    wait_for("the next tenant may list", || cluster.kubectl_line("-n db --as=next get pvc"))?;
    for (more, expect) in
        [(String::new(), "no deletion"), (format!("&to={then}"), "cluster-wide permissions")]
    {
        let path = format!("{undelete}{more}");
        expect_error(cluster.kubectl_with(&["--as=next", "create", "--raw", &path, "-f", "-"], ""), expect)?;
    }
    for path in [
        format!("at/{then}/api/v1/namespaces/db/persistentvolumeclaims"),
        format!("table?version=v1&resource=persistentvolumeclaims&namespace=db&at={then}"),
        format!("search?q=data-log&at={then}"),
        "history?namespace=db".to_owned(),
    ] {
        let read = |user: &str| cluster.kubectl_line(&format!("{user}get --raw /kontiki/v1/{path}"));
        ensure!(read("")?.contains("data-log-0"), "{path}");
        let printed = read("--as=next ").unwrap_or_else(|why| why.to_string());
        ensure!(!printed.contains("data-log-0"), "{path}: {printed}");
    }
    Ok(())
}
