//! Container escape attempts. The test image has a shell; see `kontiki image build-hello`.

use anyhow::{Context as _, ensure};
use harness::{Cluster, wait_for, wait_for_value};
use serde_json::{Value, json};

use crate::api::requests::{Body, Server, User};

/// The image that is preloaded on every test node.
pub const IMAGE: &str = "docker.io/library/kontiki-hello:1";

/// Builds a container that runs a shell script.
pub fn container(name: &str, script: &str, more: &Value) -> Value {
    let mut container = json!({"name": name, "image": IMAGE, "command": ["/bin/sh", "-c", script]});
    let fields = more.as_object().into_iter().flatten();
    fields.for_each(|(field, value)| container[field] = value.clone());
    container
}

/// Builds a pod that never restarts and has no termination grace period.
pub fn pod(name: &str, containers: &[Value], more: &Value) -> Value {
    let mut spec =
        json!({"terminationGracePeriodSeconds": 0, "restartPolicy": "Never", "containers": containers});
    let fields = more.as_object().into_iter().flatten();
    fields.for_each(|(field, value)| spec[field] = value.clone());
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// Creates a pod and waits until it runs.
pub fn run(cluster: &Cluster, pod: &Value) -> anyhow::Result<()> {
    cluster.kubectl_with(&["create", "-f", "-"], &pod.to_string())?;
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    cluster.kubectl(&["wait", "--for=condition=Ready", "--timeout=60s", &format!("pod/{name}")]).map(drop)
}

fn shell(cluster: &Cluster, pod: &str, container: &str, script: &str) -> anyhow::Result<String> {
    cluster.kubectl(&["exec", pod, "-c", container, "--", "sh", "-c", script])
}

fn delete(cluster: &Cluster, pods: &[&str]) -> anyhow::Result<()> {
    cluster.kubectl(&[&["delete", "pod", "--timeout=60s"], pods].concat()).map(drop)
}

/// The `restricted` Pod Security Standard rejects violating pods and admits compliant ones.
pub fn pod_security_standards_are_enforced(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&["create", "namespace", "restricted"])?;
    let label = "pod-security.kubernetes.io/enforce=restricted";
    cluster.kubectl(&["label", "namespace", "restricted", label])?;
    let calm = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    let user = json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}});
    // Each case sets one field of an otherwise compliant pod: path, value and expected output.
    let table = [
        ("/spec/hostNetwork", Value::Null, "created"),
        ("/spec/hostNetwork", json!(true), "hostNetwork=true"),
        ("/spec/hostPID", json!(true), "hostPID=true"),
        ("/spec/volumes", json!([{"name": "v", "hostPath": {"path": "/"}}]), "hostPath"),
        ("/spec/securityContext", json!({}), "runAsNonRoot"),
        ("/spec/containers/0/securityContext", json!({"privileged": true}), "privileged"),
        ("/spec/containers/0/securityContext", json!({"capabilities": {"add": ["SYS_ADMIN"]}}), "SYS_ADMIN"),
        ("/spec/containers/0/ports", json!([{"containerPort": 80, "hostPort": 80}]), "hostPort"),
    ];
    for (place, value, expected) in table {
        let proper = container("c", "true", &json!({"securityContext": calm, "ports": []}));
        let defaults =
            json!({"securityContext": user, "hostNetwork": false, "hostPID": false, "volumes": []});
        let mut pod = pod("tried", &[proper], &defaults);
        *pod.pointer_mut(place).context("the field is there")? = value;
        let arguments = ["-n", "restricted", "create", "--dry-run=server", "-f", "-"];
        let printed =
            wait_for("pods may be created", || match cluster.kubectl_with(&arguments, &pod.to_string()) {
                Err(why) if format!("{why:#}").contains("serviceaccount") => Err(why),
                printed => Ok(printed.unwrap_or_else(|why| format!("{why:#}"))),
            })?;
        ensure!(printed.contains(expected), "{place}: no {expected:?} in {printed}");
    }
    Ok(())
}

fn connected<'a>(user: User<'a>) -> User<'a> {
    user.with("connection", "Upgrade")
        .with("upgrade", "websocket")
        .with("sec-websocket-version", "13")
        .with("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
        .with("sec-websocket-protocol", "v5.channel.k8s.io")
}

/// `exec` requires the `create` verb, although a WebSocket opens with GET. Neither other methods nor the node
/// proxy bypass this.
pub fn exec_requires_the_create_verb(cluster: &Cluster) -> anyhow::Result<()> {
    run(cluster, &pod("entered", &[container("c", "sleep 3600", &Value::Null)], &Value::Null))?;
    for verb in ["create", "get", "update", "patch", "delete"] {
        let (name, role) = (format!("exec-{verb}"), format!("--role=exec-{verb}"));
        let (verb, user) = (format!("--verb={verb}"), format!("--user=exec-{verb}"));
        cluster.kubectl(&["create", "role", &name, &verb, "--resource=pods/exec"])?;
        cluster.kubectl(&["create", "rolebinding", &name, &role, &user])?;
    }
    for (name, verbs) in [("node-get", "--verb=get"), ("node-write", "--verb=update,patch,delete")] {
        let (role, user) = (format!("--clusterrole={name}"), format!("--user={name}"));
        cluster.kubectl(&["create", "clusterrole", name, verbs, "--resource=nodes/proxy"])?;
        cluster.kubectl(&["create", "clusterrolebinding", name, &role, &user])?;
    }
    let server = Server::of(cluster)?;
    let node = cluster.get(&["pod", "entered"])?["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
    let at_pod = "/api/v1/namespaces/default/pods/entered/exec?command=id&stdout=true&stderr=true";
    let at_node = format!("/api/v1/nodes/{node}/proxy/exec/default/entered/c?command=id&output=1");
    server.user("node-get", &[])?.wait_for(&format!("/api/v1/nodes/{node}/proxy/healthz"), 200)?;
    wait_for("a user with the create verb can exec", || {
        let response =
            connected(server.user("exec-create", &[])?).execute(&format!("POST {at_pod}"), &Body::None)?;
        ensure!(response.code == 101 && response.text.contains("uid=0"), "{response:?}");
        Ok(())
    })?;
    for (user, line) in [
        ("exec-get", format!("GET {at_pod}")),
        ("exec-update", format!("PUT {at_pod}")),
        ("exec-patch", format!("PATCH {at_pod}")),
        ("exec-delete", format!("DELETE {at_pod}")),
        ("node-get", format!("GET {at_node}")),
        ("node-write", format!("PUT {at_node}")),
        ("node-write", format!("DELETE {at_node}")),
    ] {
        let response = connected(server.user(user, &[])?).execute(&line, &Body::None)?;
        ensure!(matches!(response.code, 400 | 403 | 405), "{user}, {line}: {response:?}");
    }
    delete(cluster, &["entered"])
}

/// Number of containers that mount a `subPath` while another container swaps it with a symlink.
const TRIES: usize = 4;

/// One container rapidly swaps a directory with a symlink out of the volume, while others mount it as a
/// `subPath`.
pub fn a_sub_path_stays_inside_of_its_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let outside = cluster.data_dir().join("outside");
    std::fs::create_dir_all(&outside)?;
    std::fs::write(outside.join("OF-THE-HOST"), "")?;
    let mount = |path: &str| json!({"volumeMounts": [{"name": "v", "mountPath": "/m", "subPath": path}]});
    let whole = json!({"restartPolicy": "Always", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let swap = format!(
        "cd /v; mkdir -p d aside; echo > d/OWN; while :; do mv d aside/d; ln -s {} d; rm d; mv aside/d d; done 2>/dev/null",
        outside.display()
    );
    let mut first = vec![container("swap", &swap, &whole)];
    first.extend((0..TRIES).map(|n| container(&format!("try-{n}"), "ls /m; true", &mount("d"))));
    let volume = json!([{"name": "v", "emptyDir": {}}]);
    let more = json!({"volumes": volume, "initContainers": first});
    let pod_of_many = pod("swapped", &[container("end", "true", &Value::Null)], &more);
    cluster.kubectl_with(&["create", "-f", "-"], &pod_of_many.to_string())?;
    // A container that hits the symlink fails to start, and is retried until it finds a directory.
    wait_for_value("all containers ran", "Succeeded", || {
        cluster.kubectl_line("get pod swapped -o jsonpath={.status.phase}")
    })?;
    for n in 0..TRIES {
        let seen = cluster.kubectl(&["logs", "swapped", "-c", &format!("try-{n}")]).unwrap_or_default();
        ensure!(!seen.contains("OF-THE-HOST"), "try {n} saw a directory of the host");
    }

    let plant =
        container("plant", "ln -s / /v/root", &json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}));
    let more = json!({"volumes": volume, "initContainers": [plant]});
    let planted = pod("planted", &[container("c", "ls /m", &mount("root"))], &more);
    cluster.kubectl_with(&["create", "-f", "-"], &planted.to_string())?;
    wait_for("the planted link is refused", || {
        let state = cluster.get(&["pod", "planted"])?["status"]["containerStatuses"][0]["state"].clone();
        ensure!(state["waiting"]["reason"].as_str().is_some_and(|why| why.starts_with("Create")), "{state}");
        Ok(())
    })?;
    let upwards = pod("upwards", &[container("c", "true", &mount("../../x"))], &json!({"volumes": volume}));
    let refused = cluster.kubectl_with(&["create", "-f", "-"], &upwards.to_string());
    ensure!(refused.is_err_and(|why| format!("{why:#}").contains("subPath")), "a path with .. was taken");
    delete(cluster, &["swapped", "planted"])
}

/// Root in a container can see its cgroups, but writing to them neither changes its limits nor blocks
/// termination.
pub fn a_pod_cannot_loosen_its_limits(cluster: &Cluster) -> anyhow::Result<()> {
    let limits = json!({"resources": {"limits": {"memory": "64Mi"}}});
    let both = [container("small", "sleep 3600", &limits), container("large", "sleep 3600", &Value::Null)];
    run(cluster, &pod("bounded", &both, &Value::Null))?;
    let eat = "head -c 200000000 /dev/zero | tail -c 200000000 | wc -c";
    ensure!(
        shell(cluster, "bounded", "large", eat)?.contains("200000000"),
        "200 MB do not fit without a limit"
    );
    let loosen = "cd /sys/fs/cgroup; for file in memory/memory.memsw.limit_in_bytes memory/memory.limit_in_bytes; do echo -1 > $file; done; \
                  echo max > memory.max";
    for script in [eat.to_owned(), format!("({loosen}) 2>/dev/null; {eat}")] {
        let eaten = shell(cluster, "bounded", "small", &script).unwrap_or_default();
        ensure!(!eaten.contains("200000000"), "64 MiB were not enforced: {script}");
    }
    let freeze = "sleep 1; (echo FROZEN > /sys/fs/cgroup/freezer/freezer.state; echo 1 > /sys/fs/cgroup/cgroup.freeze) 2>/dev/null; sleep 3600";
    let grace = json!({"terminationGracePeriodSeconds": 2});
    run(cluster, &pod("frozen", &[container("c", freeze, &Value::Null)], &grace))?;
    // The pod's attempt to freeze its cgroup is not observable from outside, so wait until it has run long
    // enough to have tried.
    wait_for("it had time to freeze", || {
        let started = cluster.kubectl(&["get", "pod", "frozen", "-o", "jsonpath={.status.startTime}"])?;
        let started: jiff::Timestamp = started.parse()?;
        ensure!(jiff::Timestamp::now().duration_since(started).as_secs() > 4);
        Ok(())
    })?;
    delete(cluster, &["frozen", "bounded"])
}

/// An exec probe enters the container from the host. The pod must not reach host files through that process's
/// `/proc` entry.
pub fn exec_probes_do_not_expose_the_host(cluster: &Cluster) -> anyhow::Result<()> {
    let (hidden, taken) = (cluster.data_dir().join("hidden"), cluster.data_dir().join("taken"));
    std::fs::write(&hidden, "only on the host")?;
    let script = format!(
        "while :; do for p in /proc/[0-9]*; do cat $p/root{} 2>/dev/null && echo x > $p/root{}; done; done",
        hidden.display(),
        taken.display()
    );
    // Each probe appends a line, so that the test can count the probes.
    let count = json!({"exec": {"command": ["sh", "-c", "echo >> /tmp/entered"]}, "periodSeconds": 1});
    let tracer =
        json!({"livenessProbe": count, "securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}}});
    let beside = json!({"livenessProbe": count, "securityContext": {"capabilities": {"drop": ["ALL"]}}});
    let table = [
        ("alone", "c", pod("alone", &[container("c", &script, &tracer)], &Value::Null)),
        (
            "together",
            "d",
            pod(
                "together",
                &[container("c", &script, &Value::Null), container("d", "sleep 3600", &beside)],
                &json!({"shareProcessNamespace": true}),
            ),
        ),
    ];
    for (name, entered, pod) in table {
        run(cluster, &pod)?;
        wait_for("ten probes have run", || {
            let lines = shell(cluster, name, entered, "wc -l < /tmp/entered")?;
            ensure!(lines.trim().parse::<u32>()? >= 10, "{lines}");
            Ok(())
        })?;
        let seen = cluster.kubectl(&["logs", name, "-c", "c"])?;
        ensure!(!seen.contains("only on the host") && !taken.exists(), "{name} reached the host: {seen}");
        delete(cluster, &[name])?;
    }
    Ok(())
}
