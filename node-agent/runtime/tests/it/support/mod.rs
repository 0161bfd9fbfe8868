//! Runs a runtime in its own process and network namespace, and provides CRI clients.

pub mod tracer;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use kontiki_runtime::image::build::{Recipe, build};
use proto::cri::image_service_client::ImageServiceClient;
use proto::cri::runtime_service_client::RuntimeServiceClient;
use proto::cri::*;
use tonic::transport::{Channel, Endpoint};

/// Timeout for any operation, long enough for a shared machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The name of the test image.
pub const IMAGE: &str = "docker.io/library/kontiki-hello:1";

/// A runtime process in the test thread's network namespace.
pub struct Node {
    pub directory: tempfile::TempDir,
    pub name: String,
    process: Option<Child>,
    /// The configuration of each sandbox, by ID.
    pods: HashMap<String, PodSandboxConfig>,
    pub runtime: RuntimeServiceClient<Channel>,
    pub images: ImageServiceClient<Channel>,
}

/// Runs a test on a new node, or skips it if a prerequisite is missing.
pub fn on_a_node<F: AsyncFnOnce(&mut Node)>(name: &str, test: F) {
    if !isolate() {
        return;
    }
    if !Path::new("/bin/busybox").exists() {
        test_support::skip("/bin/busybox (package busybox-static)");
        return;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut node = Node::start(name).await;
        test(&mut node).await;
        node.check_nothing_is_left().await;
    });
}

/// Runs a test with the ID of a pod called `name` on a new node, and then removes the pod.
pub fn in_a_pod(name: &str, test: impl AsyncFnOnce(&mut Node, &str)) {
    on_a_node(name, async move |node| {
        let pod = node.run_pod(&node.pod(name)).await;
        test(node, &pod).await;
        node.remove_pod(&pod).await;
    });
}

pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "{what} never held");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Moves this thread, and the processes that it starts, to a new network namespace. Returns false if the test
/// must be skipped.
pub fn isolate() -> bool {
    if !rustix::process::geteuid().is_root() {
        test_support::skip("root");
        return false;
    }
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    assert!(run("ip", &["link", "set", "lo", "up"]));
    true
}

pub fn run(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).status().unwrap().success()
}

async fn channel(socket: &Path) -> Option<Channel> {
    let socket = socket.to_path_buf();
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { Ok::<_, std::io::Error>(TokioIo::new(tokio::net::UnixStream::connect(socket).await?)) }
    });
    Endpoint::from_static("http://localhost").connect_with_connector(connector).await.ok()
}

impl Node {
    async fn start(name: &str) -> Self {
        let directory = tempfile::Builder::new().prefix("kr").tempdir().unwrap();
        std::fs::create_dir(directory.path().join("images")).unwrap();
        let recipe = Recipe::hello(IMAGE, "1", Path::new("/bin/busybox"));
        build(&recipe, &directory.path().join("images/hello-1.tar")).unwrap();
        let name = format!("{name}{}", std::process::id());
        let (process, channel) = serve(directory.path(), &name).await;
        let runtime = RuntimeServiceClient::new(channel.clone());
        let images = ImageServiceClient::new(channel);
        Self { directory, name, process: Some(process), pods: HashMap::new(), runtime, images }
    }

    /// Kills the runtime with SIGKILL, and restarts it with the same state.
    pub async fn kill_and_restart(&mut self) {
        self.kill();
        let (process, channel) = serve(self.directory.path(), &self.name).await;
        self.process = Some(process);
        self.runtime = RuntimeServiceClient::new(channel.clone());
        self.images = ImageServiceClient::new(channel);
    }

    /// Runs `work` against a runtime that is killed after `steps` side effects, including those of its
    /// startup, and then restarts the runtime. Returns false if the work needed fewer steps.
    pub async fn crash_after(
        &mut self,
        steps: usize,
        work: impl AsyncFnOnce(&mut Self) -> Result<(), tonic::Status>,
    ) -> bool {
        self.kill();
        let traced = tracer::Traced::spawn(serve_command(self.directory.path(), &self.name), steps);
        let mut outcome = None;
        while !traced.has_exited() {
            if let Some(channel) = channel(&self.path("run/cri.sock")).await {
                self.runtime = RuntimeServiceClient::new(channel);
                outcome = Some(work(self).await);
                traced.kill();
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let has_crashed = traced.wait();
        assert!(has_crashed || matches!(outcome, Some(Ok(()))), "failed without a crash: {outcome:?}");
        self.kill_and_restart().await;
        has_crashed
    }

    fn kill(&mut self) {
        let process = self.process.as_mut().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Stops the runtime and purges its resources, as when a node is removed.
    pub fn purge(&mut self) {
        self.kill();
        let directory = self.directory.path().to_str().unwrap();
        assert!(run(env!("CARGO_BIN_EXE_kontiki-cri"), &["purge", directory, &self.name]));
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join(relative)
    }

    pub fn cgroup(&self) -> String {
        format!("/kontiki-{}", self.name)
    }

    /// A sandbox configuration for this node.
    pub fn pod(&self, name: &str) -> PodSandboxConfig {
        PodSandboxConfig {
            metadata: Some(PodSandboxMetadata {
                name: name.into(),
                uid: format!("uid-{name}"),
                namespace: "default".into(),
                attempt: 0,
            }),
            hostname: name.into(),
            log_directory: self.path("logs").join(name).display().to_string(),
            dns_config: Some(DnsConfig { servers: vec!["10.96.0.10".into()], ..DnsConfig::default() }),
            labels: [("app".to_string(), name.to_string())].into(),
            linux: Some(LinuxPodSandboxConfig {
                cgroup_parent: format!("{}/kubepods/{name}", self.cgroup()),
                security_context: Some(LinuxSandboxSecurityContext {
                    namespace_options: Some(NamespaceOption {
                        pid: NamespaceMode::Container.into(),
                        ..NamespaceOption::default()
                    }),
                    ..LinuxSandboxSecurityContext::default()
                }),
                ..LinuxPodSandboxConfig::default()
            }),
            ..PodSandboxConfig::default()
        }
    }

    pub async fn run_pod(&mut self, config: &PodSandboxConfig) -> String {
        self.run_pod_with_handler(config, "").await
    }

    pub async fn run_pod_with_handler(&mut self, config: &PodSandboxConfig, handler: &str) -> String {
        let request = RunPodSandboxRequest { config: Some(config.clone()), runtime_handler: handler.into() };
        let id = self.runtime.run_pod_sandbox(request).await.unwrap().into_inner().pod_sandbox_id;
        self.pods.insert(id.clone(), config.clone());
        id
    }

    pub async fn try_create(&mut self, pod: &str, config: ContainerConfig) -> Result<String, tonic::Status> {
        let request = CreateContainerRequest {
            pod_sandbox_id: pod.into(),
            config: Some(config),
            sandbox_config: Some(self.pods[pod].clone()),
        };
        Ok(self.runtime.create_container(request).await?.into_inner().container_id)
    }

    pub async fn create(&mut self, pod: &str, config: ContainerConfig) -> String {
        self.try_create(pod, config).await.unwrap()
    }

    pub async fn start_container(&mut self, id: &str) {
        self.runtime.start_container(StartContainerRequest { container_id: id.into() }).await.unwrap();
    }

    pub async fn run_container(&mut self, pod: &str, config: ContainerConfig) -> String {
        let id = self.create(pod, config).await;
        self.start_container(&id).await;
        id
    }

    pub async fn run_to_exit(&mut self, pod: &str, config: ContainerConfig) -> ContainerStatus {
        let id = self.run_container(pod, config).await;
        self.wait_exited(&id).await
    }

    /// Creates a container that fails to start, and returns the error message.
    pub async fn fail_to_start(&mut self, pod: &str, config: ContainerConfig) -> String {
        let id = self.create(pod, config).await;
        let request = StartContainerRequest { container_id: id.clone() };
        let error = self.runtime.start_container(request).await.unwrap_err();
        let status = self.status(&id).await;
        assert_eq!(status.state(), ContainerState::ContainerExited);
        assert_eq!((status.exit_code, status.reason.as_str()), (128, "StartError"));
        assert_eq!(status.message, error.message());
        status.message
    }

    pub async fn status(&mut self, id: &str) -> ContainerStatus {
        let request = ContainerStatusRequest { container_id: id.into(), verbose: true };
        self.runtime.container_status(request).await.unwrap().into_inner().status.unwrap()
    }

    pub async fn details(&mut self, id: &str) -> serde_json::Value {
        let request = ContainerStatusRequest { container_id: id.into(), verbose: true };
        let info = self.runtime.container_status(request).await.unwrap().into_inner().info;
        serde_json::from_str(&info["info"]).unwrap()
    }

    pub async fn exec(&mut self, id: &str, command: &[&str]) -> (String, i32) {
        let request = ExecSyncRequest { container_id: id.into(), cmd: strings(command), timeout: 20 };
        let reply = self.runtime.exec_sync(request).await.unwrap().into_inner();
        let text =
            String::from_utf8_lossy(&reply.stdout).into_owned() + &String::from_utf8_lossy(&reply.stderr);
        (text, reply.exit_code)
    }

    pub async fn stop_container(&mut self, id: &str, timeout: i64) {
        self.runtime.stop_container(StopContainerRequest { container_id: id.into(), timeout }).await.unwrap();
    }

    pub async fn remove_pod(&mut self, id: &str) {
        self.runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: id.into() }).await.unwrap();
        self.runtime.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id.into() }).await.unwrap();
    }

    pub async fn addresses(&mut self, id: &str) -> String {
        self.pod_status(id, false).await.status.unwrap().network.unwrap().ip
    }

    pub async fn shim_pid(&mut self, id: &str) -> i64 {
        let info = self.pod_status(id, true).await.info;
        serde_json::from_str::<serde_json::Value>(&info["info"]).unwrap()["pid"].as_i64().unwrap()
    }

    async fn pod_status(&mut self, id: &str, verbose: bool) -> PodSandboxStatusResponse {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.into(), verbose };
        self.runtime.pod_sandbox_status(request).await.unwrap().into_inner()
    }

    /// Waits until a container has exited.
    pub async fn wait_exited(&mut self, id: &str) -> ContainerStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(id).await;
            if status.state == ContainerState::ContainerExited as i32 {
                return status;
            }
            assert!(Instant::now() < deadline, "{id} does not end: {status:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until a file contains `text`.
    pub async fn wait_for_text(&self, path: &Path, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let content = std::fs::read_to_string(path).unwrap_or_default();
            if content.contains(text) {
                return content;
            }
            assert!(Instant::now() < deadline, "{} never had {text:?}: {content:?}", path.display());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Asserts that no mount, process, cgroup or namespace remains after all pods are removed.
    async fn check_nothing_is_left(&mut self) {
        let mut process = self.process.take().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
        let directory = self.directory.path().display().to_string();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leftovers = leftovers(&directory, &self.cgroup());
            if leftovers.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "left behind: {leftovers:#?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(
            std::fs::read_dir(self.path("runtime/sandboxes")).is_ok_and(|mut dirs| dirs.next().is_none())
        );
    }
}

impl Drop for Node {
    /// Cleans up the host after a failed test.
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
            eprintln!(
                "--- runtime log\n{}",
                std::fs::read_to_string(self.path("server.log")).unwrap_or_default()
            );
            for entry in std::fs::read_dir(self.path("runtime/sandboxes")).into_iter().flatten().flatten() {
                for file in ["shim.log", "shim.err"] {
                    eprintln!(
                        "--- {file}\n{}",
                        std::fs::read_to_string(entry.path().join(file)).unwrap_or_default()
                    );
                }
            }
        }
        let directory = self.directory.path().display().to_string();
        for pid in processes(&directory, &self.cgroup()) {
            let pid = rustix::process::Pid::from_raw(pid).unwrap();
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
        for mount in mounts(&directory).iter().rev() {
            let _ = rustix::mount::unmount(mount.as_str(), rustix::mount::UnmountFlags::DETACH);
        }
    }
}

fn mounts(directory: &str) -> Vec<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let points = table.lines().filter_map(|line| line.split(' ').nth(4));
    points.filter(|point| point.starts_with(directory)).map(str::to_string).collect()
}

/// Processes whose command line or cgroup belongs to the node.
fn processes(directory: &str, cgroup: &str) -> Vec<i32> {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        line.contains(directory) || groups.contains(cgroup)
    })
    .collect()
}

fn leftovers(directory: &str, cgroup: &str) -> Vec<String> {
    let mut all = mounts(directory);
    all.extend(processes(directory, cgroup).iter().map(|pid| format!("process {pid}")));
    for tree in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
        let group = tree.path().join(cgroup.trim_start_matches('/'));
        for below in ["shims", "kubepods", "pods"] {
            if group.join(below).exists() {
                all.push(group.join(below).display().to_string());
            }
        }
        // The runtime keeps its own cgroup across restarts, so it is not a leak.
        let _ = std::fs::remove_dir(group);
    }
    let links = Command::new("ip").args(["-o", "link"]).output().unwrap().stdout;
    all.extend(
        String::from_utf8_lossy(&links).lines().filter(|line| line.contains(" kv")).map(str::to_string),
    );
    all
}

fn serve_command(directory: &Path, name: &str) -> Command {
    let log = std::fs::File::options().create(true).append(true).open(directory.join("server.log")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki-cri"));
    command.args(["serve", directory.to_str().unwrap(), name, "10.77.0.0/24"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command
}

async fn serve(directory: &Path, name: &str) -> (Child, Channel) {
    let mut process = serve_command(directory, name).spawn().unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(channel) = channel(&directory.join("run/cri.sock")).await {
            return (process, channel);
        }
        let log = || std::fs::read_to_string(directory.join("server.log")).unwrap_or_default();
        assert!(process.try_wait().unwrap().is_none(), "the runtime ended: {}", log());
        assert!(Instant::now() < deadline, "the runtime does not start: {}", log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub fn strings(list: &[&str]) -> Vec<String> {
    list.iter().map(ToString::to_string).collect()
}

/// Returns the configuration for a container that runs a shell script in the test image.
pub fn shell(name: &str, script: &str) -> ContainerConfig {
    ContainerConfig {
        metadata: Some(ContainerMetadata { name: name.into(), attempt: 0 }),
        image: Some(ImageSpec { image: IMAGE.into(), ..ImageSpec::default() }),
        command: strings(&["sh", "-c", script]),
        log_path: format!("{name}/0.log"),
        linux: Some(LinuxContainerConfig::default()),
        ..ContainerConfig::default()
    }
}

/// Sets a container's security context.
pub fn with(mut config: ContainerConfig, security: LinuxContainerSecurityContext) -> ContainerConfig {
    config.linux = Some(LinuxContainerConfig { resources: None, security_context: Some(security) });
    config
}

pub fn sandbox_with(node: &Node, name: &str, options: &NamespaceOption) -> PodSandboxConfig {
    let mut sandbox = node.pod(name);
    sandbox.linux.as_mut().unwrap().security_context.as_mut().unwrap().namespace_options =
        Some(options.clone());
    sandbox
}

pub fn host_mount(path: &str, source: &Path) -> Mount {
    Mount { container_path: path.into(), host_path: source.display().to_string(), ..Mount::default() }
}
