//! Runs real third-party software on a two-node cluster. `software/` has a manifest for each.

use anyhow::{Context, ensure};
use harness::{Cluster, Need, missing, peer, process::output, share, wait_for};
use runtime::image::build::{self, Content, Recipe};

const DEBIAN: &str = "debian-image";
const TRAEFIK: &str = "usr/bin/traefik";

#[test]
fn real_software_runs() -> anyhow::Result<()> {
    if missing(&[Need::Root, Need::Kubectl, Need::Peer(DEBIAN)]) {
        return Ok(());
    }
    let cluster = Cluster::up(1, 2)?;
    import_image(&cluster)?;
    cluster.apply(include_str!("../../../../../examples/hello.yaml"))?;
    roll_out(&cluster, "hello", "deployment/hello")?;
    share(
        &cluster,
        &[
            ("Traefik serves an Ingress", traefik),
            ("Patroni fails over and keeps the data", patroni),
            ("rsyslog collects the logs of containers", rsyslog),
        ],
    )
}

/// Imports one image that contains Traefik, Patroni and rsyslog.
fn import_image(cluster: &Cluster) -> anyhow::Result<()> {
    let users = b"root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n";
    let mut recipe = Recipe::new("docker.io/library/software:1")
        .tree(&peer(DEBIAN).context("it was there")?)?
        .file("etc/passwd", 0o644, Content::Bytes(users.to_vec()));
    if let Some(traefik) = peer(TRAEFIK) {
        recipe = recipe.file(TRAEFIK, 0o755, Content::Copy(traefik));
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
    if missing(&[Need::Peer(TRAEFIK)]) {
        return Ok(());
    }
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
        wait_for(&format!("{pod} has the rows {rows:?}"), || {
            let found = sql(pod, "localhost", "select string_agg(name, ' ' order by name) from crew")?;
            ensure!(found == rows, "it has {found:?}");
            Ok(())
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
