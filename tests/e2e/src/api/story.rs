//! Tests on a node with real containers: a workload's full lifecycle, container escape attempts and the CIS
//! benchmark.

use crate::api::{attacks, benchmark, registry};
use anyhow::{Context, ensure};
use harness::{Cluster, Shared, require, share, wait_for};
use serde_json::Value;

const HELLO: &str = include_str!("../../../../examples/hello.yaml");

fn ready_pods(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let pods = cluster.get(&["-n", "hello", "pods", "-l", "app=hello"])?;
    let items = pods["items"].as_array().cloned().unwrap_or_default();
    let ready = |pod: &Value| {
        let conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
        pod["metadata"]["deletionTimestamp"].is_null()
            && conditions.iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
    };
    Ok(items.into_iter().filter(ready).collect())
}

fn wait_for_ready(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<Value>> {
    wait_for(&format!("{count} pods are ready"), || {
        let pods = ready_pods(cluster)?;
        ensure!(
            pods.len() == count,
            "{} are:\n{}",
            pods.len(),
            cluster.kubectl(&["-n", "hello", "get", "pods,events"])?
        );
        Ok(pods)
    })
}

fn name(pod: &Value) -> &str {
    pod["metadata"]["name"].as_str().unwrap_or_default()
}

const OWN: [Shared<'static, Cluster>; 4] = [
    ("a workload completes its lifecycle", a_workload_completes_its_lifecycle),
    // The CIS benchmark inspects every file on the node, so it runs before tests that may leave containers
    // terminating.
    ("the checks of the CIS benchmark pass", benchmark::the_checks_of_the_cis_benchmark_pass),
    ("piped input ends", piped_input_ends),
    ("images come from a real registry", registry::images_come_from_a_real_registry),
];

#[test]
fn a_node_runs_workloads_and_isolates_them() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    share(&Cluster::up(1, 1)?, &[&OWN[..], &attacks::ON_NODES].concat())
}

fn a_workload_completes_its_lifecycle(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(HELLO)?;
    let pods = wait_for_ready(cluster, 3)?;
    let first = name(&pods[0]).to_owned();
    let exec = |command: &str| cluster.kubectl(&["-n", "hello", "exec", &first, "--", "sh", "-c", command]);

    // Inspect the container with exec, starting with the mounted ConfigMap.
    ensure!(exec("cat /etc/hello/greeting.txt")?.contains("Hello from a ConfigMap."));

    // The Service is reachable by cluster IP, DNS name and node port.
    let service = cluster.get(&["-n", "hello", "service", "hello"])?;
    let address = service["spec"]["clusterIP"].as_str().context("the service has no address")?.to_owned();
    for host in [address.as_str(), "hello", "hello.hello.svc.cluster.local"] {
        wait_for(&format!("{host} answers"), || {
            let page = exec(&format!("wget -qO- http://{host}/"))?;
            ensure!(page.contains("Hello from Kontiki") && page.contains("version: 1"), "{page}");
            Ok(())
        })?;
    }
    let node = cluster.get(&["nodes"])?["items"][0]["status"]["addresses"][0]["address"]
        .as_str()
        .unwrap_or("")
        .to_owned();
    ensure!(exec(&format!("wget -qO- http://{node}:30080/"))?.contains("Hello from Kontiki"), "node port");

    // Check the output of `logs`, `get` and `describe`.
    ensure!(cluster.kubectl(&["-n", "hello", "logs", &first])?.contains("listening on port 8080"), "logs");
    let table = cluster.kubectl(&["-n", "hello", "get", "pods", "-o", "wide"])?;
    ensure!(table.starts_with("NAME ") && table.contains("1/1 ") && table.contains("Running"), "{table}");
    let described = cluster.kubectl(&["-n", "hello", "describe", "pod", &first])?;
    for reason in ["Scheduled", "Pulled", "Created", "Started"] {
        ensure!(described.contains(reason), "no event {reason}:\n{described}");
    }

    // Roll out an update, then roll it back.
    cluster.kubectl_line("-n hello set image deployment/hello web=docker.io/library/kontiki-hello:2")?;
    cluster.kubectl(&["-n", "hello", "rollout", "status", "deployment/hello", "--timeout=120s"])?;
    wait_for_ready(cluster, 3)?;
    let pods = ready_pods(cluster)?;
    ensure!(
        pods.iter().all(|pod| pod["spec"]["containers"][0]["image"] == "docker.io/library/kontiki-hello:2")
    );
    cluster.kubectl(&["-n", "hello", "rollout", "undo", "deployment/hello"])?;
    cluster.kubectl(&["-n", "hello", "rollout", "status", "deployment/hello", "--timeout=120s"])?;

    // Scale up and down, then check that a deleted pod is replaced.
    cluster.kubectl(&["-n", "hello", "scale", "deployment/hello", "--replicas=4"])?;
    wait_for_ready(cluster, 4)?;
    cluster.kubectl(&["-n", "hello", "scale", "deployment/hello", "--replicas=2"])?;
    let pods = wait_for_ready(cluster, 2)?;
    let gone = name(&pods[0]).to_owned();
    cluster.kubectl(&["-n", "hello", "delete", "pod", &gone])?;
    let pods = wait_for_ready(cluster, 2)?;
    ensure!(pods.iter().all(|pod| name(pod) != gone), "{gone} is still there");

    // A container that exits is restarted.
    let victim = name(&pods[0]).to_owned();
    let _ = cluster.kubectl(&["-n", "hello", "exec", &victim, "--", "sh", "-c", "kill 1"]);
    wait_for("the container was restarted", || {
        let pod = cluster.get(&["-n", "hello", "pod", &victim])?;
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(status["restartCount"] == 1 && status["ready"] == true, "{status}");
        Ok(())
    })?;

    // Containers survive an agent crash.
    let before =
        cluster.get(&["-n", "hello", "pod", &victim])?["status"]["containerStatuses"][0]["containerID"]
            .clone();
    let agent = cluster.status()?["agents"][0]["name"].as_str().unwrap_or_default().to_owned();
    cluster.kill(&agent)?;
    cluster.again()?;
    // No retry: the node must be usable as soon as `up` returns.
    ensure!(cluster.kubectl(&["-n", "hello", "exec", &victim, "--", "hostname"])?.trim() == victim);
    wait_for("the pods are taken over", || {
        let pod = cluster.get(&["-n", "hello", "pod", &victim])?;
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(
            status["containerID"] == before && status["restartCount"] == 1 && status["ready"] == true,
            "{status}"
        );
        Ok(())
    })?;

    runs_under_the_restricted_standard(cluster)?;

    // Deleting the namespace removes all pods.
    cluster.kubectl(&["delete", "namespace", "hello", "--timeout=120s"])?;
    ensure!(cluster.get(&["pods", "-A", "-l", "app=hello"])?["items"].as_array().is_some_and(Vec::is_empty));
    // A pod can leave the API before the node has removed its containers.
    let states = cluster.data_dir().join("agents").join(agent).join("data/run/libcontainer");
    wait_for("the containers are removed", || {
        let left: Vec<_> = std::fs::read_dir(&states)?.collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
}

fn piped_input_ends(cluster: &Cluster) -> anyhow::Result<()> {
    let kubectl = harness::program("kubectl").context("kubectl is not installed")?;
    for websockets in ["true", "false"] {
        let script = format!(
            "echo piped | timeout 100 \"$0\" run cat-{websockets} -i --rm --image={} --restart=Never --command -- cat",
            attacks::pods::IMAGE
        );
        let output = std::process::Command::new("sh")
            .args(["-c", &script])
            .arg(&kubectl)
            .env("KUBECONFIG", cluster.data_dir().join("kubeconfig"))
            .env("HOME", cluster.data_dir().with_file_name("home"))
            .env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets)
            .output()?;
        ensure!(
            output.status.success() && String::from_utf8_lossy(&output.stdout).contains("piped"),
            "{output:?}"
        );
    }
    Ok(())
}

fn runs_under_the_restricted_standard(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["label", "namespace", "hello", "pod-security.kubernetes.io/enforce=restricted"])?;
    let patch = serde_json::json!({"spec": {"template": {"spec": {
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65534, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [{"name": "web", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}],
    }}}});
    cluster.kubectl(&["-n", "hello", "patch", "deployment/hello", "-p", &patch.to_string()])?;
    cluster.kubectl(&["-n", "hello", "rollout", "status", "deployment/hello", "--timeout=120s"])?;
    let pods = wait_for_ready(cluster, 2)?;
    let script = "id -u; wget -qO- http://localhost:8080/";
    let printed = cluster.kubectl(&["-n", "hello", "exec", name(&pods[0]), "--", "sh", "-c", script])?;
    ensure!(printed.starts_with("65534\n") && printed.contains("Hello from Kontiki"), "{printed}");
    Ok(())
}

mod nightly {
    use super::*;

    /// Uses a dedicated cluster, because it measures the processes' memory and reads their logs.
    #[test]
    fn no_count_and_no_list_stops_the_cluster() -> anyhow::Result<()> {
        require!(Root, Kubectl);
        attacks::extremes::no_count_and_no_list_stops_the_cluster(&Cluster::up(1, 1)?)
    }
}
