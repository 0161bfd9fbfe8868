//! Benchmarks the console's pod table for a large cluster in Chromium.
//!
//! Pods are written directly, each with a node name and a status, because controllers and nodes would take
//! twenty minutes to create them. The data is therefore static. The browser shares the machine with the
//! server.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, ensure};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use operations::pki::Pki;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    limits::{STEP_MAX, WRITERS},
    machine,
    servers::{Program, Server},
    table::Table,
    wire::Connection,
};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// The result rows: each has its key in the output of `measure.mjs`, a description and a goal.
const ROWS: [(&str, &str, Option<f64>); 7] = [
    ("firstRows", "from a reload to the first rows, ms", Some(1000.0)),
    ("tab", "memory of the tab after sorting, 20 pages and a search, MB", Some(200.0)),
    ("firstLoad", "first load: sign-in, pages and first rows, kB", Some(300.0)),
    ("sortedRows", "to the first rows when sorted by status, ms", None),
    ("sorted", "until all pods are in that order, ms", None),
    ("refresh", "one refresh of the sorted table, ms", None),
    ("search", "from typing to the result of a search in all cells, ms", None),
];

/// Measure the console's load time and memory with 150,000 pods; requires Node.js and Chromium
#[derive(Args)]
pub struct Options {
    /// Pods in the cluster [default: 150000; 300 with --quick]
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..))]
    pods: Option<u32>,
    /// The script that drives the browser [default: tests/e2e/console/measure.mjs in the source tree]
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Run a short smoke test; the results are not meaningful
    #[arg(long)]
    quick: bool,
}

/// Runs the benchmark.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let kontiki = harness::kontiki()?;
    machine::print_environment("console", &kontiki, false)?;
    let chromium = harness::program("chromium").context("chromium is not on PATH")?;
    let own =
        std::env::var_os("CARGO_MANIFEST_DIR").map(|own| Path::new(&own).join("../e2e/console/measure.mjs"));
    let script = options.script.or(own).context("pass the path of measure.mjs with --script")?;
    let pods = options.pods.unwrap_or(if options.quick { 300 } else { 150_000 });

    let server =
        Server::start(&Program::Kontiki { path: kontiki.clone(), with_plugins: false }, false).await?;
    let kubeconfig = server.pki_dir().with_file_name("kubeconfig");
    let servers = [("bench".to_owned(), format!("https://{}", server.target.address))];
    std::fs::write(&kubeconfig, Pki::load(&server.pki_dir())?.admin_kubeconfig(&servers)?)?;
    let mut sign_in = Command::new(&kontiki);
    sign_in.args(["console", "--no-browser", "--kubeconfig"]).arg(&kubeconfig);
    // Fail early, before creating pods, if the binary has no console.
    output(&mut sign_in).await?;

    let connection = Connection::open(&server.target).await?;
    let created = stream::iter(0..pods).map(|number| create(&connection, number));
    created.buffer_unordered(WRITERS).try_collect::<()>().await?;

    let link = output(&mut sign_in).await?;
    let figures = output(Command::new("node").arg(script).arg(link.trim()).arg(chromium)).await?;
    let figures: Value = serde_json::from_str(&figures)?;
    let heading = format!("{pods} pods");
    let mut table = Table::new([heading.as_str(), "measured", "goal"]);
    for (name, what, goal) in ROWS {
        let figure = figures[name].as_f64().with_context(|| format!("the browser did not measure {name}"))?;
        let goal = goal.map(|goal| format!("{goal}, {}", if figure <= goal { "met" } else { "missed" }));
        table.row([what.to_owned(), format!("{figure:.0}"), goal.unwrap_or_default()]);
    }
    println!("{table}");
    Ok(())
}

/// Creates a Deployment-style pod with a realistic status. One in a thousand is in `CrashLoopBackOff`.
async fn create(connection: &Connection, number: u32) -> anyhow::Result<()> {
    let (name, since) = (format!("web-{number:06}"), "2026-01-01T00:00:00Z");
    let (image, is_ready) = ("example.invalid/app:1", number % 1000 != 1);
    let state = match is_ready {
        true => json!({"running": {"startedAt": since}}),
        false => json!({"waiting": {"reason": "CrashLoopBackOff"}}),
    };
    let condition = |kind| json!({"type": kind, "status": "True", "lastTransitionTime": since});
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(condition);
    let address = std::net::Ipv4Addr::from_bits(0x0a80_0000 + number).to_string();
    let status = json!({
        "phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "startTime": since, "conditions": conditions,
        "containerStatuses": [{"name": "app", "image": image, "imageID": image, "containerID": format!("kontiki://{number:064x}"),
            "ready": is_ready, "restartCount": number % 7, "state": state}],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": format!("web-{}", number / 30), "group": "load"}},
        "spec": {"nodeName": format!("node-{:04}", number % 5000), "serviceAccountName": "bench",
            "containers": [{"name": "app", "image": image, "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}}]},
    });
    let created = connection.json(Method::POST, PODS, pod.to_string().into()).await?;
    let mut pod: Value = serde_json::from_slice(&created)?;
    let class = pod["status"]["qosClass"].take();
    pod["status"] = status;
    pod["status"]["qosClass"] = class;
    connection.json(Method::PUT, &format!("{PODS}/{name}/status"), pod.to_string().into()).await.map(drop)
}

async fn output(command: &mut Command) -> anyhow::Result<String> {
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(STEP_MAX, running).await??;
    let program = command.as_std().get_program().display();
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
