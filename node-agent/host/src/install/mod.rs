//! `kontiki install` and `uninstall`: manages the binary, the configuration and the systemd unit.
//!
//! Every step is idempotent, so an interrupted command can be run again.

mod defaults;
mod error;
mod kubeconfig;
mod libraries;
mod machine;
mod reset;
mod uninstall;

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use async_recursion::async_recursion as boxed;
use client::error::chain;
pub use defaults::{record as record_defaults, refresh as refresh_defaults};
pub use error::{Error, PreflightError};
use k8s_openapi::api::core::v1::Node;
pub(crate) use kubeconfig::issue as issue_kubeconfig;
pub use kubeconfig::{renew_kubeconfig, write_kubeconfig};
pub(crate) use machine::{NODE_BINARIES, SERVICE_PATH, check_without_systemd, has_binary, taken_ports};
pub use machine::{check, has_systemd, require_root};
use operations::{
    files::{failed, remove, write_private},
    join::{Admin, Invitation, Token, node::has_earlier_ca},
    lineage,
};
pub use reset::reset_server;
use serde_json::json;
pub use uninstall::{Consent, LEFT, QuorumError, Refusal, uninstall};

use crate::{
    config::{self, Config, Role},
    data_dir::create_public_dir,
    service::{self, BINARY, UNIT},
};

const UNIT_DIR: &str = "/etc/systemd/system";
const UNIT_TEXT: &str = include_str!("kontiki.service");
/// The first lines of a new configuration file.
const CONFIG_HEADER: &str = "# Each key is a flag of `kontiki server` or `kontiki agent`.\n\
    # After a change: kontiki config check && systemctl restart kontiki\n";
/// Timeout for the server or the agent to become ready. A joining server must first fetch all data.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between readiness probes. Shorter than the delay before the service restarts a server or agent
/// that has exited.
const READY_POLL: Duration = Duration::from_millis(200);
/// Interval between the readiness probes of the service before it labels the Node.
const LABEL_POLL: Duration = Duration::from_secs(1);
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// Number of times the server or agent process may exit before waiting for its readiness fails.
const EXITS_MAX: u32 = 2;
/// Number of log lines to include in an error.
const LOG_LINES: &str = "15";

/// Returns the configuration that [`write`](write()) would produce, without changing anything.
pub fn preview(settings: &Config) -> Result<Config, Error> {
    let file = Path::new(config::FILE);
    let mut config = Config::parse(&edited_config(settings)?, file)?.with_additions(file)?;
    let overridden = settings.iter().find(|(key, value)| {
        config.origin(key).is_some_and(|origin| origin != file) && config.get(key) != Some(*value)
    });
    if let Some((key, _)) = overridden {
        let file = config.origin(key).unwrap_or(file).to_owned();
        return Err(Error::Overridden { key: key.to_owned(), file });
    }
    // Set the values again without a source file, so that errors in them are not attributed to the
    // configuration file.
    for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
        config.set(key, value.clone());
    }
    Ok(config)
}

/// Adds the defaults for a new machine, and rejects flags that would remove an installed machine from its
/// cluster. Also returns the defaults alone, for [`record_defaults`].
pub fn complete(mut settings: Config) -> Result<(Config, Config), Error> {
    let before = Config::load()?;
    defaults::forget(&before, &mut settings)?;
    let after = preview(&settings)?;
    let (server_dir, agent_dir) = (before.data_dir(Role::Server), before.data_dir(Role::Agent));
    let (is_server, is_node) = (server_dir.join("store").exists(), agent_dir.join("joined.json").exists());
    let is_founder = is_server && !server_dir.join("joined.json").exists();
    if is_founder && settings.get("token").is_some() {
        return Err(Error::FirstServer);
    }
    if let Some(token) = settings.text("token").filter(|token| before.text("token").as_ref() != Some(token)) {
        let token: Token = token.parse()?;
        if after.get("join").is_none() {
            return Err(Error::MissingFlag { given: "token", missing: "join" });
        }
        // `must_rejoin` checks the token of a machine that is only a node.
        if is_server && fs::read_to_string(server_dir.join("pki/ca.crt")).is_ok_and(|ca| !token.is_of(&ca)) {
            return Err(Error::OtherCluster);
        }
    }
    let has_service = Path::new(UNIT_DIR).join(UNIT).exists() && Path::new(BINARY).exists();
    if (is_server || is_node) && has_service && !is_running() && !is_installed_binary() {
        // The binary running this command may come from an old package and be unable to read the existing
        // data.
        return Err(Error::OtherBinary);
    }
    if is_server && !after.has(Role::Server) {
        return Err(Error::IsServer);
    }
    if is_node && !after.has(Role::Agent) {
        return Err(Error::IsNode);
    }
    if is_node && !is_server && after.get("join").is_none() {
        return Err(Error::NodeWithoutServer);
    }
    if !is_server && !is_node && after.get("join").is_some() && after.get("token").is_none() {
        return Err(Error::MissingFlag { given: "join", missing: "token" });
    }
    for (role, has_data) in [(Role::Server, is_server), (Role::Agent, is_node)] {
        if has_data && after.data_dir(role) != before.data_dir(role) {
            return Err(Error::DataDirChanged(role, before.data_dir(role)));
        }
    }
    let (is_new, mut derived) = (is_new(&after), Config::default());
    if !is_new
        && settings.get("name").is_some()
        && before.get("name").is_some_and(|name| Some(name) != after.get("name"))
    {
        return Err(Error::Renamed { name: before.name() });
    }
    if is_new && after.get("name").is_none() {
        // Save the machine's name in the configuration, because the hostname that it defaults to may change.
        derived.set("name", after.name());
    }
    if after.has(Role::Server) && after.get("server").is_none() {
        // Set the server role explicitly, so that the machine remains a server if `join` is added later.
        derived.set("server", true);
    }
    for (key, value) in derived.iter() {
        settings.set(key, value.clone());
    }
    Ok((settings, derived))
}

/// Whether this machine has yet to create or join a cluster.
fn is_new(config: &Config) -> bool {
    let has_data =
        |role| ["store", "joined.json"].iter().any(|name| config.data_dir(role).join(name).exists());
    !Role::ALL.into_iter().any(has_data)
}

/// Whether the node must join again, because `config` has a new token from its own cluster, restored from
/// before a CA rotation. Fails if the token belongs to another cluster.
#[boxed]
pub async fn must_rejoin(config: &Config) -> Result<bool, Error> {
    let (before, dir) = (Config::load()?, config.data_dir(Role::Agent));
    let token = config.text("token").filter(|token| before.text("token").as_ref() != Some(token));
    let Some((address, token)) = config.text("join").zip(token) else { return Ok(false) };
    let Some(options) = node::last_options(&dir)? else { return Ok(false) };
    let invitation = Invitation { address, token: token.parse()? };
    if !fs::read_to_string(&options.ca).is_ok_and(|ca| !invitation.token.is_of(&ca)) {
        return Ok(false);
    }
    if !has_earlier_ca(&options.server_certificate, &invitation).await? {
        return Err(Error::OtherCluster);
    }
    Ok(true)
}

/// Stops the node and makes it join again on its next start, which needs the new token to be saved already.
/// The node keeps its key, pods and volumes.
pub fn rejoin_node(config: &Config) -> Result<(), Error> {
    stop()?;
    Ok(remove(&config.data_dir(Role::Agent).join("joined.json"))?)
}

/// Returns whether installing with this configuration creates a new cluster. If Kontiki is already installed,
/// an empty data directory indicates data loss instead.
pub fn creates_cluster(config: &Config) -> bool {
    let is_first_server = config.has(Role::Server) && config.get("join").is_none();
    let is_installed = Path::new(UNIT_DIR).join(UNIT).exists();
    is_first_server && !is_installed && lineage::is_unused(&config.data_dir(Role::Server), None)
}

/// Allows this machine's server to create a cluster on its next start.
pub fn create_cluster(config: &Config) -> Result<(), Error> {
    let dir = config.data_dir(Role::Server);
    crate::data_dir::create_public_parents(&dir)?;
    service::claim(&dir)?;
    Ok(lineage::create(&dir)?)
}

/// Installs the binary and the unit, and applies `settings` to the main configuration file. Other keys are
/// preserved, and a null value removes its key. Returns the configuration including drop-ins.
///
/// The binary of a running service is not replaced. That requires an upgrade.
pub fn write(settings: &Config) -> Result<Config, Error> {
    let config = preview(settings)?;
    if config.has(Role::Agent) {
        crate::data_dir::claim_for_agent(&config)?;
    }
    if !is_running() || !Path::new(BINARY).exists() {
        place_binary(Path::new("/proc/self/exe"))?;
    }
    // The server's user must be able to read the files that the configuration refers to.
    for dir in [config::DIR, UNIT_DIR].into_iter().filter(|dir| !Path::new(dir).exists()) {
        create_public_dir(Path::new(dir))?;
    }
    let manifests = Path::new(config::DIR).join("manifests");
    if config.has(Role::Server) && !manifests.exists() {
        create_public_dir(&manifests)?;
    }
    let (file, text) = (Path::new(config::FILE), edited_config(settings)?);
    if config::read(file)? != text {
        write_private(file, text.as_bytes())?;
    }
    let unit = Path::new(UNIT_DIR).join(UNIT);
    durable_file::Options::new().mode(0o644).write(&unit, UNIT_TEXT).map_err(failed("write", &unit))?;
    if has_systemd() {
        systemctl(&["daemon-reload"])?;
    }
    Ok(config)
}

/// Replaces the installed binary atomically, because it may be running.
pub fn place_binary(from: &Path) -> Result<(), Error> {
    let to = Path::new(BINARY);
    if is_same_file(from, to) {
        return Ok(());
    }
    if let Some(dir) = to.parent().filter(|dir| !dir.exists()) {
        create_public_dir(dir)?;
    }
    Ok(durable_file::Options::new().mode(0o755).copy(from, to).map_err(failed("copy the binary to", to))?)
}

/// Whether the running binary has the same contents as the installed one.
pub fn is_installed_binary() -> bool {
    let own = Path::new("/proc/self/exe");
    is_same_file(own, Path::new(BINARY))
        || Command::new("cmp")
            .args(["-s", &format!("/proc/{}/exe", std::process::id()), BINARY])
            .status()
            .is_ok_and(|status| status.success())
}

/// Whether the service is running or starting.
pub fn is_running() -> bool {
    let state = systemctl(&["show", "--property=ActiveState", "--value", UNIT]).unwrap_or_default();
    matches!(state.trim(), "active" | "activating" | "reloading")
}

/// Whether the service is enabled, and has been started since the configuration last changed.
pub fn is_current() -> bool {
    let additions = fs::read_dir(config::ADDITIONS).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = additions.chain([config::FILE.into(), config::ADDITIONS.into()]);
    let changed = files.filter_map(|path| fs::metadata(path).and_then(|file| file.modified()).ok()).max();
    is_running() && service::started("run") > changed && systemctl(&["is-enabled", UNIT]).is_ok()
}

/// Enables the service, starts or restarts it, and waits until this machine's server and agent are healthy.
#[boxed]
pub async fn start(config: &Config, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    // Do not wait for systemd to finish the start, so that a failure can be reported as soon as it happens.
    start_in_background()?;
    wait(config, progress).await
}

/// Returns the contents of the main configuration file, if the service is running with that configuration and
/// is healthy.
#[boxed]
pub async fn working_configuration() -> Option<String> {
    let config = Config::installed().ok().flatten().filter(|_| is_current())?;
    for role in config.roles() {
        if service::health(&config, role).await.is_err_and(|why| !why.awaits_cni()) {
            return None;
        }
    }
    config::read(Path::new(config::FILE)).ok()
}

/// Restores the result of [`working_configuration`] after a change that prevented startup. Returns `false`
/// without reverting if the change made this machine a store member, because the cluster may need its vote.
#[boxed]
pub async fn revert(text: &str, progress: &(dyn Fn(&str) + Sync)) -> Result<bool, Error> {
    let file = Path::new(config::FILE);
    let config = Config::parse(text, file)?.with_additions(file)?;
    if !config.has(Role::Server) && Config::load()?.data_dir(Role::Server).join("joined.json").exists() {
        return Ok(false);
    }
    progress("reverting to the previous configuration");
    write_private(file, text.as_bytes())?;
    start(&config, progress).await.map(|()| true)
}

/// Enables the service, and starts or restarts it.
pub fn start_in_background() -> Result<(), Error> {
    stop()?;
    service::forget_errors();
    systemctl(&["enable", UNIT])?;
    systemctl(&["start", "--no-block", UNIT]).map(drop)
}

/// Waits until the server and the agent of the running service are healthy.
#[boxed]
pub async fn wait(config: &Config, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    for role in config.roles() {
        progress(&format!("waiting for the {role}"));
        let started = Instant::now();
        let (mut explained, mut exits, mut had_exited) = (started, 0, false);
        while let Err(why) = service::health(config, role).await {
            if why.awaits_cni() {
                progress("the node becomes ready once you install a CNI plugin");
                break;
            }
            let has_exited = service::last_error(role).is_some();
            exits += u32::from(has_exited && !had_exited);
            had_exited = has_exited;
            if exits >= EXITS_MAX || started.elapsed() > READY_TIMEOUT {
                return Err(if has_exited {
                    why.into()
                } else {
                    Error::StartTimeout { health: why, log: log_tail() }
                });
            }
            if explained.elapsed() > PROGRESS_INTERVAL {
                explained = Instant::now();
                progress(&chain(&why));
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
    Ok(())
}

/// Adds the control plane label to the Node of a ready server. A Node that joined before its machine became a
/// server lacks the label, and its next certificate request for its address would be denied.
#[boxed]
pub async fn label_node(config: &Config) -> Result<(), Error> {
    let node = node::last_options(&config.data_dir(Role::Agent))?;
    let Some(node) = node.filter(|_| config.roles() == Role::ALL) else { return Ok(()) };
    let admin = Admin::of(&config.data_dir(Role::Server), Some(config.api_port()), "kontiki-install")?;
    let patch = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let patched = admin.call(|api| async move { api.all::<Node>().merge(&node.name, &patch).await }).await;
    patched.map(drop).map_err(|why| Error::Cluster(why.into()))
}

/// Calls [`label_node`] once this machine is ready. A restore does not always start the service itself.
#[boxed]
pub async fn label_node_when_ready(config: Config) {
    if config.roles() != Role::ALL {
        return;
    }
    for role in Role::ALL {
        while service::health(&config, role).await.is_err_and(|why| !why.awaits_cni()) {
            tokio::time::sleep(LABEL_POLL).await;
        }
    }
    if let Err(why) = label_node(&config).await {
        tracing::warn!(error = chain(&why), "cannot label the Node as a server; `kontiki install` retries");
    }
}

/// Stops the service, if it exists. Containers keep running.
pub fn stop() -> Result<(), Error> {
    if has_systemd() && Path::new(UNIT_DIR).join(UNIT).exists() {
        systemctl(&["stop", UNIT])?;
    }
    // Kill the server and agent explicitly, because they keep running if their supervisor process was killed.
    service::kill_children();
    Ok(())
}

fn edited_config(settings: &Config) -> Result<String, Error> {
    let file = Path::new(config::FILE);
    let text = if file.exists() { config::read(file)? } else { CONFIG_HEADER.to_owned() };
    Ok(config::edit(&text, settings, file)?)
}

fn log_tail() -> String {
    let arguments = ["--unit", UNIT, "--lines", LOG_LINES, "--output=cat", "--no-pager"];
    output("journalctl", &arguments).unwrap_or_else(|why| chain(&why))
}

fn systemctl(arguments: &[&str]) -> Result<String, Error> {
    output("systemctl", arguments)
}

fn output(binary: &str, arguments: &[&str]) -> Result<String, Error> {
    let command = || format!("{binary} {}", arguments.join(" "));
    let ended = Command::new(binary).args(arguments).stdin(Stdio::null()).output();
    let ended = ended.map_err(|source| Error::Spawn { command: command(), source })?;
    if !ended.status.success() {
        let stderr = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        return Err(Error::Command { command: command(), stderr });
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    identity(a).is_some() && identity(a) == identity(b)
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::UNIT_TEXT;

    #[test]
    fn a_stopped_service_thaws_its_pods_and_nothing_else() {
        let unit = UNIT_TEXT.replace("\\\n", " ");
        let command = unit.lines().find_map(|line| line.strip_prefix("ExecStopPost=-")).unwrap();
        for (tree, control, thawed) in
            [("", "cgroup.freeze", "0\n"), ("freezer", "freezer.state", "THAWED\n")]
        {
            for (group, expected) in [
                ("kontiki-a/pods/kubepods/pod1", thawed),
                ("kontiki-a/pods/kubepods/burstable/pod1", thawed),
                ("kontiki-a/pods/kubepods/besteffort/pod1", thawed),
                ("kubepods/pod1", "frozen"),
            ] {
                let mount = tempfile::tempdir().unwrap();
                let pod = mount.path().join(tree).join(group);
                fs::create_dir_all(&pod).unwrap();
                fs::write(pod.join(control), "frozen").unwrap();
                let command = command.replace("/sys/fs/cgroup", mount.path().to_str().unwrap());
                assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());
                assert_eq!(fs::read_to_string(pod.join(control)).unwrap(), expected, "{group}");
            }
        }
    }

    #[test]
    fn the_service_applies_the_kubelets_kernel_settings() {
        let unit = UNIT_TEXT.replace("\\\n", " ");
        let command = unit.lines().find_map(|line| line.strip_prefix("ExecStartPre=-")).unwrap();
        let root = tempfile::tempdir().unwrap();
        for directory in ["vm", "kernel/keys"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        let command = command.replace("/proc/sys", root.path().to_str().unwrap());
        assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());
        for (name, value) in [("vm/overcommit_memory", "1\n"), ("kernel/keys/root_maxbytes", "25000000\n")] {
            assert_eq!(fs::read_to_string(root.path().join(name)).unwrap(), value);
        }
    }
}
