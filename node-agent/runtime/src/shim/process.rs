//! Applies a container's user, capabilities and seccomp filter to a process. Shared by init processes, execs,
//! probes and hooks.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use libcontainer::oci_spec::runtime::{self as oci, LinuxCapabilities, User};
use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::SigSet;
use nix::unistd::{getgroups, getresgid, getresuid};
use rustix::process::{Gid, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};

use super::labels::Transition;
use super::program::Program;
use super::users::UserNamespaceHandle;
use crate::error::{Error, Result};
use crate::seccomp::{Filter, Profile, default_profile, protect_quotas};
use crate::spec::capabilities;

/// An OCI process spec that the shim applies.
#[derive(Clone, Debug)]
pub struct Process(pub oci::Process);

/// When a seccomp filter is installed.
#[derive(Debug)]
pub enum Filtering {
    /// By [`Process::drop_privileges`].
    Now(Filter),
    /// By the function that [`Process::prepare`] returns.
    BeforeExec(Filter),
}

impl Process {
    /// Compiles the container's seccomp profile.
    pub fn compile(&self, profile: &Profile) -> Result<Filter> {
        let bounding = self.0.capabilities().as_ref().and_then(|sets| sets.bounding().clone());
        let mut filter = Filter::of(profile)?;
        let default = default_profile(&bounding.unwrap_or_default());
        filter.allows_spawn =
            *profile == default || [None, Some(default)].map(protect_quotas).contains(profile);
        Ok(filter)
    }

    /// Prepares the AppArmor and SELinux transition, if any. The host's `/proc` must still be mounted.
    pub fn transition(&self) -> Result<Option<Transition>> {
        Transition::open(&self.0, Path::new("/proc"))
    }

    /// Whether the process has or can gain `CAP_SYS_PTRACE`, with which it can read the memory of a
    /// non-dumpable process.
    pub fn may_trace(&self) -> bool {
        let (bounding, sets, ambient) = self.capabilities();
        (bounding | sets.effective | sets.permitted | sets.inheritable | ambient)
            .contains(CapabilitySet::SYS_PTRACE)
    }

    /// Returns the bounding set, the sets for `capset(2)`, and the ambient set. A missing set is empty.
    fn capabilities(&self) -> (CapabilitySet, CapabilitySets, CapabilitySet) {
        let set = |of: fn(&LinuxCapabilities) -> &Option<oci::Capabilities>| {
            self.0.capabilities().as_ref().map(of).map_or(CapabilitySet::empty(), capabilities::from_oci)
        };
        let sets = CapabilitySets {
            effective: set(LinuxCapabilities::effective),
            permitted: set(LinuxCapabilities::permitted),
            inheritable: set(LinuxCapabilities::inheritable),
        };
        (set(LinuxCapabilities::bounding), sets, set(LinuxCapabilities::ambient))
    }

    /// Drops this process's privileges to those of the container. `users` is the pod's user namespace, if it
    /// has one.
    ///
    /// The seccomp filter is installed as late as possible. If `no_new_privileges` is set, installing the
    /// filter is the last step. Otherwise the installation requires `CAP_SYS_ADMIN`, so capabilities are
    /// dropped afterward. With [`Filtering::BeforeExec`], [`Self::prepare`] drops that capability.
    pub fn drop_privileges(
        &self,
        filtering: Option<&Filtering>,
        users: Option<&UserNamespaceHandle>,
    ) -> Result<()> {
        fn failed(error: rustix::io::Errno) -> Error {
            Error::system("switching to the container's user")(error)
        }
        let (user, no_new_privileges) = (self.0.user(), self.0.no_new_privileges() == Some(true));
        let (bounding, mut sets, ambient) = self.capabilities();
        let filter = match filtering {
            Some(Filtering::Now(filter)) => Some(filter),
            Some(Filtering::BeforeExec(_)) if !no_new_privileges => {
                sets.effective |= CapabilitySet::SYS_ADMIN;
                sets.permitted |= CapabilitySet::SYS_ADMIN;
                None
            }
            Some(Filtering::BeforeExec(_)) | None => None,
        };
        make_non_dumpable()?;
        new_session_keyring()?;
        reset_signals()?;
        let (uid, gid) = (Uid::from_raw(user.uid()), Gid::from_raw(user.gid()));
        let (stdin, stdout, stderr) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
        for stream in [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()] {
            own(stream, self.user_on_host(users));
        }
        users.map_or(Ok(()), UserNamespaceHandle::enter)?;
        bound_capabilities(bounding)?;
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(user.umask().unwrap_or(0o022)));
        // Try to enter the working directory as root first, and as the container's user if that fails. Root
        // can enter directories that the user cannot, but on some network file systems only the user has
        // access.
        let entered = enter_directory(self.0.cwd());
        let groups: Vec<Gid> =
            user.additional_gids().iter().flatten().map(|gid| Gid::from_raw(*gid)).collect();
        rustix::thread::set_thread_groups(&groups).map_err(failed)?;
        rustix::thread::set_keep_capabilities(true).map_err(failed)?;
        rustix::thread::set_thread_res_gid(gid, gid, gid).map_err(failed)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid).map_err(failed)?;
        rustix::thread::set_keep_capabilities(false).map_err(failed)?;
        verify(user)?;
        // Changing IDs resets the flag to the host's `fs.suid_dumpable`.
        make_non_dumpable()?;
        if let Some(filter) = filter.filter(|_| !no_new_privileges) {
            let kept = rustix::thread::capabilities(None).map_err(failed)?;
            let raised = CapabilitySets { effective: kept.permitted, ..kept };
            rustix::thread::set_capabilities(None, raised).map_err(failed)?;
            filter.install()?;
        }
        rustix::thread::set_capabilities(None, sets).map_err(failed)?;
        for capability in ambient.iter() {
            rustix::thread::configure_capability_in_ambient_set(capability, true).map_err(failed)?;
        }
        if entered.is_err() {
            enter_directory(self.0.cwd())?;
        }
        if no_new_privileges {
            rustix::thread::set_no_new_privs(true).map_err(failed)?;
            filter.map_or(Ok(()), Filter::install)?;
        }
        Ok(())
    }

    /// Decides when to install the filter of a command that runs in a child process.
    ///
    /// A strict profile denies the system calls that start a child, so the child installs the filter, as in
    /// runc. Until then it is visible in the pod, and without `no_new_privileges` it has `CAP_SYS_ADMIN`. It
    /// is non-dumpable, so only a tracer could exploit that. A pod with a tracer therefore never takes this
    /// path, and the default profile never keeps the capability. A tracer that is added to the pod later
    /// could still reach a child that was stopped at this point.
    pub fn assign_filter(&self, filter: Filter, has_tracer: bool) -> Filtering {
        if has_tracer || (filter.allows_spawn && self.0.no_new_privileges() != Some(true)) {
            Filtering::Now(filter)
        } else {
            Filtering::BeforeExec(filter)
        }
    }

    /// Returns the process's UID as seen from the host.
    fn user_on_host(&self, users: Option<&UserNamespaceHandle>) -> Uid {
        let uid = Uid::from_raw(self.0.user().uid());
        users.map_or(uid, |users| users.on_host(uid))
    }

    /// Spawns the command in a new session and returns its PID. Exec failures are returned too, because
    /// `spawn` waits for the exec. `has_terminal` indicates that stdin is a terminal.
    #[expect(unsafe_code, reason = "a few system calls between fork and exec, in a process without threads")]
    pub fn start(&self, has_terminal: bool, filtering: Option<Filtering>) -> Result<u32> {
        let execute = self.prepare(filtering)?;
        let begin = move || -> std::io::Result<()> {
            // Start a new session, so that terminal signals reach only this process and its children.
            rustix::process::setsid()?;
            if has_terminal {
                // SAFETY: the standard input is open, and stays open.
                rustix::process::ioctl_tiocsctty(unsafe { BorrowedFd::borrow_raw(0) })?;
            }
            Err(execute())
        };
        // `begin` never succeeds, so this name is not used.
        let mut command = Command::new("/");
        // SAFETY: this process has one thread, so the child inherits no held lock.
        unsafe { command.pre_exec(begin) };
        command.spawn().map(|child| child.id()).map_err(|error| self.not_started(&error))
    }

    /// Finds the command, and returns a function that installs a pending filter and executes the command.
    /// That function returns only on failure.
    pub fn prepare(&self, filtering: Option<Filtering>) -> Result<impl Fn() -> std::io::Error + use<>> {
        let (_, sets, _) = self.capabilities();
        let has_extra_capability = self.0.no_new_privileges() != Some(true);
        let program = Program::of(&self.0)?;
        Ok(move || {
            if let Some(Filtering::BeforeExec(filter)) = &filtering {
                // A child can pass only an error number to its parent.
                if filter.install().is_err() {
                    return std::io::Error::last_os_error();
                }
                if has_extra_capability && let Err(error) = rustix::thread::set_capabilities(None, sets) {
                    return error.into();
                }
            }
            program.execute()
        })
    }

    /// Formats an exec failure with the same wording as other runtimes.
    pub fn not_started(&self, error: &std::io::Error) -> Error {
        let program = self.0.args().iter().flatten().next().map_or("", String::as_str);
        Error::Shim(format!("exec: {program:?}: {error}"))
    }
}

/// Verifies this thread's user and group IDs, because an ID change can succeed without taking effect.
fn verify(user: &User) -> Result<()> {
    let failed = || Error::system("verifying the container's user");
    let (uids, gids) = (getresuid().map_err(failed())?, getresgid().map_err(failed())?);
    let groups: BTreeSet<u32> = getgroups().map_err(failed())?.iter().map(|gid| gid.as_raw()).collect();
    if [uids.real, uids.effective, uids.saved].iter().all(|uid| uid.as_raw() == user.uid())
        && [gids.real, gids.effective, gids.saved].iter().all(|gid| gid.as_raw() == user.gid())
        && groups == user.additional_gids().iter().flatten().copied().collect::<BTreeSet<u32>>()
    {
        return Ok(());
    }
    Err(Error::State(format!("the process did not become user {} with group {}", user.uid(), user.gid())))
}

/// Keeps container processes with the same UID from inspecting this process, which holds host memory and the
/// host binary until exec.
fn make_non_dumpable() -> Result<()> {
    nix::sys::prctl::set_dumpable(false).map_err(Error::system("making the process non-dumpable"))
}

/// Unblocks all signals and restores their default actions, because exec preserves ignored and blocked
/// signals. For example, a shell ignores SIGQUIT in background jobs, and glibc's `posix_spawn` leaves signals
/// 32 and 33 ignored.
#[expect(unsafe_code, reason = "glibc's sigaction refuses its internal signals")]
fn reset_signals() -> Result<()> {
    SigSet::empty().thread_set_mask().map_err(Error::system("unblocking signals"))?;
    let (action, old) = ([0_u64; 4], std::ptr::null_mut::<u64>());
    let numbers = (1..=64).filter(|number| ![libc::SIGKILL, libc::SIGSTOP].contains(number));
    for number in numbers.map(libc::c_long::from) {
        // SAFETY: `action` is as large as the kernel's `sigaction`, in which zeros mean SIG_DFL. No other
        // thread needs these signals.
        let result =
            unsafe { libc::syscall(libc::SYS_rt_sigaction, number, action.as_ptr(), old, size_of::<u64>()) };
        Errno::result(result).map_err(Error::system("resetting signal actions"))?;
    }
    Ok(())
}

/// Changes to an untrusted working directory and verifies that it is inside the container. The path could be
/// a `/proc` magic link to another process's directory, which this still-privileged process would follow out
/// of the container.
fn enter_directory(path: &Path) -> Result<()> {
    std::env::set_current_dir(path).map_err(Error::file("entering", path))?;
    // Use the raw system call, because libc falls back to other methods if the directory is unreachable.
    let found =
        rustix::process::getcwd(Vec::new()).map_err(Error::system("reading the working directory"))?;
    if found.to_bytes().starts_with(b"/") {
        return Ok(());
    }
    Err(Error::Invalid(format!("the working directory {path:?} is outside of the container")))
}

/// Joins a new, empty session keyring, so that the container does not inherit the runtime's keys.
#[expect(unsafe_code, reason = "no safe wrapper exists for this call")]
fn new_session_keyring() -> Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_int = 1;
    // SAFETY: with a null name, the call reads no memory.
    let joined = unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
    match Errno::result(joined) {
        // If keyrings are unsupported or blocked by an outer seccomp filter, the container cannot use them
        // either.
        Ok(_) | Err(Errno::ENOSYS | Errno::EPERM) => Ok(()),
        Err(error) => Err(Error::system("creating a session keyring")(error)),
    }
}

/// Closes all descriptors except the standard streams and `kept`. Close-on-exec is not enough: open files are
/// reachable through `/proc`, and a child would expose them until it execs.
#[expect(unsafe_code, reason = "closes descriptors owned elsewhere, which this process never uses again")]
pub fn close_all_but(kept: &[BorrowedFd<'_>]) -> Result<()> {
    let mut kept: Vec<u32> = kept.iter().map(|kept| kept.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut first = 3;
    for end in kept.into_iter().chain([u32::MAX]) {
        if first < end {
            // SAFETY: the owners of these descriptors never run again, and the process exits or execs without
            // dropping them.
            let closed = unsafe { libc::syscall(libc::SYS_close_range, first, end - 1, 0) };
            Errno::result(closed).map_err(Error::system("closing files"))?;
        }
        first = end.saturating_add(1);
    }
    Ok(())
}

/// Changes a stream's owner to the container's user, so that programs can reopen `/dev/stdout`.
fn own(stream: BorrowedFd<'_>, user: Uid) {
    const NULL: (u32, u32) = (1, 3);
    let Ok(status) = rustix::fs::fstat(stream) else { return };
    let device = (rustix::fs::major(status.st_rdev), rustix::fs::minor(status.st_rdev));
    if device != NULL && status.st_uid != user.as_raw() {
        // Ignore a failure: the process can still use the inherited descriptor, even if it cannot reopen the
        // stream by path.
        let _ = rustix::fs::fchown(stream, Some(user), None);
    }
}

/// Restricts the capability bounding set to `bounding`.
fn bound_capabilities(bounding: CapabilitySet) -> Result<()> {
    for capability in capabilities::all() {
        // The query fails for a capability that the kernel does not support. Such a capability does not need
        // to be dropped.
        let is_there = rustix::thread::capability_is_in_bounding_set(capability).unwrap_or(false);
        if is_there && !bounding.contains(capability) {
            rustix::thread::remove_capability_from_bounding_set(capability)
                .map_err(Error::system("dropping capabilities"))?;
        }
    }
    Ok(())
}

/// Switches to the user `nobody` and drops all capabilities.
pub fn drop_all_privileges() -> Result<()> {
    const NOBODY: u32 = 65_534;
    bound_capabilities(CapabilitySet::empty())?;
    rustix::thread::set_thread_groups(&[]).map_err(Error::system("dropping supplementary groups"))?;
    let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    rustix::thread::set_thread_res_gid(gid, gid, gid)
        .map_err(Error::system("switching to the group nobody"))?;
    // Without `PR_SET_KEEPCAPS`, changing the UID clears all capabilities.
    rustix::thread::set_thread_res_uid(uid, uid, uid)
        .map_err(Error::system("switching to the user nobody"))?;
    rustix::thread::set_no_new_privs(true).map_err(Error::system("setting no_new_privs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_custom_profile_in_a_pod_without_a_tracer_needs_an_extra_capability() {
        let mut process = Process(oci::Process::default());
        process.0.set_capabilities(None).set_no_new_privileges(Some(false));
        // The shim reads the profile from a file.
        let default: Profile =
            serde_json::from_value(serde_json::json!(default_profile(&[].into()))).unwrap();
        let custom = Profile::default();
        for (profile, has_tracer, is_in_child) in
            [(&default, false, false), (&custom, true, false), (&custom, false, true)]
        {
            let filtering = process.assign_filter(process.compile(profile).unwrap(), has_tracer);
            assert_eq!(matches!(filtering, Filtering::BeforeExec(_)), is_in_child);
        }
    }

    #[test]
    fn an_ineffective_user_switch_is_detected() {
        let mut me = User::default();
        me.set_uid(getresuid().unwrap().real.as_raw()).set_gid(getresgid().unwrap().real.as_raw());
        me.set_additional_gids(Some(getgroups().unwrap().iter().map(|gid| gid.as_raw()).collect()));
        verify(&me).unwrap();
        assert!(verify(me.clone().set_uid(u32::MAX)).is_err());
        assert!(verify(me.clone().set_gid(u32::MAX)).is_err());
        assert!(verify(me.set_additional_gids(Some(vec![u32::MAX]))).is_err());
    }

    #[test]
    fn a_working_directory_is_never_outside_of_the_root() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("inside")).unwrap();
        let outside = std::fs::File::open("/usr").unwrap();
        std::fs::create_dir(root.path().join("proc")).unwrap();
        let path = root.path().to_path_buf();
        let entered = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            let private =
                rustix::mount::MountPropagationFlags::PRIVATE | rustix::mount::MountPropagationFlags::REC;
            rustix::mount::mount_change("/", private).unwrap();
            rustix::mount::mount_bind("/proc", path.join("proc")).unwrap();
            rustix::process::chroot(&path).unwrap();
            // Containers have magic links like this in their `/proc`.
            let escape = format!("/proc/thread-self/fd/{}", outside.as_raw_fd());
            ["/inside", &escape, "/none"].map(|path| enter_directory(Path::new(path)))
        });
        let [inside, escape, none] = entered.join().unwrap();
        inside.unwrap();
        assert!(escape.unwrap_err().chain().contains("outside of the container"));
        assert!(none.unwrap_err().chain().contains("entering /none"));
    }

    #[test]
    fn containers_do_not_inherit_the_session_keyring() {
        #[expect(unsafe_code, reason = "no safe wrapper exists for this call")]
        fn session() -> i64 {
            const GET_ID: i32 = 0;
            const SESSION: i32 = -3;
            // SAFETY: the call takes only integer arguments.
            unsafe { libc::syscall(libc::SYS_keyctl, GET_ID, SESSION, 1) }
        }
        let (before, after) = std::thread::spawn(|| {
            let before = session();
            new_session_keyring().unwrap();
            (before, session())
        })
        .join()
        .unwrap();
        // Without keyring support, both calls return the same error.
        assert!(before != after || after < 0, "{before} {after}");
    }
}
