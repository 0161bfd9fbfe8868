//! The init process of a container.
//!
//! This module performs the final steps before the container's command runs.
//!
//! libcontainer sets up the cgroup, namespaces, mounts, root and terminal. It could also drop privileges, but
//! it cannot install the seccomp filter partway through doing so, as [`Process::drop_privileges`] does.
//! libcontainer is therefore given a spec for an unrestricted root user, and our executor drops the
//! privileges.
//!
//! Joining an existing PID namespace (the pod's, or that of an ephemeral container's target) needs more care.
//! Processes there can inspect each other, and libcontainer's init process has host files open during setup.
//! That process therefore stays outside:
//!
//! ```text
//! shim ──libcontainer──▶ process in the host PID namespace: mounts, root, terminal ... waits for the start
//!                       └─ then: joins the namespace, closes all files, drops privileges ──starts──▶ the command
//! ```
//!
//! The command's PID is sent to the shim through a pipe, and the command is reparented to the shim. A
//! namespace's `/proc` can only be mounted from inside, so it is bind-mounted: either from a mount that the
//! pause process created before any container joined, or from the target container ([`super::procfs`]).

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use libcontainer::oci_spec::runtime::{self as oci, LinuxNamespaceType, Spec, User};
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::LinkNameSpaceType;

use super::container::create_directory;
use super::io::pipe;
use super::labels::Transition;
use super::overmounts::Overmounts;
use super::process::{Filtering, Process, close_all_but};
use super::start_outcome::StartOutcome;
use super::users::UserNamespaceHandle;
use crate::error::{Error, Result};
use crate::seccomp::Filter;
use crate::spec::mounts::bind;
use crate::sys::namespaces::Users;

/// The exit code of a container whose command cannot be executed, as in other runtimes.
pub const NOT_STARTED: i32 = 128;

/// The executor that libcontainer calls after setup to run the container's command.
#[derive(Clone)]
pub struct InitExecutor {
    process: Process,
    transition: Option<Rc<Transition>>,
    filter: Option<Filter>,
    has_terminal: bool,
    /// Whether any container of the pod can have `CAP_SYS_PTRACE`.
    pub has_tracer: bool,
    overmounts: Rc<Overmounts>,
    /// Whether a volume propagates to the host. As in runc, all mounts are then shared, in new peer groups.
    shares_mounts: bool,
    users: Option<Rc<UserNamespaceHandle>>,
    /// The existing PID namespace to join, if any.
    joining: Option<Rc<OwnedFd>>,
    /// The pipe for reporting the start outcome to the shim.
    outcome: Rc<OwnedFd>,
}

/// The inputs for creating a container with libcontainer.
pub struct Plan {
    /// The executor for libcontainer.
    pub first: InitExecutor,
    /// The OCI spec for libcontainer.
    pub document: Spec,
    /// The pipe from which to read the [`StartOutcome`].
    pub outcome: OwnedFd,
    /// Whether the command will run in a child of libcontainer's init process.
    pub has_successor: bool,
    /// Whether the container can have `CAP_SYS_PTRACE`.
    pub may_trace: bool,
    /// The namespaces that the container shares with the host.
    pub host_namespaces: Vec<LinuxNamespaceType>,
}

impl Plan {
    /// Builds the plan for an OCI spec. `proc_of` takes the path of a PID namespace, mounts its `/proc`, and
    /// returns the mount point.
    pub fn of(
        mut document: Spec,
        users: Option<&Users>,
        proc_of: impl FnOnce(&Path) -> Result<PathBuf>,
    ) -> Result<Self> {
        let incomplete = || Error::Invalid("the OCI spec has no process or no Linux section".into());
        let process = document.process_mut().as_mut().ok_or_else(incomplete)?;
        let process = Process(unrestrict(process));
        let transition = process.transition()?.map(Rc::new);
        let has_terminal = process.0.terminal() == Some(true);
        let linux = document.linux_mut().as_mut().ok_or_else(incomplete)?;
        let profile = linux.seccomp_mut().take();
        let filter = profile.as_ref().map(|profile| process.compile(profile)).transpose()?;
        let namespaces = linux.namespaces_mut().get_or_insert_default();
        let host_namespaces = super::enter::host_namespaces(namespaces);
        let joined = namespaces
            .extract_if(.., |namespace| {
                namespace.typ() == LinuxNamespaceType::Pid && namespace.path().is_some()
            })
            .find_map(|namespace| namespace.path().clone());
        let options = document.mounts().iter().flatten().filter_map(|mount| mount.options().as_ref());
        let shares_mounts = options.flatten().any(|option| option == "rshared");
        let overmounts = Rc::new(Overmounts::take_from(&mut document)?);
        let users = users.map(|users| UserNamespaceHandle::open(users, true)).transpose()?.map(Rc::new);
        let mut joining = None;
        if let Some(path) = &joined {
            let procfs = proc_of(path)?;
            joining = Some(Rc::new(File::open(path).map_err(Error::file("opening", path))?.into()));
            let mounts = document.mounts_mut().iter_mut().flatten();
            for mount in mounts.filter(|mount| mount.typ().as_deref() == Some("proc")) {
                *mount =
                    bind(mount.destination(), &procfs, &["rbind", "rprivate", "nosuid", "noexec", "nodev"]);
            }
        }
        let (read, write) = pipe()?;
        Ok(Self {
            may_trace: process.may_trace(),
            first: InitExecutor {
                process,
                transition,
                filter,
                has_terminal,
                has_tracer: true,
                overmounts,
                shares_mounts,
                users,
                joining,
                outcome: Rc::new(write),
            },
            document,
            outcome: read,
            has_successor: joined.is_some(),
            host_namespaces,
        })
    }

    /// Returns the seccomp filter for exec processes in this container.
    pub fn filter(&self) -> Option<Filter> {
        self.first.filter.clone()
    }
}

/// Rewrites a process spec to run as unrestricted root, and returns the original.
fn unrestrict(process: &mut oci::Process) -> oci::Process {
    let original = process.clone();
    process.set_user(User::default()).set_capabilities(None).set_no_new_privileges(None);
    process.set_apparmor_profile(None).set_selinux_label(None);
    // Use `/` here. Otherwise libcontainer would enter the untrusted working directory with full privileges
    // while host files are open.
    process.set_cwd("/".into());
    // libcontainer panics on a variable that it cannot set, so leave those to the executor, which reports
    // them. Without `HOME`, libcontainer would read the image's user database with full privileges.
    let variables = process.env_mut().get_or_insert_default();
    variables.retain(|text| text.find('=').is_some_and(|at| at > 0) && !text.contains('\0'));
    variables.insert(0, "HOME=/".into());
    original
}

impl Executor for InitExecutor {
    fn exec(&self, _: &Spec) -> std::result::Result<(), ExecutorError> {
        let labelled = self.transition.as_deref().map_or(Ok(()), Transition::request);
        let mut executor = self.clone();
        super::home::add(&mut executor.process.0);
        let started = labelled.and_then(|()| match &self.joining {
            None => executor.run(),
            Some(namespace) => executor.start_inside(namespace),
        });
        let code = match started {
            Ok(()) => 0,
            Err(error) => {
                // Report the error to the shim. The seccomp filter may deny this write, in which case the
                // shim gets only the exit code.
                let _ = StartOutcome::Failed(error.chain()).send(&self.outcome);
                eprintln!("{}", error.chain());
                NOT_STARTED
            }
        };
        std::process::exit(code);
    }

    /// Finishes the mounts. libcontainer calls this inside the new root before reporting the container as
    /// created, so incomplete mounts are never visible.
    fn validate(&self, _: &Spec) -> std::result::Result<(), ExecutorValidationError> {
        self.finish_mounts().map_err(|error| ExecutorValidationError::ArgValidationError(error.chain()))?;
        // Create the working directory again, because a volume may hide the one that the shim created in the
        // image.
        create_directory(Path::new("/"), &self.process.0.cwd().to_string_lossy());
        Ok(())
    }
}

impl InitExecutor {
    /// Attaches the remaining mounts, and corrects the details in which libcontainer differs from runc.
    fn finish_mounts(&self) -> Result<()> {
        make_null_input_writable()?;
        // `/dev` is still the runtime's tmpfs. The link exists only if the kernel has `/proc/kcore`, and a
        // volume may have taken its place.
        let _ = renameat_with(CWD, "/dev/kcore", CWD, "/dev/core", RenameFlags::NOREPLACE);
        let propagate = |how| mount_change("/", how).map_err(Error::system("setting the root's propagation"));
        propagate(MountPropagationFlags::PRIVATE)?;
        self.overmounts.apply()?;
        if self.shares_mounts {
            propagate(MountPropagationFlags::SHARED | MountPropagationFlags::REC)?;
        }
        Ok(())
    }

    /// Executes the container's command. Returns only on failure.
    fn run(&self) -> Result<()> {
        let filtering = self.filter.clone().map(Filtering::BeforeExec);
        self.close_files_and_drop_privileges(filtering.as_ref())?;
        let execute = self.process.prepare(filtering)?;
        Err(self.process.not_started(&execute()))
    }

    fn start_inside(&self, namespace: &OwnedFd) -> Result<()> {
        // Joining a PID namespace affects only child processes.
        rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ProcessID))
            .map_err(Error::system("entering the PID namespace"))?;
        if self.has_terminal {
            detach_terminal()?;
        }
        let filtering = self.filter.clone().map(|filter| self.process.assign_filter(filter, self.has_tracer));
        self.close_files_and_drop_privileges(filtering.as_ref())?;
        let pid = self.process.start(self.has_terminal, filtering)?;
        StartOutcome::Successor(pid.cast_signed())
            .send(&self.outcome)
            .map_err(Error::system("replying to the shim"))
    }

    fn close_files_and_drop_privileges(&self, filtering: Option<&Filtering>) -> Result<()> {
        // libcontainer only marks its descriptors close-on-exec, so close them now.
        let users = self.users.as_deref();
        let kept: Vec<_> =
            users.map(UserNamespaceHandle::file).into_iter().chain([self.outcome.as_fd()]).collect();
        close_all_but(&kept)?;
        self.process.drop_privileges(filtering, users)
    }
}

/// Reopens stdin for reading and writing if it is `/dev/null`, which libcontainer opens read-only. A daemon
/// may duplicate it to discard its output.
fn make_null_input_writable() -> Result<()> {
    let status = rustix::fs::fstat(std::io::stdin()).map_err(Error::system("inspecting stdin"))?;
    if status.st_rdev != rustix::fs::makedev(1, 3) {
        return Ok(());
    }
    let null = File::options().read(true).write(true).open("/dev/null");
    let null = null.map_err(Error::file("opening", "/dev/null"))?;
    nix::unistd::dup2_stdin(null).map_err(Error::system("redirecting stdin"))
}

/// Detaches from the controlling terminal, so that the command's session can acquire it.
#[expect(unsafe_code, reason = "no safe wrapper exists for this call")]
fn detach_terminal() -> Result<()> {
    // Detaching sends SIGHUP to the session, which would terminate this process.
    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) }.map_err(Error::system("ignoring a signal"))?;
    // SAFETY: the call takes no argument.
    let left = unsafe { libc::ioctl(0, libc::TIOCNOTTY) };
    nix::errno::Errno::result(left).map(|_| ()).map_err(Error::system("detaching from the terminal"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document(pid: Value) -> Spec {
        let document = json!({
            "process": {"args": ["sleep", "1"], "cwd": "/", "user": {"uid": 7, "gid": 8, "additionalGids": [9]},
                "capabilities": {"bounding": []}, "noNewPrivileges": true, "terminal": false, "apparmorProfile": "web"},
            "mounts": [{"destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid"]},
                {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]}],
            "linux": {"namespaces": [{"type": "mount"}, pid],
                "seccomp": {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": []}},
        });
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn the_libcontainer_spec_omits_privileges_and_seccomp() {
        let plan = Plan::of(document(json!({"type": "pid"})), None, |_| panic!("it has its own")).unwrap();
        let rewritten = json!(plan.document);
        assert_eq!(
            rewritten["process"],
            json!({"args": ["sleep", "1"], "cwd": "/", "env": ["HOME=/"], "user": {"uid": 0, "gid": 0},
                "terminal": false})
        );
        assert_eq!(rewritten["linux"], json!({"namespaces": [{"type": "mount"}, {"type": "pid"}]}));
        assert_eq!(rewritten["mounts"][0]["type"], "proc");
        assert!(plan.filter().is_some() && plan.first.transition.is_some() && !plan.has_successor);
    }

    #[test]
    fn only_the_command_joins_an_existing_pid_namespace() {
        let theirs = "/proc/self/ns/pid";
        let plan = Plan::of(document(json!({"type": "pid", "path": theirs})), None, |path| {
            assert_eq!(path, Path::new(theirs));
            Ok("/pods/x/proc".into())
        });
        let plan = plan.unwrap();
        let rewritten = json!(plan.document);
        assert_eq!(rewritten["linux"]["namespaces"], json!([{"type": "mount"}]));
        let mounts = &rewritten["mounts"];
        assert_eq!((&mounts[0]["type"], &mounts[0]["source"]), (&json!("bind"), &json!("/pods/x/proc")));
        assert_eq!(mounts[1]["type"], "sysfs");
        assert!(plan.has_successor && plan.first.joining.is_some());
        assert!(!plan.host_namespaces.contains(&LinuxNamespaceType::Pid));
    }
}
