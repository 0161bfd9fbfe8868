//! Runs real third-party software on a two-node cluster. `software/` has a manifest for each.

use anyhow::{Context, ensure};
use harness::{Cluster, peer, process::output, require, share, wait_for, wait_for_value};
use runtime::image::build::{self, Content, Recipe};
use serde_json::json;

const DEBIAN: &str = "debian-image";
const ARGO_CD: &str = "usr/bin/argocd";
const KUBE_PROXY: &str = "usr/bin/kube-proxy";
const TRAEFIK: &str = "usr/bin/traefik";
const HELLO: &str = include_str!("../../../../../examples/hello.yaml");

#[test]
fn real_software_runs() -> anyhow::Result<()> {
    require!(Root, Kubectl, Peer(DEBIAN));
    let cluster = Cluster::up(1, 2)?;
    import_image(&cluster, &[ARGO_CD, TRAEFIK])?;
    cluster.apply(HELLO)?;
    roll_out(&cluster, "hello", "deployment/hello")?;
    share(
        &cluster,
        &[
            ("Traefik serves an Ingress", traefik),
            ("Patroni fails over and keeps the data", patroni),
            ("rsyslog collects the logs of containers", rsyslog),
            ("Argo CD syncs, heals and prunes an application", argo_cd),
        ],
    )
}

#[test]
fn kube_proxy_replaces_the_service_proxy() -> anyhow::Result<()> {
    require!(Root, Kubectl, Peer(DEBIAN), Peer(KUBE_PROXY));
    let cluster = Cluster::up_with(1, 2, &["--disable", "service-proxy"])?;
    import_image(&cluster, &[KUBE_PROXY])?;
    cluster.apply(HELLO)?;
    roll_out(&cluster, "hello", "deployment/hello")?;
    let get =
        |host: &str| exec(&cluster, "hello", "deployment/hello", &["timeout", "3", "wget", "-qO-", host]);
    ensure!(get("hello").is_err(), "the Service responds without a proxy");

    let template = "jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}";
    let server = cluster.kubectl(&["get", "endpointslice", "kubernetes", "-o", template])?;
    let (host, port) = server.split_once(':').context("no port")?;
    let manifest = include_str!("../../../software/kube-proxy.yaml");
    cluster.apply(manifest.replace("$HOST", host).replace("$PORT", port))?;
    roll_out(&cluster, "kube-system", "daemonset/kube-proxy")?;

    let nodes =
        cluster.kubectl_line("get nodes -o jsonpath={..addresses[?(@.type=='InternalIP')].address}")?;
    let pods = cluster.kubectl_line("-n hello get pods -o jsonpath={.items[*].metadata.name}")?;
    for host in nodes.split(' ').map(|node| format!("{node}:30080")).chain(["hello".into()]) {
        // The backends include the client itself and a pod on the other node.
        let mut pending: Vec<_> = pods.split(' ').collect();
        wait_for(&format!("every pod has responded at {host}"), || {
            let page = get(&host)?;
            pending.retain(|pod| !page.contains(pod));
            ensure!(pending.is_empty(), "no response from {pending:?}");
            Ok(())
        })?;
    }
    // The agents must still be able to change their rules, although a newer nft has written kube-proxy's.
    cluster.down()
}

/// Imports an image with the Debian packages and those of `binaries` that are installed.
fn import_image(cluster: &Cluster, binaries: &[&str]) -> anyhow::Result<()> {
    let users = b"root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n";
    let mut recipe = Recipe::new("docker.io/library/software:1")
        .tree(&peer(DEBIAN).context("it was there")?)?
        .file("etc/passwd", 0o644, Content::Bytes(users.to_vec()));
    for binary in binaries {
        if let Some(path) = peer(binary) {
            recipe = recipe.file(binary, 0o755, Content::Copy(path));
        }
    }
    recipe.defaults.env = vec!["PATH=/usr/lib/postgresql/17/bin:/usr/sbin:/usr/bin".into()];
    let archive = cluster.data_dir().with_file_name("software.tar");
    build::build(&recipe, &archive)?;
    output(cluster.command(&["image", "import"]).arg(archive)).map(drop)
}

fn roll_out(cluster: &Cluster, namespace: &str, workload: &str) -> anyhow::Result<()> {
    let rolled = cluster.kubectl(&["-n", namespace, "rollout", "status", workload, "--timeout=120s"]);
    rolled.map(drop).with_context(|| {
        let pods = cluster.kubectl(&["-n", namespace, "get", "pods,events"]);
        let logs = cluster.kubectl(&["-n", namespace, "logs", workload, "--tail=30"]);
        format!("{}{}", pods.unwrap_or_default(), logs.unwrap_or_default())
    })
}

fn exec(cluster: &Cluster, namespace: &str, pod: &str, command: &[&str]) -> anyhow::Result<String> {
    cluster.kubectl(&[&["-n", namespace, "exec", pod, "--"], command].concat())
}

fn traefik(cluster: &Cluster) -> anyhow::Result<()> {
    require!(Peer(TRAEFIK));
    cluster.apply(include_str!("../../../software/traefik.yaml"))?;
    roll_out(cluster, "traefik", "deployment/traefik")?;
    wait_for("the site answers at each address that Traefik has published", || {
        let ingress = cluster.get(&["-n", "hello", "ingress", "hello"])?;
        let addresses = ingress["status"]["loadBalancer"]["ingress"].as_array().context("no address")?;
        ensure!(addresses.len() == 2, "{addresses:?}");
        for address in addresses {
            let url = format!("http://{}:8000/", address["ip"].as_str().context("no IP address")?);
            let get = ["wget", "-qO-", "--header", "Host: hello.example.com", &url];
            ensure!(exec(cluster, "hello", "deployment/hello", &get)?.contains("Hello from Kontiki"));
        }
        Ok(())
    })
}

fn patroni(cluster: &Cluster) -> anyhow::Result<()> {
    let sql = |pod: &str, host: &str, query: &str| {
        let server = format!("host={host} user=postgres connect_timeout=3");
        exec(cluster, "patroni", pod, &["psql", &server, "-Atc", query]).map(|rows| rows.trim().to_owned())
    };
    let has_rows = |pod: &str, rows: &str| {
        wait_for_value(&format!("{pod} has the rows {rows:?}"), rows, || {
            sql(pod, "localhost", "select string_agg(name, ' ' order by name) from crew")
        })
    };
    cluster.apply(include_str!("../../../software/patroni.yaml"))?;
    roll_out(cluster, "patroni", "statefulset/db")?;
    let create = "create table if not exists crew as select 'bengt' as name";
    wait_for("the leader takes a write through the Service", || sql("db-1", "db", create))?;
    has_rows("db-1", "bengt")?;

    // Delete the Patroni leader's pod, and keep its replacement unschedulable until the replica has taken
    // over.
    cluster.kubectl(&["cordon", "--selector=kubernetes.io/os"])?;
    cluster.kubectl(&["-n", "patroni", "delete", "pod", "db-0"])?;
    let insert = "insert into crew select 'thor' except select name from crew";
    let written = wait_for("the replica takes a write through the Service", || sql("db-1", "db", insert));
    cluster.kubectl(&["uncordon", "--selector=kubernetes.io/os"])?;
    written?;
    has_rows("db-0", "bengt thor")
}

fn argo_cd(cluster: &Cluster) -> anyhow::Result<()> {
    require!(Peer(ARGO_CD));
    // Argo CD does not depend on the schemas of its own kinds.
    for (kind, plural) in [("Application", "applications"), ("AppProject", "appprojects")] {
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        cluster.apply(json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.argoproj.io")},
            "spec": {
                "group": "argoproj.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1alpha1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": schema}}],
            },
        }))?;
    }
    wait_for("the kinds are served", || cluster.apply(include_str!("../../../software/argocd.yaml")))?;
    roll_out(cluster, "argocd", "deployment/argocd")?;
    let sync = |manifest: &str| {
        let commit = "cd /tmp && git init -q repo && cd repo && echo \"$0\" >app.yaml && git add . \
            && git -c user.name=test -c user.email=test@example.com commit -qm update && git rev-parse HEAD";
        let revision = exec(cluster, "argocd", "deployment/argocd", &["sh", "-c", commit, manifest])?;
        wait_for("the commit is synced and healthy", || {
            let status = &cluster.get(&["-n", "argocd", "application", "site"])?["status"];
            ensure!(status["sync"]["revision"] == revision.trim(), "{status}");
            ensure!(
                status["sync"]["status"] == "Synced" && status["health"]["status"] == "Healthy",
                "{status}"
            );
            Ok(())
        })
    };
    // Argo CD adopts the running application and adds a Secret.
    sync(&format!("{HELLO}---\napiVersion: v1\nkind: Secret\nmetadata: {{name: extra}}"))?;
    cluster.kubectl_line("-n hello get secret extra")?;
    cluster.kubectl_line("-n hello scale deployment/hello --replicas=2")?;
    cluster
        .kubectl_line("-n hello wait deployment/hello --for=jsonpath={.spec.replicas}=3 --timeout=120s")?;
    sync(HELLO)?;
    ensure!(cluster.kubectl_line("-n hello get secret extra --ignore-not-found")?.is_empty(), "not pruned");
    Ok(())
}

fn rsyslog(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(include_str!("../../../software/rsyslog.yaml"))?;
    roll_out(cluster, "logging", "daemonset/rsyslog")?;
    let pods = |namespace: &str| -> anyhow::Result<Vec<(String, String)>> {
        let columns = "--output=custom-columns=:.metadata.name,:.spec.nodeName";
        let table = cluster.kubectl(&["-n", namespace, "get", "pods", "--no-headers", columns])?;
        let rows = table.lines().filter_map(|row| row.split_once(' '));
        Ok(rows.map(|(name, node)| (name.to_owned(), node.trim().to_owned())).collect())
    };
    let (collectors, servers) = (pods("logging")?, pods("hello")?);
    ensure!(collectors.len() == 2 && servers.len() == 3, "{collectors:?} {servers:?}");
    for (collector, node) in collectors {
        wait_for(
            &format!("the collector of {node} has the first line of its pods, and of no others"),
            || {
                let lines = exec(cluster, "logging", &collector, &["cat", "/tmp/collected"])?;
                for (server, on) in &servers {
                    let labelled = format!("{server} app=hello ");
                    let found = lines
                        .lines()
                        .any(|line| line.starts_with(&labelled) && line.contains("listening on"));
                    ensure!(found == (*on == node), "{server} is on {on}:\n{lines}");
                }
                Ok(())
            },
        )?;
    }
    Ok(())
}
