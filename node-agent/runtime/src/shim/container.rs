//! One container, from the making to the removing.

use std::cell::{Cell, RefCell};
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use libcontainer::container::Container as Library;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::syscall::SyscallType;
use nix::errno::Errno;
use nix::libc;
use tokio::sync::{Notify, mpsc, oneshot};

use super::answer::Answer;
use super::first::{First, Plan};
use super::io::Stream;
use super::log::{Log, Source};
use super::protocol::{Create, Frame, Kind, Phase, State, UNKNOWN_EXIT_CODE};
use super::root_guard::RootGuard;
use super::stdio::Stdio;
use super::users::Owner;
use super::{Shim, anonymous_volumes, mount_error, procfs};
use crate::error::{Error, Result, chain};
use crate::limits::{ATTACH_QUEUE_FRAMES_MAX, EXEC_START_TIMEOUT, KILL_TIMEOUT, OUTPUT_DRAIN_TIMEOUT};
use crate::seccomp::Filter;
use crate::sys::{files, mounts, now_ns};

/// Bytes read from a pipe at once: its usual capacity.
const READ_BYTES: usize = 64 << 10;

/// A container of this shim.
pub struct Container {
    /// How it was made.
    pub wish: Create,
    /// Which system calls its processes may make.
    pub filter: Option<Filter>,
    /// The process that the library made was told to go on, and becomes the program itself.
    is_becoming_program: Cell<bool>,
    /// Its program's process is not the one that the library made.
    has_successor: bool,
    /// Its program runs, or will not.
    begun: Notify,
    state: RefCell<State>,
    /// Its first process.
    process: RefCell<Rc<OwnedFd>>,
    /// Its input: a pipe, or its terminal.
    stdin: RefCell<Option<Rc<Stream>>>,
    log: RefCell<Option<Log>>,
    clients: RefCell<Vec<mpsc::Sender<Frame>>>,
    outputs: Cell<usize>,
    drained: Notify,
    ended: Notify,
}

/// An error of the container library, with its causes.
pub fn library(error: LibcontainerError) -> Error {
    Error::Shim(chain(&error))
}

impl Container {
    /// What is known of it.
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Its first process: still that one when its number belongs to another.
    pub fn process(&self) -> Rc<OwnedFd> {
        self.process.borrow().clone()
    }

    /// Its input.
    pub fn stdin(&self) -> Option<Rc<Stream>> {
        self.stdin.borrow().clone()
    }

    /// Ends its input.
    pub fn close_stdin(&self) {
        if !self.wish.tty {
            self.stdin.borrow_mut().take();
        }
    }

    /// Opens its log anew.
    pub fn reopen_log(&self) -> Result<()> {
        self.log.borrow_mut().as_mut().map_or(Ok(()), Log::reopen)
    }

    /// What it prints from now on, until it ends.
    pub fn attach(&self) -> mpsc::Receiver<Frame> {
        let (sender, receiver) = mpsc::channel(ATTACH_QUEUE_FRAMES_MAX);
        if self.outputs.get() > 0 {
            self.clients.borrow_mut().push(sender);
        }
        receiver
    }

    /// Waits until it has ended.
    pub async fn wait(&self) {
        loop {
            let ended = self.ended.notified();
            if self.state.borrow().phase == Phase::Exited {
                return;
            }
            ended.await;
        }
    }

    fn change(&self, shim: &Shim, change: impl FnOnce(&mut State)) {
        let state = {
            let mut state = self.state.borrow_mut();
            change(&mut state);
            state.clone()
        };
        if let Err(error) = files::write_json(&self.wish.bundle.join("state.json"), &state) {
            tracing::warn!(error = error.chain(), "recording the state of a container");
        }
        // Nobody may be watching.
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
            self.publish(source, &buffer[..count]);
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

    /// A client that does not keep up is dropped: the container must never wait for it.
    fn publish(&self, source: Source, bytes: &[u8]) {
        let mut clients = self.clients.borrow_mut();
        if clients.is_empty() {
            return;
        }
        let kind = match source {
            Source::Stdout => Kind::Stdout,
            Source::Stderr => Kind::Stderr,
        };
        let bytes = Bytes::copy_from_slice(bytes);
        clients.retain(|client| client.try_send((kind, bytes.clone())).is_ok());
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
    fn builder(&self, id: &str, first: First) -> Result<ContainerBuilder> {
        ContainerBuilder::new(id.to_string(), SyscallType::default())
            .with_executor(first)
            .with_root_path(&self.config.library_root)
            .map_err(library)
    }

    /// Makes a container. What was begun is undone if it fails.
    pub(super) fn create(self: &Rc<Self>, wish: Create) -> Result<()> {
        if self.containers.borrow().contains_key(&wish.id) {
            return Err(Error::State(format!("container {} exists", wish.id)));
        }
        let (id, bundle, cgroup) = (wish.id.clone(), wish.bundle.clone(), wish.cgroup.clone());
        let log_offset = fs::metadata(&self.config.log).map_or(0, |log| log.len());
        let made = self
            .create_mounted(wish)
            .map_err(|error| mount_error::explain(error, &self.config.log, log_offset));
        if made.is_err() {
            mounts::unmount_below(&bundle)?;
            if let Err(error) = self.cgroups.remove(&cgroup) {
                tracing::warn!(
                    cgroup,
                    error = error.chain(),
                    "the cgroup of a container that was not made stays"
                );
            }
        }
        match made {
            Err(Error::Shim(why)) => mount_error::record_start_error(id, &bundle, &why),
            made => made,
        }
    }

    fn create_mounted(self: &Rc<Self>, wish: Create) -> Result<()> {
        let users = self.config.users.as_ref();
        wish.overlay.mount_in_place(users)?;
        refuse_linked_devices(&wish.overlay.target)?;
        wish.images.iter().try_for_each(|image| image.mount_in_place(users))?;
        if let Some(users) = users {
            wish.volumes.iter().try_for_each(|volume| volume.mount(users))?;
        }
        let log = wish.log.clone().map(Log::open).transpose()?;
        let stdio = Stdio::prepare(wish.tty, wish.stdin, wish.bundle.join("console.sock"))?;
        let plan = self.plan(&wish)?;
        let (filter, Plan { first, mut document, answer, has_successor }) = (plan.filter(), plan);
        let answer = Stream::new(answer)?;
        procfs::check_mounts(&wish.overlay.target, &document)?;
        let guard = RootGuard::add(&wish.overlay.target, &mut document)?;
        let bundle = wish.bundle.join("library");
        files::create_private_dir(&bundle)?;
        files::write_json(&bundle.join("config.json"), &document)?;
        self.cgroups.create_with_devices(&wish.cgroup, &document["linux"]["resources"]["devices"])?;
        if users.is_some() {
            // Were it made below, it would belong to the container's root, who could change its own limits.
            self.cgroups.create(&wish.cgroup)?;
        }
        // The library makes mount points, devices and links.
        let owner = users.map(|users| Owner::become_root_of(users.ids)).transpose()?;
        make_directory(&wish.overlay.target, &wish.working_directory);
        make_link_targets(&wish.overlay.target, &document);
        let (library, ends) = stdio.build(self.builder(&wish.id, first)?, |builder| {
            builder.as_init(&bundle).with_systemd(false).with_detach(true).build()
        })?;
        drop((owner, guard));
        // The container has copies of its own.
        wish.volumes.iter().try_for_each(|volume| mounts::unmount(&volume.place))?;
        let pid =
            library.pid().ok_or_else(|| Error::Shim("the container has no first process".into()))?.as_raw();
        let process = self.hold(pid).ok_or_else(|| Error::Shim("the first process is gone".into()))?;
        adjust_oom_score(pid, wish.oom_score_adj);
        let state = State::new(wish.id.clone(), Phase::Created, pid);
        let container = Rc::new(Container {
            state: RefCell::new(state),
            process: RefCell::new(Rc::new(process)),
            stdin: RefCell::new(ends.stdin),
            log: RefCell::new(log),
            clients: RefCell::default(),
            outputs: Cell::new(ends.outputs.len()),
            drained: Notify::new(),
            ended: Notify::new(),
            begun: Notify::new(),
            filter,
            is_becoming_program: Cell::new(false),
            has_successor,
            wish,
        });
        for (source, stream) in ends.outputs {
            tokio::task::spawn_local(container.clone().pump(source, stream));
        }
        tokio::task::spawn_local(self.clone().follow(container.clone(), answer, self.exit_of(pid)));
        container.change(self, |_| {});
        self.containers.borrow_mut().insert(container.wish.id.clone(), container);
        Ok(())
    }

    fn plan(&self, wish: &Create) -> Result<Plan> {
        let mut document = files::read_json(&wish.bundle.join("config.json"))?;
        let (root, label) = (&wish.overlay.target, wish.overlay.label.as_deref());
        anonymous_volumes::add(&wish.anonymous_volumes, root, label, &mut document)?;
        Plan::of(document, self.config.users.as_ref(), |namespace| {
            let pod = self.pause_pid.map(|pid| PathBuf::from(format!("/proc/{pid}/ns/pid")));
            if pod.as_deref() == Some(namespace) {
                return Ok(self.config.procfs.clone());
            }
            let target = wish.bundle.join("proc");
            let pid = namespace.iter().nth(2).unwrap_or_default().to_string_lossy();
            // The container that is to be looked at may have ended, and its number may be that of any process.
            let runs = |other: &Rc<Container>| {
                let state = other.state();
                state.phase == Phase::Running && state.pid.to_string() == pid && self.is_child(state.pid)
            };
            if !self.containers.borrow().values().any(runs) {
                return Err(Error::State(format!("no container of this pod has the process {pid}")));
            }
            procfs::show(&self.config.command, &pid, &target)?;
            Ok(target)
        })
    }

    /// The program runs as this process.
    fn begin(&self, container: &Container, pid: i32) {
        container.change(self, |state| {
            state.pid = pid;
            state.phase = Phase::Running;
            state.started_ns = now_ns();
        });
        container.begun.notify_one();
    }

    /// Waits for the end of the program. Answers the exit code, and why the program never ran if that is so.
    async fn run(
        &self,
        container: &Container,
        answer: Stream,
        exit: oneshot::Receiver<i32>,
    ) -> (i32, Option<String>) {
        let answer = Answer::receive(answer).await;
        if answer == Answer::Nothing && container.is_becoming_program.get() {
            self.begin(container, container.state().pid);
        }
        let exit_code = exit.await.unwrap_or(UNKNOWN_EXIT_CODE);
        match answer {
            // It has become our child with the end of the library's process.
            Answer::Successor(pid) if self.is_child(pid) => {
                if let Some(process) = self.hold(pid) {
                    container.process.replace(Rc::new(process));
                }
                let exit = self.exit_of(pid);
                self.begin(container, pid);
                (exit.await.unwrap_or(UNKNOWN_EXIT_CODE), None)
            }
            Answer::Successor(_) | Answer::Nothing => (exit_code, None),
            Answer::Failed(why) => (exit_code, Some(format!("unable to start container process: {why}"))),
        }
    }

    /// Waits for the end of the first process, then for its last output, then says so.
    async fn follow(self: Rc<Self>, container: Rc<Container>, answer: Stream, exit: oneshot::Receiver<i32>) {
        let (exit_code, start_error) = self.run(&container, answer, exit).await;
        let finished_ns = now_ns();
        let oom_killed = exit_code != 0 && self.cgroups.was_oom_killed(&container.wish.cgroup);
        // With a process namespace of its own nothing is left; in a shared one something may be.
        self.cgroups.kill(&container.wish.cgroup);
        if let Err(error) = self.cgroups.lift_quota(&container.wish.cgroup) {
            tracing::warn!(%error, "a container that ended keeps its CPU quota");
        }
        if container.outputs.get() > 0 {
            // Whoever still holds a pipe is no longer this container.
            let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, container.drained.notified()).await;
        }
        container.stdin.borrow_mut().take();
        container.clients.borrow_mut().clear();
        container.change(&self, |state| {
            state.phase = Phase::Exited;
            // A program that could not be run has begun and ended.
            state.started_ns = if state.started_ns == 0 { finished_ns } else { state.started_ns };
            state.finished_ns = finished_ns;
            state.exit_code = exit_code;
            state.oom_killed = oom_killed;
            state.start_error = start_error;
        });
        container.begun.notify_one();
        container.ended.notify_waiters();
    }

    /// Runs the program of a container. If there is none to run, the container has ended when the error is answered.
    pub(super) async fn start(&self, id: &str) -> Result<()> {
        let container = self.container(id)?;
        if container.state().phase != Phase::Created {
            return Err(Error::State(format!("container {id} was started before")));
        }
        let mut library_container = Library::load(self.config.library_root.join(id)).map_err(library)?;
        let _starting = self.begin_start();
        library_container.start().map_err(library)?;
        container.is_becoming_program.set(!container.has_successor);
        // It has told the container to begin. Everybody who gets at the file could connect to it.
        files::remove_all(&self.config.library_root.join(id).join("notify.sock"))?;
        let begun = tokio::time::timeout(EXEC_START_TIMEOUT, container.begun.notified()).await;
        begun.map_err(|_| Error::Timeout(format!("container {id} does not begin")))?;
        container.state().start_error.map_or(Ok(()), |why| Err(Error::Shim(why)))
    }

    /// Sends a signal to the first process.
    pub(super) fn kill(&self, id: &str, signal: i32) -> Result<()> {
        let container = self.container(id)?;
        container.signal(signal)?;
        if signal == nix::sys::signal::Signal::SIGKILL as i32 {
            self.cgroups.thaw(&container.wish.cgroup);
        }
        Ok(())
    }

    /// Kills a container and removes what is left of it in the kernel. That it is unknown is success.
    pub(super) async fn delete(&self, id: &str) -> Result<()> {
        let Ok(container) = self.container(id) else { return Ok(()) };
        container.signal(nix::sys::signal::Signal::SIGKILL as i32)?;
        self.cgroups.thaw(&container.wish.cgroup);
        tokio::time::timeout(KILL_TIMEOUT, container.wait())
            .await
            .map_err(|_| Error::Timeout(format!("container {id} does not die")))?;
        let state = self.config.library_root.join(id);
        if state.exists() {
            let mut library_container = Library::load(state.clone()).map_err(library)?;
            if let Err(error) = library_container.delete(true) {
                tracing::warn!(id, error = chain(&error), "the library left something behind");
                files::remove_all(&state)?;
            }
        }
        remove_cgroup(self, &container.wish.cgroup).await?;
        mounts::unmount_below(&container.wish.bundle)?;
        self.containers.borrow_mut().remove(id);
        Ok(())
    }
}

/// Processes that were just killed keep their cgroup busy for a moment.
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

/// Sets a process's score for the out-of-memory killer. A host may refuse to lower it below our own; then our own is
/// as low as it gets, and that is no error.
pub fn adjust_oom_score(pid: i32, wish: i32) {
    let path = format!("/proc/{pid}/oom_score_adj");
    let wish = wish.clamp(-1000, 1000);
    if fs::write(&path, wish.to_string()).is_ok() {
        return;
    }
    let own =
        fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|text| text.trim().parse::<i32>().ok());
    if let Err(error) = fs::write(&path, wish.max(own.unwrap_or(0)).to_string()) {
        tracing::warn!(pid, %error, "leaving the OOM score as it is");
    }
}

/// The container library makes links in `/dev`, and deletes one there, by names that are the host's. Were `/dev` itself a link of the image, that would
/// happen wherever on the host it leads.
fn refuse_linked_devices(root: &Path) -> Result<()> {
    let path = root.join("dev");
    match fs::symlink_metadata(&path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(Error::Image("/dev of the image is no directory".into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("looking at", path)(error)),
    }
}

/// Creates the mount points behind dangling links of the image, which the library cannot. If this fails, the mount reports the error.
fn make_link_targets(root: &Path, document: &serde_json::Value) {
    use rustix::fs::{Mode, OFlags, ResolveFlags};
    for mount in document["mounts"].as_array().into_iter().flatten().filter(|mount| mount["type"] == "bind") {
        let destination = mount["destination"].as_str().unwrap_or_default();
        let Ok(target) = anonymous_volumes::resolve(root, destination) else { continue };
        if Path::new("/").join(&target) == Path::new(destination) {
            continue;
        }
        if mount["source"].as_str().is_some_and(|source| Path::new(source).is_dir()) {
            make_directory(root, &target.to_string_lossy());
        } else if let (Some(parent), Ok(opened)) = (target.parent(), fs::File::open(root)) {
            make_directory(root, &parent.to_string_lossy());
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
            let _ = rustix::fs::openat2(&opened, &target, flags, Mode::from_raw_mode(0o644), resolve);
        }
    }
}

/// The working directory must exist; images may name one that does not. Links in the image cannot lead out of it.
pub fn make_directory(root: &Path, directory: &str) {
    use rustix::fs::{Mode, OFlags, ResolveFlags};
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let Ok(root) = rustix::fs::open(root, flags, Mode::empty()) else { return };
    let mut walked = PathBuf::from(".");
    for part in
        Path::new(directory).components().filter(|part| matches!(part, std::path::Component::Normal(_)))
    {
        let Ok(parent) = rustix::fs::openat2(&root, &walked, flags, Mode::empty(), resolve) else { return };
        // It usually exists; if it cannot be made, starting the program says why.
        let _ = rustix::fs::mkdirat(&parent, part.as_os_str(), Mode::from_raw_mode(0o755));
        walked.push(part);
    }
}
