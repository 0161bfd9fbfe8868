//! The lifecycle of a container within the shim.

use std::cell::{Cell, RefCell};
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use libcontainer::config::YoukiConfig;
use libcontainer::container::Container as Library;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::oci_spec::runtime::{LinuxNamespaceType, Mount, Spec};
use libcontainer::syscall::syscall::SyscallType;
use nix::errno::Errno;
use nix::libc;
use tokio::sync::{Notify, mpsc, oneshot};

use super::init_process::{InitExecutor, NOT_STARTED, Plan};
use super::io::Stream;
use super::log::{Log, Source};
use super::protocol::{Create, Frame, Kind, Phase, State, UNKNOWN_EXIT_CODE};
use super::root_guard::RootGuard;
use super::start_outcome::StartOutcome;
use super::stdio::Stdio;
use super::users::Owner;
use super::{Shim, anonymous_volumes, home, mount_error, procfs};
use crate::error::{Error, Result, chain};
use crate::limits::{ATTACH_QUEUE_FRAMES_MAX, KILL_TIMEOUT, OUTPUT_DRAIN_TIMEOUT};
use crate::seccomp::Filter;
use crate::spec::mounts::as_bind;
use crate::sys::{files, mounts, now_ns};

/// The read buffer size, which matches the default pipe capacity.
const READ_BYTES: usize = 64 << 10;

/// A container managed by this shim.
pub struct Container {
    /// The request that created the container.
    pub params: Create,
    /// The seccomp filter for the container's processes.
    pub filter: Option<Filter>,
    /// The namespaces that the container was created to share with the host.
    pub host_namespaces: Vec<LinuxNamespaceType>,
    /// Whether libcontainer's init process has been started and will execute the command itself.
    is_becoming_program: Cell<bool>,
    /// Whether the command runs in a child of libcontainer's init process.
    has_successor: bool,
    /// Notified when the command has started or failed to start.
    started: Notify,
    state: RefCell<State>,
    /// A pidfd for the init process.
    process: RefCell<Rc<OwnedFd>>,
    /// The container's stdin: a pipe or the terminal.
    stdin: RefCell<Option<Rc<Stream>>>,
    /// Keeps the terminal open until the container exits. Otherwise, its output would end as soon as the
    /// container closed the terminal, even to reopen it.
    terminal_peer: RefCell<Option<OwnedFd>>,
    log: RefCell<Option<Log>>,
    clients: RefCell<Vec<mpsc::Sender<Frame>>>,
    outputs: Cell<usize>,
    /// Notified when the command has exited, before its remaining output is read.
    pub draining: Notify,
    drained: Notify,
    exited: Notify,
}

/// Converts a libcontainer error, including its causes.
pub fn libcontainer_error(error: LibcontainerError) -> Error {
    Error::Shim(chain(&error))
}

impl Container {
    /// Returns the container's current state.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Returns a pidfd for the init process, which is safe against PID reuse.
    pub fn process(&self) -> Rc<OwnedFd> {
        self.process.borrow().clone()
    }

    /// Returns the container's stdin, if it is open.
    pub fn stdin(&self) -> Option<Rc<Stream>> {
        self.stdin.borrow().clone()
    }

    /// Closes the container's stdin, unless it is a terminal.
    pub fn close_stdin(&self) {
        if !self.params.tty {
            self.stdin.borrow_mut().take();
        }
    }

    /// Reopens the container's log file.
    pub fn reopen_log(&self) -> Result<()> {
        self.log.borrow_mut().as_mut().map_or(Ok(()), Log::reopen)
    }

    /// Subscribes to the container's output from now until it exits.
    pub fn attach(&self) -> mpsc::Receiver<Frame> {
        let (sender, receiver) = mpsc::channel(ATTACH_QUEUE_FRAMES_MAX);
        if self.outputs.get() > 0 {
            self.clients.borrow_mut().push(sender);
        }
        receiver
    }

    /// Waits until the container has exited.
    pub async fn wait(&self) {
        loop {
            let exited = self.exited.notified();
            if self.state.borrow().phase == Phase::Exited {
                return;
            }
            exited.await;
        }
    }

    fn change(&self, shim: &Shim, change: impl FnOnce(&mut State)) {
        let state = {
            let mut state = self.state.borrow_mut();
            change(&mut state);
            state.clone()
        };
        if let Err(error) = files::update_json(&self.params.bundle.join("state.json"), &state) {
            tracing::warn!(error = error.chain(), "recording the state of a container");
        }
        // There may be no watchers.
        let _ = shim.changes.send(state);
    }

    async fn pump(self: Rc<Self>, source: Source, stream: Rc<Stream>) {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = match stream.read(&mut buffer).await {
                Ok(0) | Err(_) => break,
                Ok(count) => count,
            };
            if let Some(log) = self.log.borrow_mut().as_mut() {
                log.add(source, &buffer[..count], &timestamp());
            }
            self.publish(source, &buffer[..count]).await;
        }
        if let Some(log) = self.log.borrow_mut().as_mut() {
            log.finish(source, &timestamp());
        }
        self.outputs.set(self.outputs.get() - 1);
        if self.outputs.get() == 0 {
            self.clients.borrow_mut().clear();
            self.drained.notify_waiters();
            self.drained.notify_one();
        }
    }

    /// Sends output to attached clients, at the speed of the slowest.
    async fn publish(&self, source: Source, bytes: &[u8]) {
        self.clients.borrow_mut().retain(|client| !client.is_closed());
        let clients = self.clients.borrow().clone();
        if clients.is_empty() {
            return;
        }
        let kind = match source {
            Source::Stdout => Kind::Stdout,
            Source::Stderr => Kind::Stderr,
        };
        let bytes = Bytes::copy_from_slice(bytes);
        for client in clients {
            // The client may have disconnected.
            let _ = client.send((kind, bytes.clone())).await;
        }
    }

    #[expect(unsafe_code, reason = "rustix cannot send real-time signals")]
    fn signal(&self, signal: i32) -> Result<()> {
        if self.state.borrow().phase == Phase::Exited {
            return Ok(());
        }
        let (process, info) = (self.process(), std::ptr::null::<libc::siginfo_t>());
        // SAFETY: the descriptor is open, and without `info` the call reads no memory.
        let sent =
            unsafe { libc::syscall(libc::SYS_pidfd_send_signal, process.as_raw_fd(), signal, info, 0) };
        match Errno::result(sent) {
            Ok(_) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(Error::system("sending a signal")(error)),
        }
    }
}

fn timestamp() -> String {
    jiff::Timestamp::now().to_string()
}

impl Shim {
    fn builder(&self, id: &str, first: InitExecutor) -> Result<ContainerBuilder> {
        ContainerBuilder::new(id.to_string(), SyscallType::default())
            .with_executor(first)
            .with_root_path(&self.config.library_root)
            .map_err(libcontainer_error)
    }

    /// Creates a container. Cleans up on failure.
    pub(super) fn create(self: &Rc<Self>, params: Create) -> Result<()> {
        if self.containers.borrow().contains_key(&params.id) {
            return Err(Error::State(format!("container {} exists", params.id)));
        }
        let (id, bundle, cgroup) = (params.id.clone(), params.bundle.clone(), params.cgroup.clone());
        let log_offset = fs::metadata(&self.config.log).map_or(0, |log| log.len());
        // The init process inherits this cgroup. Tracing libraries read the container ID from its path.
        let inherited = self.cgroups.join_named(&cgroup, std::process::id());
        let created = self
            .create_mounted(params)
            .map_err(|error| mount_error::explain(error, &self.config.log, log_offset));
        // A failure may have moved the shim in some hierarchies, so it returns in either case.
        let returned = self.cgroups.join_named(&self.config.cgroup, std::process::id());
        match inherited {
            Ok(()) => returned?,
            Err(error) => tracing::warn!(error = error.chain(), "cannot use every cgroup v1 hierarchy"),
        }
        if created.is_err() {
            mounts::unmount_below(&bundle)?;
            if let Err(error) = self.cgroups.remove(&cgroup) {
                tracing::warn!(
                    cgroup,
                    error = error.chain(),
                    "cannot remove the cgroup after a failed container creation"
                );
            }
        }
        match created {
            Err(Error::Shim(why)) if !mount_error::is_transient(&why) => {
                mount_error::record_start_error(id, &bundle, &why)
            }
            created => created,
        }
    }

    fn create_mounted(self: &Rc<Self>, params: Create) -> Result<()> {
        let users = self.config.users.as_ref();
        params.overlay.mount_in_place(users)?;
        refuse_linked_devices(&params.overlay.target)?;
        params.images.iter().try_for_each(|image| image.mount_in_place(users))?;
        if let Some(users) = users {
            params.volumes.iter().try_for_each(|volume| volume.mount(users))?;
        }
        let log = params.log.clone().map(Log::open).transpose()?;
        let stdio = Stdio::prepare(params.tty, params.stdin, params.bundle.join("console.sock"))?;
        let plan = self.plan(&params)?;
        let (filter, Plan { mut first, mut document, outcome, has_successor, may_trace, host_namespaces }) =
            (plan.filter(), plan);
        self.has_tracer.set(self.has_tracer.get() || may_trace);
        first.has_tracer = self.has_tracer.get();
        let outcome = Stream::new(outcome)?;
        let spec_mounts = document.mounts_mut().get_or_insert_default();
        procfs::check_mounts(&params.overlay.target, spec_mounts)?;
        let guard = RootGuard::add(&params.overlay.target, spec_mounts)?;
        let bundle = params.bundle.join("library");
        files::create_private_dir(&bundle)?;
        files::write_json(&bundle.join("config.json"), &document)?;
        let resources = document.linux().as_ref().and_then(|linux| linux.resources().clone());
        self.cgroups.create_with_devices(&params.cgroup, &resources.unwrap_or_default())?;
        if users.is_some() {
            // Create the cgroup before switching to the IDs of the pod's root user. Otherwise that user would
            // own the cgroup, and the container could change its own limits.
            self.cgroups.create(&params.cgroup)?;
        }
        // The mount points, devices and symlinks that libcontainer creates must belong to the root user of
        // the pod's user namespace.
        let owner = users.map(|users| Owner::become_root_of(users.ids)).transpose()?;
        create_directory(&params.overlay.target, &params.working_directory);
        create_link_targets(&params.overlay.target, &document);
        let ((library, _), ends) = stdio.build(self.builder(&params.id, first)?, |builder| {
            builder.as_init(&bundle).with_systemd(false).with_detach(true).build()
        })?;
        drop((owner, guard));
        // Unmount the idmapped volumes on the host, because the container's mount namespace now has its own
        // copies.
        params.volumes.iter().try_for_each(|volume| mounts::unmount(&volume.place))?;
        let pid =
            library.pid().ok_or_else(|| Error::Shim("the container has no init process".into()))?.as_raw();
        let process =
            self.open_pidfd(pid).ok_or_else(|| Error::Shim("the init process has exited".into()))?;
        adjust_oom_score(pid, params.oom_score_adj);
        let state = State::new(params.id.clone(), Phase::Created, pid);
        let terminal_peer = ends.stdin.as_ref().filter(|_| params.tty).and_then(|stream| stream.open_peer());
        let container = Rc::new(Container {
            state: RefCell::new(state),
            process: RefCell::new(Rc::new(process)),
            stdin: RefCell::new(ends.stdin),
            terminal_peer: RefCell::new(terminal_peer),
            log: RefCell::new(log),
            clients: RefCell::default(),
            outputs: Cell::new(ends.outputs.len()),
            draining: Notify::new(),
            drained: Notify::new(),
            exited: Notify::new(),
            started: Notify::new(),
            filter,
            host_namespaces,
            is_becoming_program: Cell::new(false),
            has_successor,
            params,
        });
        for (source, stream) in ends.outputs {
            tokio::task::spawn_local(container.clone().pump(source, stream));
        }
        tokio::task::spawn_local(self.clone().follow(container.clone(), outcome, self.exit_of(pid)));
        container.change(self, |_| {});
        self.containers.borrow_mut().insert(container.params.id.clone(), container);
        Ok(())
    }

    fn plan(&self, params: &Create) -> Result<Plan> {
        let mut document: Spec = files::read_json(&params.bundle.join("config.json"))?;
        if let Some(process) = document.process_mut() {
            home::remove_default(process, params);
        }
        let (root, label) = (&params.overlay.target, params.overlay.label.as_deref());
        let spec_mounts = document.mounts_mut().get_or_insert_default();
        resolve_parent_components(root, spec_mounts)?;
        anonymous_volumes::add(&params.anonymous_volumes, root, label, spec_mounts)?;
        Plan::of(document, self.config.users.as_ref(), |namespace| {
            let pod = self.pause_pid.map(|pid| PathBuf::from(format!("/proc/{pid}/ns/pid")));
            if pod.as_deref() == Some(namespace) {
                return Ok(self.config.procfs.clone());
            }
            let target = params.bundle.join("proc");
            let pid = namespace.iter().nth(2).unwrap_or_default().to_string_lossy();
            // Check that the PID still belongs to a running container in this pod: the target container may
            // have exited, and its PID may have been reused.
            let runs = |other: &Rc<Container>| {
                let state = other.state();
                state.phase == Phase::Running && state.pid.to_string() == pid && self.is_child(state.pid)
            };
            if !self.containers.borrow().values().any(runs) {
                return Err(Error::State(format!("no container of this pod has the process {pid}")));
            }
            procfs::mount_container_proc(&self.config.command, &pid, &target)?;
            Ok(target)
        })
    }

    /// Marks the container as running with this PID.
    fn begin(&self, container: &Container, pid: i32) {
        container.change(self, |state| {
            state.pid = pid;
            state.phase = Phase::Running;
            state.started_ns = now_ns();
        });
        container.started.notify_one();
    }

    /// Waits for the container's command to exit. Returns the exit code and, if it never started, the start
    /// error.
    async fn run(
        &self,
        container: &Container,
        outcome: Stream,
        exit: oneshot::Receiver<i32>,
    ) -> (i32, Option<String>) {
        let outcome = StartOutcome::receive(outcome).await;
        if outcome == StartOutcome::Closed && container.is_becoming_program.get() {
            self.begin(container, container.state().pid);
        }
        let exit_code = exit.await.unwrap_or(UNKNOWN_EXIT_CODE);
        match outcome {
            // The process was reparented to the shim when libcontainer's init process exited.
            StartOutcome::Successor(pid) if self.is_child(pid) => {
                if let Some(process) = self.open_pidfd(pid) {
                    container.process.replace(Rc::new(process));
                }
                let exit = self.exit_of(pid);
                self.begin(container, pid);
                (exit.await.unwrap_or(UNKNOWN_EXIT_CODE), None)
            }
            StartOutcome::Successor(_) | StartOutcome::Closed => (exit_code, None),
            StartOutcome::Failed(why) => {
                (exit_code, Some(format!("unable to start container process: {why}")))
            }
        }
    }

    /// Waits for the init process to exit, drains its output, and records the exit.
    async fn follow(self: Rc<Self>, container: Rc<Container>, outcome: Stream, exit: oneshot::Receiver<i32>) {
        let (exit_code, start_error) = self.run(&container, outcome, exit).await;
        let finished_ns = now_ns();
        let oom_killed = self.cgroups.was_oom_killed(&container.params.cgroup);
        // In a shared PID namespace, other processes can outlive the init process.
        self.cgroups.kill(&container.params.cgroup);
        if let Err(error) = self.cgroups.lift_quota(&container.params.cgroup) {
            tracing::warn!(%error, "cannot remove the CPU quota of an exited container");
        }
        container.terminal_peer.take();
        container.draining.notify_waiters();
        if container.outputs.get() > 0 {
            // Stop waiting for output after a timeout. The container's processes were killed, so any process
            // that still holds an output pipe is outside this container.
            let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, container.drained.notified()).await;
        }
        container.stdin.borrow_mut().take();
        container.clients.borrow_mut().clear();
        run_poststop_hooks(&self.config.library_root.join(&container.params.id));
        container.change(&self, |state| {
            state.phase = Phase::Exited;
            // If the command never ran, its start time is its finish time.
            state.started_ns = if state.started_ns == 0 { finished_ns } else { state.started_ns };
            state.finished_ns = finished_ns;
            state.exit_code = if state.start_error.is_some() { NOT_STARTED } else { exit_code };
            state.oom_killed = oom_killed;
            state.start_error = state.start_error.take().or(start_error);
        });
        container.started.notify_one();
        container.exited.notify_waiters();
    }

    /// Starts a container. If its command cannot be executed, the container has exited by the time the error
    /// is returned.
    pub(super) async fn start(&self, id: &str) -> Result<()> {
        let container = self.container(id)?;
        if container.state().phase != Phase::Created {
            return Err(Error::State(format!("container {id} was already started")));
        }
        let mut library_container =
            Library::load(self.config.library_root.join(id)).map_err(libcontainer_error)?;
        let _starting = self.begin_start();
        if let Err(error) = library_container.start() {
            // The command is already running if a `poststart` hook has failed.
            container.state.borrow_mut().start_error = Some(chain(&error));
            self.kill(id, nix::sys::signal::Signal::SIGKILL as i32)?;
            container.wait().await;
        } else {
            container.is_becoming_program.set(!container.has_successor);
        }
        // The start signal has been sent. Remove the socket, because any process with access to the file
        // could connect.
        files::remove_all(&self.config.library_root.join(id).join("notify.sock"))?;
        // A timeout would report a failure although the command can still start. A kill ends this wait.
        container.started.notified().await;
        container.state().start_error.map_or(Ok(()), |why| Err(Error::Shim(why)))
    }

    /// Sends a signal to a container's init process, or SIGKILL to all of its processes.
    pub(super) fn kill(&self, id: &str, signal: i32) -> Result<()> {
        let container = self.container(id)?;
        container.signal(signal)?;
        if signal == nix::sys::signal::Signal::SIGKILL as i32 {
            // In a shared PID namespace, another process can delay the exit, such as a tracer or FUSE server.
            self.cgroups.kill(&container.params.cgroup);
        }
        Ok(())
    }

    /// Kills a container and releases its kernel resources. Succeeds if it does not exist.
    pub(super) async fn delete(&self, id: &str) -> Result<()> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        self.kill(id, nix::sys::signal::Signal::SIGKILL as i32)?;
        tokio::time::timeout(KILL_TIMEOUT, container.wait())
            .await
            .map_err(|_| Error::Timeout(format!("container {id} did not exit after SIGKILL")))?;
        release(&self.config.library_root.join(id))?;
        remove_cgroup(self, &container.params.cgroup).await?;
        mounts::unmount_below(&container.params.bundle)?;
        self.containers.borrow_mut().remove(id);
        Ok(())
    }
}

/// Runs an exited container's `poststop` hooks, and removes its libcontainer `state` directory. Idempotent.
fn release(state: &Path) -> Result<()> {
    if state.exists() {
        let mut library_container = Library::load(state.to_owned()).map_err(libcontainer_error)?;
        if let Err(error) = library_container.delete(true) {
            tracing::warn!(?state, error = chain(&error), "libcontainer could not delete the container");
            files::remove_all(state)?;
        }
    }
    Ok(())
}

/// Releases an exited container at once if it has `poststop` hooks. They must reset a device before the
/// container's replacement uses it.
fn run_poststop_hooks(state: &Path) {
    let hooks = YoukiConfig::load(state).ok().and_then(|config| config.hooks);
    if hooks.is_some_and(|hooks| hooks.poststop().is_some())
        && let Err(error) = release(state)
    {
        tracing::warn!(?state, error = error.chain(), "cannot run the poststop hooks");
    }
}

/// Removes a cgroup with retries, because recently killed processes keep it busy briefly.
async fn remove_cgroup(shim: &Shim, group: &str) -> Result<()> {
    const TRIES: u32 = 50;
    for _ in 0..TRIES {
        if shim.cgroups.remove(group).is_ok() {
            return Ok(());
        }
        shim.cgroups.kill(group);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    shim.cgroups.remove(group)
}

/// Sets a process's `oom_score_adj`. If the host does not allow a value below the current process's score,
/// falls back to that score.
pub fn adjust_oom_score(pid: i32, params: i32) {
    let path = format!("/proc/{pid}/oom_score_adj");
    let params = params.clamp(-1000, 1000);
    if fs::write(&path, params.to_string()).is_ok() {
        return;
    }
    let own =
        fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|text| text.trim().parse::<i32>().ok());
    if let Err(error) = fs::write(&path, params.max(own.unwrap_or(0)).to_string()) {
        tracing::warn!(pid, %error, "cannot set the OOM score");
    }
}

/// Rejects an image whose `/dev` is not a directory. libcontainer creates and deletes links there using host
/// paths, so a symlink would redirect those changes to the host.
fn refuse_linked_devices(root: &Path) -> Result<()> {
    let path = root.join("dev");
    match fs::symlink_metadata(&path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(Error::Image("/dev in the image is not a directory".into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("inspecting", path)(error)),
    }
}

/// Resolves the mount paths that contain `..`, which libcontainer cannot follow out of a missing directory.
fn resolve_parent_components(root: &Path, mounts: &mut [Mount]) -> Result<()> {
    for mount in mounts {
        if mount.destination().iter().any(|part| part == "..") {
            let resolved = Path::new("/").join(anonymous_volumes::resolve(root, mount.destination())?);
            mount.set_destination(resolved.to_string_lossy().into_owned().into());
        }
    }
    Ok(())
}

/// Creates the targets of mount points that are dangling symlinks in the image, which libcontainer cannot do.
/// If this fails, the mount reports the error.
fn create_link_targets(root: &Path, document: &Spec) {
    for (destination, source) in document.mounts().iter().flatten().filter_map(as_bind) {
        let Ok(target) = anonymous_volumes::resolve(root, destination) else { continue };
        if Path::new("/").join(&target) != destination {
            let _ = create_mount_point(root, &target, source.is_dir());
        }
    }
}

/// Creates a directory or an empty file inside `root`, unless the path exists. Neither symlinks nor links in
/// `/proc` to this process's open files can escape the root.
pub fn create_mount_point(root: &Path, place: &Path, is_directory: bool) -> std::io::Result<()> {
    use rustix::fs::{Mode, OFlags, ResolveFlags};
    if is_directory {
        create_directory(root, &place.to_string_lossy());
        return Ok(());
    }
    create_directory(root, &place.parent().unwrap_or(Path::new("/")).to_string_lossy());
    let (root, flags) = (fs::File::open(root)?, OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC);
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    match durable_file::resolve::openat2(&root, place, flags, Mode::from_raw_mode(0o644), resolve) {
        Ok(_) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Creates a directory inside `root`, such as a missing working directory. Symlinks in the image cannot
/// escape the root.
pub fn create_directory(root: &Path, directory: &str) {
    use rustix::fs::{Mode, OFlags, ResolveFlags};
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let Ok(root) = rustix::fs::open(root, flags, Mode::empty()) else { return };
    let mut walked = PathBuf::from(".");
    for part in Path::new(directory).components().filter(|part| *part != std::path::Component::RootDir) {
        let Ok(parent) = durable_file::resolve::openat2(&root, &walked, flags, Mode::empty(), resolve) else {
            return;
        };
        // The directory usually exists. Any other failure is reported when the container starts.
        let _ = rustix::fs::mkdirat(&parent, part.as_os_str(), Mode::from_raw_mode(0o755));
        walked.push(part);
    }
}
