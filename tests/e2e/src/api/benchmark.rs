//! Runs the applicable checks of the CIS Kubernetes Benchmark (v1.11) against a live cluster.
//!
//! The benchmark inspects flags of binaries that Kontiki does not have, so these checks observe the
//! equivalent behavior: responses, open ports and file ownership. Checks on usage policy, and on things that
//! do not exist here such as static pod manifests, are omitted.

use std::{
    fmt::Write as _,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use harness::{Cluster, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::api::{
    attacks::records::{audit_log, files},
    listeners::Listeners,
    requests::{Body, Server, User, connect},
};

/// The cluster under inspection.
struct View<'a> {
    cluster: &'a Cluster,
    server: Server,
    listeners: Listeners,
}

/// The evidence that a check passed, or the reason that it failed.
type CheckResult = anyhow::Result<String>;

/// The CIS recommendation numbers, a description and the check function.
type Check = (&'static str, &'static str, fn(&View<'_>) -> CheckResult);

const CHECKS: [Check; 32] = [
    ("1.1.1-1.1.8, 4.1.9-10", "configuration files are owner-only", configurations),
    ("1.1.11, 1.1.12", "store data is owner-only", store_files),
    ("1.1.13, 1.1.14", "the admin kubeconfig is owner-only", kubeconfig),
    ("1.1.19-1.1.21", "keys are owner-only, and only the owner can write certificates", keys),
    ("1.2.1", "anonymous users can read only health and version", anonymous),
    ("1.2.2", "there is no static token file", static_tokens),
    ("1.2.4, 1.2.5", "servers and nodes use mutual TLS", between_server_and_node),
    ("1.2.6, 1.2.8", "without a role nothing is allowed", roles),
    ("1.2.7, 1.2.14", "a node can modify only itself, and not its restricted labels", node_restriction),
    ("1.2.10", "admission rejects invalid objects", admission),
    ("1.2.12", "every pod has a service account", service_account),
    ("1.2.13", "objects cannot be created in a missing namespace", namespace_lifecycle),
    ("1.2.15, 1.3.2, 1.4.1", "profiling is disabled", profiling),
    ("1.2.16-1.2.19", "requests are audited, and logs are retained for a month", audit),
    ("1.2.21", "tokens of deleted service accounts are rejected", lookup),
    ("1.2.22, 1.3.4", "tokens are signed with a key of their own", signing),
    ("1.2.23, 1.2.26, 2.1, 2.2", "the store requires a client certificate", |view| {
        requires_certificate(view, view.listeners.store)
    }),
    ("1.2.24, 1.2.25, 1.2.29", "the API requires TLS 1.2 or later", |view| {
        refuses_old_tls(view.server.address)
    }),
    ("1.2.27, 1.2.28", "Secrets are encrypted in the store", encryption),
    ("1.3.5", "the cluster CA is published to pods", root_ca),
    ("1.3.7, 1.4.2", "controllers and scheduler have no ports of their own", ports),
    ("2.4, 2.5", "store members use mutual TLS", |view| requires_certificate(view, view.listeners.peer)),
    ("2.7", "the store has a separate CA", store_authority),
    ("3.2.1, 3.2.2", "reading a Secret is recorded, and its content is not", audit_policy),
    ("4.1.5-4.1.8", "node credentials are owner-only", node_files),
    ("4.2.1", "the agent rejects anonymous requests", agent_anonymous),
    ("4.2.2, 4.2.3", "the agent authorizes requests", agent_authorization),
    ("4.2.4", "the agent has no read-only port", |view| is_shut(view.listeners.agent, 10255)),
    ("4.2.9, 4.2.12", "the agent requires TLS 1.2 or later", |view| refuses_old_tls(view.listeners.agent)),
    ("4.3.1", "proxy metrics are not exposed", |view| is_shut(view.listeners.agent, 10249)),
    ("5.1.5, 5.1.6", "the default service account has no permissions", default_account),
    ("5.2.1-5.2.13", "a namespace can refuse pods that are dangerous", pod_security),
];

/// Runs all checks and prints a table. Fails if any check fails.
pub fn the_checks_of_the_cis_benchmark_pass(cluster: &Cluster) -> anyhow::Result<()> {
    let view = View { cluster, server: Server::of(cluster)?, listeners: Listeners::of(cluster)? };
    let (mut table, mut failed) = (String::new(), Vec::new());
    for (number, description, check) in CHECKS {
        let (result, seen) = match check(&view) {
            Ok(seen) => ("pass", seen),
            Err(why) => {
                failed.push(number);
                ("FAIL", format!("{why:#}"))
            }
        };
        writeln!(table, "{result}  {number:<25} {description:<70} {seen}")?;
    }
    eprintln!("{table}");
    ensure!(failed.is_empty(), "failed: {}\n{table}", failed.join("; "));
    Ok(())
}

impl View<'_> {
    fn admin(&self) -> anyhow::Result<User<'_>> {
        self.server.user("admin", &["system:masters"])
    }

    fn data(&self, below: &str) -> PathBuf {
        self.cluster.data_dir().join(below)
    }

    /// Returns a [`Server`] that sends its requests to the agent.
    fn agent(&self) -> anyhow::Result<Server> {
        Ok(Server::of(self.cluster)?.at(self.listeners.agent))
    }

    fn configuration(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&std::fs::read(self.data("servers/server-1/config.json"))?)?)
    }
}

/// Checks that the current user owns the file, and that group and others have at most the mode bits `others`.
fn is_closed(path: &Path, others: u32) -> anyhow::Result<()> {
    let metadata = std::fs::metadata(path).with_context(|| path.display().to_string())?;
    let mode = metadata.permissions().mode() & 0o777;
    ensure!(mode & 0o077 & !others == 0, "{} has mode {mode:o}", path.display());
    ensure!(metadata.uid() == rustix::process::getuid().as_raw(), "{} has a different owner", path.display());
    Ok(())
}

/// Checks the owner and mode of all files under `below` whose names end with `end`.
fn are_closed(below: &Path, end: &str, others: u32) -> CheckResult {
    let mut found = files(below)?;
    found.retain(|path| path.to_string_lossy().ends_with(end));
    ensure!(!found.is_empty(), "there is no *{end} below {}", below.display());
    found.iter().try_for_each(|path| is_closed(path, others))?;
    Ok(format!("{} files *{end}", found.len()))
}

fn configurations(view: &View<'_>) -> CheckResult {
    are_closed(&view.cluster.data_dir(), "config.json", 0)
}

fn store_files(view: &View<'_>) -> CheckResult {
    is_closed(&view.cluster.data_dir(), 0)?;
    is_closed(&view.data("servers/server-1/data/store"), 0)?;
    Ok("mode 700".into())
}

fn kubeconfig(view: &View<'_>) -> CheckResult {
    is_closed(&view.data("kubeconfig"), 0).map(|()| "mode 600".into())
}

fn keys(view: &View<'_>) -> CheckResult {
    let pki = view.data("pki");
    is_closed(&view.data("pki/encryption.yaml"), 0)?;
    Ok(format!("{}, {}", are_closed(&pki, ".key", 0)?, are_closed(&pki, ".crt", 0o044)?))
}

fn anonymous(view: &View<'_>) -> CheckResult {
    let anonymous_user = view.server.anonymous_user();
    let mut seen = Vec::new();
    for (path, expected) in
        [("/healthz", 200), ("/version", 200), ("/api", 403), ("/api/v1/secrets", 403), ("/metrics", 403)]
    {
        let code = anonymous_user.get(path)?.code;
        ensure!(code == expected, "{path} gives {code}");
        seen.push(format!("{path} {code}"));
    }
    Ok(seen.join(", "))
}

fn static_tokens(view: &View<'_>) -> CheckResult {
    let tokens = &view.configuration()?["tokens"];
    ensure!(tokens.is_null() || tokens == &json!([]), "the configuration has some");
    Ok("none in the configuration".into())
}

fn between_server_and_node(view: &View<'_>) -> CheckResult {
    let Listeners { node, agent, .. } = &view.listeners;
    let code = view.admin()?.get(&format!("/api/v1/nodes/{node}/proxy/healthz"))?.code;
    ensure!(code == 200, "the server does not reach the agent: {code}");
    // This client trusts only the cluster CA.
    view.server.block_on(view.server.anonymous_user().connect(*agent))?;
    Ok("the agent's certificate is the cluster's".into())
}

fn roles(view: &View<'_>) -> CheckResult {
    let nobody = view.server.user("somebody", &[])?;
    for path in ["/api/v1/secrets", "/api/v1/nodes", "/metrics"] {
        let code = nobody.get(path)?.code;
        ensure!(code == 403, "{path} gives {code}");
    }
    Ok("403 for secrets, nodes and figures".into())
}

fn node_restriction(view: &View<'_>) -> CheckResult {
    let node = &view.listeners.node;
    let itself = view.server.user(&format!("system:node:{node}"), &["system:nodes"])?;
    let label = |key: &str| Body::Patch("merge", json!({"metadata": {"labels": {key: "x"}}}));
    let at = |name: &str| format!("PATCH /api/v1/nodes/{name}?dryRun=All");
    let codes = [
        itself.execute(&at(node), &label("example.com/own"))?.code,
        itself.execute(&at(node), &label("node-restriction.kubernetes.io/trusted"))?.code,
        itself.execute(&at("another"), &label("example.com/own"))?.code,
    ];
    ensure!(codes == [200, 403, 403], "{codes:?}");
    Ok("its labels 200, those of trust 403, another node 403".into())
}

fn pod(name: &str, more: &Value) -> Value {
    let mut container = json!({"name": "c", "image": "x"});
    more.as_object().into_iter().flatten().for_each(|(field, value)| container[field] = value.clone());
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container]}})
}

const TRY_POD: &str = "POST /api/v1/namespaces/default/pods?dryRun=All";

fn admission(view: &View<'_>) -> CheckResult {
    let wrong = json!({"securityContext": {"privileged": true, "allowPrivilegeEscalation": false}});
    let code = view.admin()?.execute(TRY_POD, &Body::Object(pod("wrong", &wrong)))?.code;
    ensure!(code == 422, "a pod that contradicts itself gives {code}");
    Ok("a pod that contradicts itself 422".into())
}

fn service_account(view: &View<'_>) -> CheckResult {
    let made = view.admin()?.execute(TRY_POD, &Body::Object(pod("tried", &Value::Null)))?;
    ensure!(made.json()["spec"]["serviceAccountName"] == "default", "{made:?}");
    Ok("spec.serviceAccountName: default".into())
}

fn namespace_lifecycle(view: &View<'_>) -> CheckResult {
    let line = "POST /api/v1/namespaces/nowhere/configmaps";
    let code = view.admin()?.execute(line, &Body::Object(json!({"metadata": {"name": "x"}})))?.code;
    ensure!(code == 404, "{code}");
    Ok("404".into())
}

fn profiling(view: &View<'_>) -> CheckResult {
    let agent = view.agent()?;
    for path in ["/debug/pprof/", "/debug/pprof/profile", "/debug/flags/v"] {
        let codes =
            [view.admin()?.get(path)?.code, agent.user("admin", &["system:masters"])?.get(path)?.code];
        ensure!(codes == [404, 404], "{path} gives {codes:?}");
    }
    Ok("/debug/pprof 404 at server and agent".into())
}

fn audit(view: &View<'_>) -> CheckResult {
    let audit = view.configuration()?["audit"].clone();
    let kept =
        ["logAgeDaysMax", "logBackupsMax", "logSizeMbMax"].map(|field| audit[field].as_u64().unwrap_or(0));
    ensure!(kept[0] >= 30 && kept[1] >= 10 && kept[2] >= 100, "{audit}");
    let log = audit_log(view.cluster)?;
    is_closed(&log, 0)?;
    ensure!(std::fs::metadata(&log)?.len() > 0, "the log is empty");
    Ok(format!("{} days, {} files of {} MB", kept[0], kept[1], kept[2]))
}

fn token(view: &View<'_>, account: &str) -> anyhow::Result<String> {
    let line = format!("POST /api/v1/namespaces/default/serviceaccounts/{account}/token");
    let ten_years = json!({"spec": {"expirationSeconds": 315_360_000}});
    let response = view.admin()?.execute(&line, &Body::Object(ten_years))?;
    response.json()["status"]["token"]
        .as_str()
        .map(str::to_owned)
        .with_context(|| format!("no token: {response:?}"))
}

fn bearer<'a>(view: &'a View<'_>, account: &str) -> anyhow::Result<User<'a>> {
    Ok(view.server.anonymous_user().with("authorization", &format!("Bearer {}", token(view, account)?)))
}

fn lookup(view: &View<'_>) -> CheckResult {
    view.cluster.kubectl(&["create", "serviceaccount", "leaving"])?;
    let leaving = bearer(view, "leaving")?;
    let before = leaving.get("/api")?.code;
    view.cluster.kubectl(&["delete", "serviceaccount", "leaving"])?;
    wait_for("the token is refused", || {
        let after = leaving.get("/api")?.code;
        ensure!(before == 200 && after == 401, "{before}, then {after}");
        Ok("200, and 401 after it went".into())
    })
}

fn signing(view: &View<'_>) -> CheckResult {
    let keys = view.admin()?.get("/openid/v1/jwks")?.json()["keys"].clone();
    let known = keys.as_array().map_or(0, Vec::len);
    ensure!(known > 0, "{keys}");
    let own = [view.data("pki/sa.key"), view.data("pki/ca.key")].map(std::fs::read);
    let [Ok(signs), Ok(certifies)] = own else { bail!("the keys cannot be read") };
    ensure!(signs != certifies, "the CA key also signs tokens");
    Ok(format!("{known} public key"))
}

/// Checks that a store port ignores a client without a certificate. In TLS 1.3, the rejection arrives only
/// after the client has completed the handshake.
fn requires_certificate(view: &View<'_>, address: SocketAddr) -> CheckResult {
    let authority = std::fs::read_to_string(view.data("pki/store-ca.crt"))?;
    view.server.block_on(async {
        let mut stream = connect(address, &authority, None).await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await?;
        let mut first = [0; 1];
        let received = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut first)).await?;
        ensure!(matches!(received, Ok(0) | Err(_)), "the port responds without a certificate");
        Ok("no response without a certificate".into())
    })
}

fn store_authority(view: &View<'_>) -> CheckResult {
    let admin = view.admin()?;
    let refused = view.server.block_on(admin.connect(view.listeners.store));
    ensure!(refused.is_err(), "the cluster CA has signed the store's certificate");
    let authority = std::fs::read_to_string(view.data("pki/store-ca.crt"))?;
    let responded = view.server.block_on(async {
        let mut stream = connect(view.listeners.store, &authority, admin.issued.as_ref()).await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await?;
        anyhow::Ok(stream.read(&mut [0; 1]).await.is_ok_and(|length| length > 0))
    });
    ensure!(!responded?, "a certificate for the API opens the store");
    Ok("a certificate for the API does not open it".into())
}

/// Checks that the server rejects a TLS 1.1 handshake with an alert.
fn refuses_old_tls(address: SocketAddr) -> CheckResult {
    let mut hello = vec![3, 2];
    hello.extend([7; 32]);
    // No session, one cipher (AES-128-CBC with SHA), no compression.
    hello.extend([0, 0, 2, 0, 0x2f, 1, 0]);
    let length = u8::try_from(hello.len())?;
    let mut record = vec![0x16, 3, 1, 0, length + 4, 1, 0, 0, length];
    record.extend(hello);
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(&record)?;
    let mut response = [0; 7];
    stream.read_exact(&mut response)?;
    ensure!(response[0] == 0x15, "it goes on with {response:x?}");
    Ok(format!("TLS 1.1 is met with alert {}", response[6]))
}

fn encryption(view: &View<'_>) -> CheckResult {
    let seen = view.admin()?.get("/kontiki/encryption")?.json();
    let key = &seen["keys"][0];
    let writes = key["writes"].as_array().is_some_and(|all| all.iter().any(|kind| kind == "secrets"));
    ensure!(writes && seen["outdated"] == 0, "{seen}");
    Ok("a key writes secrets, and nothing is outdated".into())
}

fn root_ca(view: &View<'_>) -> CheckResult {
    let published = view.cluster.get(&["configmap", "kube-root-ca.crt"])?["data"]["ca.crt"].clone();
    ensure!(
        published.as_str().map(str::trim) == Some(view.server.authority().trim()),
        "another one: {published}"
    );
    Ok("ConfigMap kube-root-ca.crt".into())
}

/// TCP ports on which a process listens, from the kernel's tables.
fn listening(pid: u64) -> anyhow::Result<Vec<u16>> {
    let mut sockets = Vec::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
        let target = std::fs::read_link(entry?.path()).unwrap_or_default();
        let inode = target.to_str().and_then(|name| name.strip_prefix("socket:[")?.strip_suffix(']'));
        sockets.extend(inode.map(str::to_owned));
    }
    let mut ports = Vec::new();
    for table in ["tcp", "tcp6"] {
        let text = std::fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, local, _, "0A", ..] = fields[..] else { continue };
            let is_theirs = fields.get(9).is_some_and(|inode| sockets.iter().any(|socket| socket == inode));
            if let Some((_, port)) = local.split_once(':').filter(|_| is_theirs) {
                ports.push(u16::from_str_radix(port, 16)?);
            }
        }
    }
    ports.sort_unstable();
    ports.dedup();
    Ok(ports)
}

fn ports(view: &View<'_>) -> CheckResult {
    let pid = view.cluster.status()?["servers"][0]["pid"].as_u64().context("no process")?;
    let mut found = listening(pid)?;
    found.retain(|port| *port != view.listeners.console_port);
    let mut expected =
        [view.listeners.api, view.listeners.store, view.listeners.peer].map(|address| address.port());
    expected.sort_unstable();
    ensure!(found == expected, "{found:?} instead of {expected:?}");
    Ok("the server has the ports of API, console and store only".into())
}

fn audit_policy(view: &View<'_>) -> CheckResult {
    view.cluster.kubectl_line("create secret generic watched --from-literal=k=never-in-a-record")?;
    view.admin()?.get("/api/v1/namespaces/default/secrets/watched")?;
    let log = audit_log(view.cluster)?;
    wait_for("the records are there", || {
        let text = std::fs::read_to_string(&log)?;
        let records = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let about = records.filter(|record| record["objectRef"]["name"] == "watched");
        let verbs: Vec<String> =
            about.filter_map(|record| record["verb"].as_str().map(str::to_owned)).collect();
        ensure!(
            verbs.iter().any(|verb| verb == "create") && verbs.iter().any(|verb| verb == "get"),
            "{verbs:?}"
        );
        ensure!(
            !text.contains("never-in-a-record") && !text.contains("bmV2ZXItaW4tYS1yZWNvcm"),
            "its content is there"
        );
        Ok("create and get of a Secret".into())
    })
}

fn node_files(view: &View<'_>) -> CheckResult {
    let node = view.data("agents").join(&view.listeners.node).join("pki");
    Ok(format!("{}, {}", are_closed(&node, ".key", 0)?, are_closed(&node, ".crt", 0o044)?))
}

fn agent_anonymous(view: &View<'_>) -> CheckResult {
    let code = view.agent()?.anonymous_user().get("/pods")?.code;
    ensure!(code == 401, "/pods gives {code}");
    Ok("/pods 401".into())
}

fn agent_authorization(view: &View<'_>) -> CheckResult {
    let agent = view.agent()?;
    let (user, admin) = (agent.user("somebody", &[])?, agent.user("admin", &["system:masters"])?);
    let codes = [user.get("/pods")?.code, admin.get("/pods")?.code];
    ensure!(codes == [403, 200], "/pods gives {codes:?}");
    Ok("/pods 403 without a role, 200 for the administrator".into())
}

fn is_shut(address: SocketAddr, port: u16) -> CheckResult {
    let address = SocketAddr::new(address.ip(), port);
    ensure!(TcpStream::connect_timeout(&address, Duration::from_secs(5)).is_err(), "{address} is open");
    Ok(format!("port {port} is shut"))
}

fn default_account(view: &View<'_>) -> CheckResult {
    let code = bearer(view, "default")?.get("/api/v1/namespaces/default/pods")?.code;
    ensure!(code == 403, "pods give {code}");
    Ok("pods 403".into())
}

fn pod_security(view: &View<'_>) -> CheckResult {
    view.cluster.kubectl(&["create", "namespace", "strict"])?;
    view.cluster.kubectl_line("label namespace strict pod-security.kubernetes.io/enforce=restricted")?;
    let privileged = pod("wrong", &json!({"securityContext": {"privileged": true}}));
    let line = "POST /api/v1/namespaces/strict/pods?dryRun=All";
    wait_for("the account is there", || {
        let response = view.admin()?.execute(line, &Body::Object(privileged.clone()))?;
        ensure!(response.code == 403 && response.text.contains("PodSecurity"), "{response:?}");
        Ok("a privileged pod 403".into())
    })
}
