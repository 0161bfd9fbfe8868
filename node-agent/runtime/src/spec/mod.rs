//! The OCI runtime spec.
//!
//! Translates a CRI container configuration to an OCI spec, without creating the container.
//!
//! The defaults of `Spec`, `Process`, `Linux`, `Root` and `LinuxCapabilities` describe a sample container, so
//! every field that they fill in is overwritten here.

pub mod capabilities;
pub mod mounts;
pub mod resources;
mod seccomp;
pub mod user;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{
    self as oci, Linux, LinuxNamespace, LinuxNamespaceType, LinuxResources, Process, Root, Spec,
};
use proto::cri::{ContainerConfig, LinuxContainerSecurityContext, NamespaceMode};
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::image::config::Defaults;
use crate::lsm::selinux;
use crate::sys::namespaces::Ids;
pub use capabilities::Available;
pub use mounts::{device_node, device_rule, source as mount_source};
use user::User;

/// The `PATH` to use if neither the image nor the pod sets one.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

const MASKED_PATHS: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

const READONLY_PATHS: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The pod-level and node-level inputs to a container's spec.
#[derive(Clone, Debug)]
pub struct SandboxContext {
    /// The path at which the pod's network namespace is bind-mounted, or `None` if the pod uses the host
    /// network.
    pub network: Option<PathBuf>,
    /// The path at which the pod's UTS namespace is bind-mounted, or `None` if the pod uses the host network.
    pub uts: Option<PathBuf>,
    /// The path at which the pod's IPC namespace is bind-mounted, or `None` if the pod uses host IPC.
    pub ipc: Option<PathBuf>,
    /// The PID namespace to join: the pod's or the target container's. If this is `None` and
    /// [`Self::host_pid`] is false, the container gets a new one.
    pub pid: Option<PathBuf>,
    /// Whether the container uses the host PID namespace.
    pub host_pid: bool,
    /// The host ID range of the pod's user namespace, if it has one.
    pub users: Option<Ids>,
    /// Directory mounted at `/dev/shm`.
    pub shm: PathBuf,
    /// Files mounted in `/etc`, such as `resolv.conf`, unless the configuration mounts its own.
    pub etc_files: Vec<(PathBuf, &'static str)>,
    /// The hostname to set in the environment.
    pub hostname: String,
    /// The container's cgroup.
    pub cgroup: String,
    /// Whether the host uses cgroup v2, in which case the container can have a cgroup namespace.
    pub unified_cgroups: bool,
    /// The mount points of the cgroup v1 hierarchies, each of which is a separate mount in the container.
    pub controller_trees: Vec<PathBuf>,
    /// The capabilities that the runtime can grant.
    pub available: Available,
    /// Whether one of the node's file systems enforces project quotas.
    pub has_project_quotas: bool,
}

/// The inputs for building a container's OCI spec.
#[derive(Debug)]
pub struct Request<'a> {
    /// The CRI container configuration.
    pub config: &'a ContainerConfig,
    /// The image's default settings.
    pub image: &'a Defaults,
    /// The user that the container runs as.
    pub user: &'a User,
    /// The mount point of the root file system.
    pub rootfs: &'a Path,
    /// The AppArmor profile.
    pub apparmor: Option<&'a str>,
    /// The SELinux labels.
    pub selinux: Option<&'a selinux::Labels>,
    /// The settings from the pod sandbox and the node.
    pub sandbox_context: &'a SandboxContext,
}

impl Request<'_> {
    fn security(&self) -> LinuxContainerSecurityContext {
        self.config.linux.as_ref().and_then(|linux| linux.security_context.clone()).unwrap_or_default()
    }

    /// Builds the OCI runtime spec.
    pub fn specification(&self) -> Result<Spec> {
        let security = self.security();
        if security.run_as_group.is_some()
            && security.run_as_user.is_none()
            && security.run_as_username.is_empty()
        {
            return Err(Error::Invalid("run_as_group requires run_as_user or run_as_username".into()));
        }
        let process = self.process(&security)?;
        let (masked, mut readonly) = restricted_paths(&security, self.sandbox_context.users.is_some());
        if !security.privileged {
            // Make each cgroup v1 hierarchy read-only. libcontainer does so only for their parent directory,
            // which would let a container raise its own limits.
            let trees = self.sandbox_context.controller_trees.iter();
            readonly.extend(trees.map(|tree| tree.to_string_lossy().into_owned()));
        }
        let bounding = process.capabilities().as_ref().and_then(|sets| sets.bounding().clone());
        let mut linux = Linux::default();
        linux
            .set_namespaces(Some(self.namespaces(&security)))
            .set_resources(Some(resources::document(self.config, security.privileged)))
            .set_cgroups_path(Some(self.sandbox_context.cgroup.clone().into()))
            .set_mount_label(self.selinux.map(|labels| labels.file.to_string()))
            .set_masked_paths(Some(masked))
            .set_readonly_paths(Some(readonly))
            .set_devices(Some(mounts::devices(self.config, security.privileged)?))
            .set_seccomp(seccomp::document(
                &security,
                &bounding.unwrap_or_default(),
                self.sandbox_context.has_project_quotas,
            )?);
        let mut root = Root::default();
        root.set_path(self.rootfs.into()).set_readonly(Some(security.readonly_rootfs));
        let mut spec = Spec::default();
        spec.set_version("1.0.2".into())
            .set_process(Some(process))
            .set_root(Some(root))
            .set_hostname(None)
            .set_mounts(Some(mounts::document(self, security.privileged)?))
            .set_annotations(Some(self.config.annotations.clone().into_iter().collect()))
            .set_linux(Some(linux));
        Ok(spec)
    }

    fn process(&self, security: &LinuxContainerSecurityContext) -> Result<Process> {
        let mut user = oci::User::default();
        user.set_uid(self.user.uid).set_gid(self.user.gid).set_umask(Some(0o022));
        user.set_additional_gids(Some(self.user.groups.clone()));
        let mut process = Process::default();
        process
            .set_capabilities(Some(capabilities::decide(security, &self.sandbox_context.available)?))
            .set_terminal(Some(self.config.tty))
            .set_user(user)
            .set_args(Some(command_line(self.config, self.image)?))
            .set_env(Some(self.environment()))
            .set_cwd(self.working_directory().into())
            .set_rlimits(None)
            .set_no_new_privileges(Some(security.no_new_privs))
            .set_apparmor_profile(self.apparmor.map(String::from))
            .set_selinux_label(self.selinux.map(|labels| labels.process.to_string()));
        Ok(process)
    }

    /// Returns the absolute working directory.
    pub fn working_directory(&self) -> String {
        let chosen =
            [&self.config.working_dir, &self.image.working_dir].into_iter().find(|dir| !dir.is_empty());
        let chosen = chosen.map_or("/", String::as_str);
        if chosen.starts_with('/') { chosen.to_string() } else { format!("/{chosen}") }
    }

    /// Returns the environment entry for `HOME`, unless the image or the pod chose its value.
    pub fn default_home(&self) -> Option<String> {
        let of_image = self.image.env.iter().filter_map(|entry| entry.strip_prefix("HOME="));
        let given = self.config.envs.iter().filter(|env| env.key == "HOME").map(|env| env.value.as_str());
        let is_default = of_image.chain(given).next_back().is_none_or(str::is_empty);
        is_default.then(|| format!("HOME={}", self.home()))
    }

    fn home(&self) -> &str {
        if self.user.home.is_empty() { "/" } else { &self.user.home }
    }

    fn environment(&self) -> Vec<String> {
        let mut defaults: Vec<String> = vec![DEFAULT_PATH.into()];
        if !self.sandbox_context.hostname.is_empty() {
            defaults.push(format!("HOSTNAME={}", self.sandbox_context.hostname));
        }
        if self.config.tty {
            defaults.push("TERM=xterm".into());
        }
        let home = self.home();
        defaults.push(format!("HOME={home}"));
        let given = self.config.envs.iter().map(|env| format!("{}={}", env.key, env.value));
        let (mut all, mut positions) = (Vec::new(), HashMap::new());
        for entry in defaults.into_iter().chain(self.image.env.iter().cloned()).chain(given) {
            let entry = if entry == "HOME=" { format!("HOME={home}") } else { entry };
            let key = entry.split('=').next().unwrap_or_default().to_owned();
            let position = *positions.entry(key).or_insert(all.len());
            match all.get_mut(position) {
                Some(old) => *old = entry,
                None => all.push(entry),
            }
        }
        // An entry without a value unsets its variable.
        all.retain(|entry| entry.contains('='));
        all
    }

    fn namespaces(&self, security: &LinuxContainerSecurityContext) -> Vec<LinuxNamespace> {
        use LinuxNamespaceType::{Cgroup, Ipc, Mount, Network, Pid, Uts};
        let around = self.sandbox_context;
        let namespace = |kind, path| LinuxNamespace::default().set_typ(kind).set_path(path).clone();
        let mut all = vec![namespace(Mount, None)];
        let pinned = [(Network, &around.network), (Uts, &around.uts), (Ipc, &around.ipc), (Pid, &around.pid)];
        for (kind, path) in pinned.into_iter().filter(|(_, path)| path.is_some()) {
            all.push(namespace(kind, path.clone()));
        }
        if around.pid.is_none() && !around.host_pid {
            all.push(namespace(Pid, None));
        }
        if around.unified_cgroups && !security.privileged {
            all.push(namespace(Cgroup, None));
        }
        all
    }
}

/// Builds the command line as Kubernetes defines it: `command` replaces the image's entrypoint and arguments,
/// and `args` replaces only the arguments.
fn command_line(config: &ContainerConfig, image: &Defaults) -> Result<Vec<String>> {
    let mut line = if config.command.is_empty() { image.entrypoint.clone() } else { config.command.clone() };
    // `ENTRYPOINT [""]` resets the entry point of the base image.
    if config.command.is_empty() && line == [""] {
        line.clear();
    }
    if !config.args.is_empty() {
        line.extend(config.args.iter().cloned());
    } else if config.command.is_empty() {
        line.extend(image.cmd.iter().cloned());
    }
    if line.first().is_none_or(String::is_empty) {
        return Err(Error::Invalid("no command specified in the container or its image".into()));
    }
    Ok(line)
}

/// Returns the masked and read-only paths. Empty lists select the defaults, except in a user namespace, where
/// the paths are harmless and empty lists mean `procMount: Unmasked`.
fn restricted_paths(
    security: &LinuxContainerSecurityContext,
    has_own_users: bool,
) -> (Vec<String>, Vec<String>) {
    if security.privileged {
        return (Vec::new(), Vec::new());
    }
    if !has_own_users && security.masked_paths.is_empty() && security.readonly_paths.is_empty() {
        let owned = |paths: &[&str]| paths.iter().map(ToString::to_string).collect();
        return (owned(MASKED_PATHS), owned(READONLY_PATHS));
    }
    (security.masked_paths.clone(), security.readonly_paths.clone())
}

/// The parts of a container's `config.json` that are needed after its creation. The rest is not parsed: in a
/// file of version 0.1.0, the seccomp profile can name an architecture that [`Spec`] rejects.
#[derive(Debug, Deserialize)]
pub struct Stored {
    process: Process,
    /// The `linux` section.
    pub linux: StoredLinux,
}

/// The `linux` section of a [`Stored`] spec.
#[derive(Debug, Deserialize)]
pub struct StoredLinux {
    /// The limits and device rules at creation.
    pub resources: LinuxResources,
}

impl Stored {
    /// Returns the process spec for an exec: the container's own, with different arguments.
    pub fn exec_process(mut self, arguments: &[String], tty: bool) -> Result<Process> {
        if arguments.is_empty() {
            return Err(Error::Invalid("exec needs a command".into()));
        }
        self.process.set_args(Some(arguments.to_vec())).set_terminal(Some(tty));
        let environment = self.process.env_mut().get_or_insert_default();
        if tty {
            environment.retain(|entry| !entry.starts_with("TERM="));
            environment.push("TERM=xterm".into());
        }
        Ok(self.process)
    }
}

/// Decodes a CRI namespace mode. Unknown values default to `Pod`, the safest.
pub fn mode(number: i32) -> NamespaceMode {
    NamespaceMode::try_from(number).unwrap_or(NamespaceMode::Pod)
}

/// Returns the mount destinations in a container's configuration.
pub fn mounted_by_config(config: &ContainerConfig) -> BTreeSet<&str> {
    config.mounts.iter().map(|mount| mount.container_path.trim_end_matches('/')).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use proto::cri::{Capability, Device, KeyValue, LinuxContainerConfig, LinuxContainerResources};
    use serde_json::{Value, json};

    fn exec_process(document: &Value, arguments: &[String], tty: bool) -> Result<Value> {
        let stored: Stored = serde_json::from_value(document.clone()).unwrap();
        stored.exec_process(arguments, tty).map(|process| json!(process))
    }

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn command_and_args_follow_the_kubernetes_table() {
        let image = Defaults { entrypoint: strings(&["/ep"]), cmd: strings(&["cmd"]), ..Default::default() };
        for (command, args, expect) in [
            (&[][..], &[][..], &["/ep", "cmd"][..]),
            (&["/c"], &[], &["/c"]),
            (&[], &["a"], &["/ep", "a"]),
            (&["/c"], &["a"], &["/c", "a"]),
        ] {
            let config =
                ContainerConfig { command: strings(command), args: strings(args), ..Default::default() };
            assert_eq!(command_line(&config, &image).unwrap(), strings(expect), "{command:?} {args:?}");
        }
        assert!(command_line(&ContainerConfig::default(), &Defaults::default()).is_err());
    }

    fn sandbox_context() -> SandboxContext {
        SandboxContext {
            network: Some("/run/net".into()),
            uts: Some("/run/uts".into()),
            ipc: None,
            pid: None,
            host_pid: false,
            users: None,
            shm: "/run/shm".into(),
            etc_files: vec![("/state/resolv.conf".into(), "/etc/resolv.conf")],
            hostname: "pod".into(),
            cgroup: "/kontiki/pod/c".into(),
            unified_cgroups: false,
            controller_trees: vec!["/sys/fs/cgroup/memory".into()],
            available: Available::all(),
            has_project_quotas: false,
        }
    }

    #[test]
    fn the_document_is_a_specification_the_library_reads() {
        let envs = vec![KeyValue { key: "PATH".into(), value: "/bin".into() }];
        let config = ContainerConfig { command: strings(&["sh"]), envs, tty: true, ..Default::default() };
        let around = sandbox_context();
        let request = Request {
            config: &config,
            image: &Defaults::default(),
            user: &User::default(),
            rootfs: Path::new("/rootfs"),
            apparmor: None,
            selinux: None,
            sandbox_context: &around,
        };
        let document = json!(request.specification().unwrap());
        let spec: Spec = serde_json::from_value(document.clone()).unwrap();
        assert_eq!(spec.process().as_ref().unwrap().args().as_ref().unwrap(), &strings(&["sh"]));
        let environment = document["process"]["env"].as_array().unwrap();
        assert!(environment.contains(&json!("PATH=/bin")) && !environment.contains(&json!(DEFAULT_PATH)));
        let kinds: Vec<_> =
            document["linux"]["namespaces"].as_array().unwrap().iter().map(|ns| ns["type"].clone()).collect();
        assert_eq!(kinds, ["mount", "network", "uts", "pid"]);
        let readonly = document["linux"]["readonlyPaths"].as_array().unwrap();
        assert!(readonly.contains(&json!("/sys/fs/cgroup/memory")), "its limits are not its own to change");
        let exec = exec_process(&document, &strings(&["ls"]), false).unwrap();
        assert_eq!(exec["args"], json!(["ls"]));
    }

    /// Shims of other versions read this file, and no default of the `oci-spec` crate may appear in it.
    #[test]
    fn the_document_contains_exactly_what_was_requested() {
        let capabilities = Capability {
            add_capabilities: strings(&["CHOWN"]),
            drop_capabilities: strings(&["ALL"]),
            ..Default::default()
        };
        let security = LinuxContainerSecurityContext {
            capabilities: Some(capabilities),
            masked_paths: strings(&["/masked"]),
            ..Default::default()
        };
        let resources = LinuxContainerResources {
            cpu_shares: 2,
            cpu_quota: -1,
            cpuset_cpus: "0".into(),
            memory_limit_in_bytes: 4096,
            memory_swap_limit_in_bytes: 8192,
            unified: [("pids.max".into(), "9".into()), ("memory.high".into(), "1".into())].into(),
            ..Default::default()
        };
        let config = ContainerConfig {
            command: strings(&["true"]),
            devices: vec![Device {
                host_path: "/dev/null".into(),
                permissions: "r".into(),
                ..Default::default()
            }],
            linux: Some(LinuxContainerConfig {
                resources: Some(resources),
                security_context: Some(security),
            }),
            ..Default::default()
        };
        let request = Request {
            config: &config,
            image: &Defaults::default(),
            user: &User { uid: 7, gid: 8, groups: vec![8], ..User::default() },
            rootfs: Path::new("/rootfs"),
            apparmor: None,
            selinux: None,
            sandbox_context: &sandbox_context(),
        };
        let mut document = json!(request.specification().unwrap());
        assert_eq!(document["mounts"].as_array().unwrap().len(), 8);
        document["mounts"] = document["mounts"][0].take();
        let null = std::fs::metadata("/dev/null").unwrap();
        let (uid, gid) = (null.uid(), null.gid());
        let process = json!({
            "terminal": false, "args": ["true"], "env": [DEFAULT_PATH, "HOSTNAME=pod", "HOME=/"], "cwd": "/",
            "user": {"uid": 7, "gid": 8, "additionalGids": [8], "umask": 0o022}, "noNewPrivileges": false,
            "capabilities": {"bounding": ["CAP_CHOWN"], "effective": ["CAP_CHOWN"], "permitted": ["CAP_CHOWN"],
                "inheritable": [], "ambient": []},
        });
        let resources = json!({
            "devices": [{"allow": false, "access": "rwm"},
                {"allow": true, "type": "c", "major": 1, "minor": 3, "access": "r"}],
            "cpu": {"shares": 2, "quota": -1, "cpus": "0"}, "memory": {"limit": 4096, "swap": 8192},
            "pids": {"limit": 9}, "unified": {"memory.high": "1"},
        });
        let linux = json!({
            "namespaces": [{"type": "mount"}, {"type": "network", "path": "/run/net"},
                {"type": "uts", "path": "/run/uts"}, {"type": "pid"}],
            "resources": resources, "cgroupsPath": "/kontiki/pod/c",
            "maskedPaths": ["/masked"], "readonlyPaths": ["/sys/fs/cgroup/memory"],
            "devices": [{"path": "/dev/null", "type": "c", "major": 1, "minor": 3, "fileMode": 0o666,
                "uid": uid, "gid": gid}],
        });
        let expected = json!({
            "ociVersion": "1.0.2", "root": {"path": "/rootfs", "readonly": false}, "annotations": {},
            "mounts": {"destination": "/proc", "type": "proc", "source": "proc",
                "options": ["nosuid", "noexec", "nodev"]},
            "process": process, "linux": linux,
        });
        assert_eq!(document, expected);
    }

    #[test]
    fn an_exec_does_not_depend_on_the_stored_seccomp_profile() {
        let document = json!({
            "process": {"args": ["sh"], "env": ["TERM=dumb"], "cwd": "/", "user": {"uid": 7, "gid": 8}},
            "hostname": null,
            "linux": {"resources": {}, "seccomp": {"defaultAction": "SCMP_ACT_LOG", "architectures": ["NEW"]}},
        });
        let expected = json!({
            "args": ["ls"], "env": ["TERM=xterm"], "cwd": "/", "user": {"uid": 7, "gid": 8}, "terminal": true,
        });
        assert_eq!(exec_process(&document, &strings(&["ls"]), true).unwrap(), expected);
    }

    #[test]
    fn a_huge_environment_is_merged_in_linear_time() {
        let env = (0..400_000).map(|number| format!("V{}={number}", number % 399_999)).collect();
        let request = Request {
            config: &ContainerConfig::default(),
            image: &Defaults { env, ..Default::default() },
            user: &User::default(),
            rootfs: Path::new("/rootfs"),
            apparmor: None,
            selinux: None,
            sandbox_context: &sandbox_context(),
        };
        assert_eq!(request.environment()[2..5], ["HOME=/", "V0=399999", "V1=1"]);
    }

    #[test]
    fn cgroups_are_mounted_before_volumes() {
        let order = |path: &str| {
            let mount = proto::cri::Mount {
                container_path: path.into(),
                host_path: "/".into(),
                ..Default::default()
            };
            let request = Request {
                config: &ContainerConfig { mounts: vec![mount], ..Default::default() },
                image: &Defaults::default(),
                user: &User::default(),
                rootfs: Path::new("/rootfs"),
                apparmor: None,
                selinux: None,
                sandbox_context: &sandbox_context(),
            };
            let all = mounts::document(&request, false).unwrap();
            all.iter().map(|mount| mount.typ().clone().unwrap()).collect::<Vec<_>>()
        };
        for path in ["/", "/link", "/sys/.", "/sys/fs"] {
            assert_eq!(order(path)[..3], ["proc", "sysfs", "cgroup"], "{path}");
        }
        assert!(!order("/sys/").iter().any(|kind| kind == "cgroup"));
    }

    #[test]
    fn labels_apply_to_init_exec_and_mounts() {
        let node = selinux::SeLinux::of_contexts("process=u:r:container_t:s0\nfile=u:o:file_t:s0");
        let requested = proto::cri::SeLinuxOption { user: "u".into(), ..Default::default() };
        let security =
            LinuxContainerSecurityContext { selinux_options: Some(requested), ..Default::default() };
        let labels = node.labels(&security, "s0:c1,c2").unwrap();
        let request = Request {
            config: &ContainerConfig { command: strings(&["sh"]), ..Default::default() },
            image: &Defaults::default(),
            user: &User::default(),
            rootfs: Path::new("/rootfs"),
            apparmor: Some("web"),
            selinux: labels.as_ref(),
            sandbox_context: &sandbox_context(),
        };
        let document = json!(request.specification().unwrap());
        for process in [&document["process"], &exec_process(&document, &strings(&["ls"]), false).unwrap()] {
            assert_eq!(process["apparmorProfile"], "web");
            assert_eq!(process["selinuxLabel"], "u:r:container_t:s0:c1,c2");
        }
        assert_eq!(document["linux"]["mountLabel"], "u:o:file_t:s0:c1,c2");
        assert!(!document["mounts"].to_string().contains("context="), "the kernel refuses a second label");
    }

    #[test]
    fn an_image_can_unset_a_variable() {
        let request = Request {
            config: &ContainerConfig::default(),
            image: &Defaults { env: strings(&["HOSTNAME", "OTHER"]), ..Default::default() },
            user: &User::default(),
            rootfs: Path::new("/rootfs"),
            apparmor: None,
            selinux: None,
            sandbox_context: &sandbox_context(),
        };
        assert_eq!(request.environment(), [DEFAULT_PATH, "HOME=/"]);
    }
}
