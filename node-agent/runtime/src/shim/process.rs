//! How a process of ours becomes one of a container: the same way for its first program, for an exec, a probe and a hook.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{getgroups, getresgid, getresuid};
use rustix::process::{Gid, Uid};
use rustix::thread::{CapabilitySet, CapabilitySets};
use serde::Deserialize;

use super::labels::{Labels, Transition};
use super::users::Entrance;
use crate::error::{Error, Result};
use crate::seccomp::Filter;
use crate::spec::capabilities;

/// The parts of an OCI process that are followed here.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    /// The working directory.
    pub cwd: PathBuf,
    user: User,
    #[serde(default)]
    capabilities: Capabilities,
    #[serde(default)]
    no_new_privileges: bool,
    #[serde(flatten)]
    labels: Labels,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    uid: u32,
    gid: u32,
    #[serde(default)]
    additional_gids: Vec<u32>,
    umask: Option<u32>,
}

impl User {
    /// Asks the kernel who this thread is. A switch can succeed and change nothing.
    fn verify(&self) -> Result<()> {
        let failed = || Error::system("verifying the container's user");
        let (uids, gids) = (getresuid().map_err(failed())?, getresgid().map_err(failed())?);
        let groups: BTreeSet<u32> = getgroups().map_err(failed())?.iter().map(|gid| gid.as_raw()).collect();
        if [uids.real, uids.effective, uids.saved].iter().all(|uid| uid.as_raw() == self.uid)
            && [gids.real, gids.effective, gids.saved].iter().all(|gid| gid.as_raw() == self.gid)
            && groups == self.additional_gids.iter().copied().collect::<BTreeSet<u32>>()
        {
            return Ok(());
        }
        Err(Error::State(format!("the process did not become user {} with group {}", self.uid, self.gid)))
    }
}

/// Names such as `CAP_CHOWN`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Capabilities {
    bounding: Vec<String>,
    effective: Vec<String>,
    inheritable: Vec<String>,
    permitted: Vec<String>,
    ambient: Vec<String>,
}

impl Process {
    /// The way to the program's AppArmor profile and SELinux label, if it has any. The host's `/proc` must still be there.
    pub fn transition(&self) -> Result<Option<Transition>> {
        self.labels.open(Path::new("/proc"))
    }

    /// Gives up everything that the program must not have. From here on this process can do no more than the container. `users` leads to those of the
    /// pod, if they are not the host's.
    ///
    /// The filter of system calls comes as late as it can. Without `no_new_privileges` only an administrator may install one, so the last rights
    /// go after it; with it anybody may, and nothing follows but the program.
    pub fn take_on(&self, filter: Option<&Filter>, users: Option<&Entrance>) -> Result<()> {
        fn failed(error: rustix::io::Errno) -> Error {
            Error::system("becoming the container's user")(error)
        }
        let Self { user, capabilities: given, .. } = self;
        // What this process still has of the host (its memory, its program) is nobody's business until the program takes its place. Whoever is in
        // the container with the same user could look at it otherwise.
        nix::sys::prctl::set_dumpable(false).map_err(Error::system("hiding the process"))?;
        new_session_keyring()?;
        reset_internal_signals()?;
        let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
        let (stdin, stdout, stderr) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
        for stream in [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()] {
            own(stream, self.user_on_host(users));
        }
        users.map_or(Ok(()), Entrance::enter)?;
        bound_capabilities(capability_set(&given.bounding))?;
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(user.umask.unwrap_or(0o022)));
        // What the user may not enter root may, and the other way round on some network file systems.
        let entered = enter_directory(&self.cwd);
        let groups: Vec<Gid> = user.additional_gids.iter().map(|gid| Gid::from_raw(*gid)).collect();
        rustix::thread::set_thread_groups(&groups).map_err(failed)?;
        rustix::thread::set_keep_capabilities(true).map_err(failed)?;
        rustix::thread::set_thread_res_gid(gid, gid, gid).map_err(failed)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid).map_err(failed)?;
        rustix::thread::set_keep_capabilities(false).map_err(failed)?;
        user.verify()?;
        if let Some(filter) = filter.filter(|_| !self.no_new_privileges) {
            let kept = rustix::thread::capabilities(None).map_err(failed)?;
            let raised = CapabilitySets { effective: kept.permitted, ..kept };
            rustix::thread::set_capabilities(None, raised).map_err(failed)?;
            filter.install()?;
        }
        let sets = CapabilitySets {
            effective: capability_set(&given.effective),
            permitted: capability_set(&given.permitted),
            inheritable: capability_set(&given.inheritable),
        };
        rustix::thread::set_capabilities(None, sets).map_err(failed)?;
        for capability in capability_set(&given.ambient).iter() {
            rustix::thread::configure_capability_in_ambient_set(capability, true).map_err(failed)?;
        }
        if entered.is_err() {
            enter_directory(&self.cwd)?;
        }
        if self.no_new_privileges {
            rustix::thread::set_no_new_privs(true).map_err(failed)?;
            filter.map_or(Ok(()), Filter::install)?;
        }
        Ok(())
    }

    /// Who its user is for the host.
    pub fn user_on_host(&self, users: Option<&Entrance>) -> Uid {
        let uid = Uid::from_raw(self.user.uid);
        users.map_or(uid, |users| users.on_host(uid))
    }

    /// The program, with its arguments and its environment and nothing of ours.
    pub fn command(&self) -> Result<Command> {
        let (program, arguments) =
            self.args.split_first().ok_or_else(|| Error::Invalid("exec needs a command".into()))?;
        let mut command = Command::new(program);
        let variables = self.env.iter().filter_map(|variable| variable.split_once('='));
        command.args(arguments).env_clear().envs(variables.filter(|(name, _)| !name.is_empty()));
        Ok(command)
    }

    /// Starts the program in a session of its own, and answers its number. An error means that there is none: the standard library waits until it
    /// runs. `has_terminal` says that the standard input is one.
    #[expect(unsafe_code, reason = "a few system calls between fork and exec, in a process without threads")]
    pub fn start(&self, mut command: Command, has_terminal: bool) -> Result<u32> {
        let begin = move || {
            // A session of its own, so that signals of the terminal reach only this process and its children.
            rustix::process::setsid()?;
            if has_terminal {
                // SAFETY: the standard input was opened just before, and stays open.
                rustix::process::ioctl_tiocsctty(unsafe { BorrowedFd::borrow_raw(0) })?;
            }
            // SAFETY: the default disposition runs no code of ours.
            unsafe { signal(Signal::SIGHUP, SigHandler::SigDfl) }?;
            Ok(())
        };
        // SAFETY: all are plain system calls; nothing is allocated and no lock is taken.
        unsafe { command.pre_exec(begin) };
        command.spawn().map(|child| child.id()).map_err(|error| self.not_started(&error))
    }

    /// Why there is no program, in the words that people know from other runtimes.
    pub fn not_started(&self, error: &std::io::Error) -> Error {
        let program = self.args.first().map_or("", String::as_str);
        Error::Shim(match error.kind() {
            std::io::ErrorKind::NotFound if !program.contains('/') => {
                format!("exec: {program:?}: executable file not found in $PATH")
            }
            _ => format!("exec: {program:?}: {error}"),
        })
    }
}

/// Restores the default action of signals 32 and 33, which glibc's `posix_spawn` leaves ignored.
#[expect(unsafe_code, reason = "glibc's sigaction refuses its internal signals")]
fn reset_internal_signals() -> Result<()> {
    let (action, old) = ([0_u64; 4], std::ptr::null_mut::<u64>());
    for number in [32_usize, 33] {
        // SAFETY: `action` is as large as the kernel's `sigaction`, in which zeros mean SIG_DFL. No other thread needs these signals.
        let result =
            unsafe { libc::syscall(libc::SYS_rt_sigaction, number, action.as_ptr(), old, size_of::<u64>()) };
        Errno::result(result).map_err(Error::system("resetting signal actions"))?;
    }
    Ok(())
}

/// Enters a working directory that pods and images may choose. It may be a link in `/proc` to a directory of another process, and the rights that are
/// still there now would follow it out of the container. Whoever stands outside could walk on from there.
fn enter_directory(path: &Path) -> Result<()> {
    std::env::set_current_dir(path).map_err(Error::file("entering", path))?;
    // The kernel's own answer: libraries look for another name when it says that there is none.
    let found =
        rustix::process::getcwd(Vec::new()).map_err(Error::system("looking at the working directory"))?;
    if found.to_bytes().starts_with(b"/") {
        return Ok(());
    }
    Err(Error::Invalid(format!("the working directory {path:?} is outside of the container")))
}

/// Leaves the keys behind that the session has in which the runtime was started. The program gets a keyring of its own, and it is empty.
#[expect(unsafe_code, reason = "no library has this call")]
fn new_session_keyring() -> Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_int = 1;
    // SAFETY: without a name the call takes nothing from memory.
    let joined = unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
    match Errno::result(joined) {
        // Where the kernel or a filter around us knows no keys, the program has none either.
        Ok(_) | Err(Errno::ENOSYS | Errno::EPERM) => Ok(()),
        Err(error) => Err(Error::system("making a keyring")(error)),
    }
}

/// Closes every file but the standard streams and `kept`. A path can lead to an open file, and a child that is about to run a program would show
/// them for a moment.
#[expect(unsafe_code, reason = "closing files of others, in a process that uses none of them any more")]
pub fn close_all_but(kept: &[BorrowedFd<'_>]) -> Result<()> {
    let mut kept: Vec<u32> = kept.iter().map(|kept| kept.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut first = 3;
    for end in kept.into_iter().chain([u32::MAX]) {
        if first < end {
            // SAFETY: whoever owned these files in this process does not run any more, and the process ends without dropping them.
            let closed = unsafe { libc::syscall(libc::SYS_close_range, first, end - 1, 0) };
            Errno::result(closed).map_err(Error::system("closing files"))?;
        }
        first = end.saturating_add(1);
    }
    Ok(())
}

/// Gives a stream to the container's user: programs open `/dev/stdout` anew, and the kernel then looks at the owner of what is there.
pub fn own(stream: BorrowedFd<'_>, user: Uid) {
    const NULL: (u32, u32) = (1, 3);
    let Ok(status) = rustix::fs::fstat(stream) else { return };
    let device = (rustix::fs::major(status.st_rdev), rustix::fs::minor(status.st_rdev));
    if device != NULL && status.st_uid != user.as_raw() {
        // What cannot be given away is as usable as before.
        let _ = rustix::fs::fchown(stream, Some(user), None);
    }
}

/// No program that is run from here on can have more than these.
fn bound_capabilities(bounding: CapabilitySet) -> Result<()> {
    for capability in (0..capabilities::COUNT).map(|number| CapabilitySet::from_bits_retain(1_u64 << number))
    {
        // Kernels refuse numbers that they do not know; nobody has those.
        let is_there = rustix::thread::capability_is_in_bounding_set(capability).unwrap_or(false);
        if is_there && !bounding.contains(capability) {
            rustix::thread::remove_capability_from_bounding_set(capability)
                .map_err(Error::system("giving up capabilities"))?;
        }
    }
    Ok(())
}

/// Becomes nobody, without any capability.
pub fn drop_all_rights() -> Result<()> {
    const NOBODY: u32 = 65_534;
    bound_capabilities(CapabilitySet::empty())?;
    rustix::thread::set_thread_groups(&[]).map_err(Error::system("giving up groups"))?;
    let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    rustix::thread::set_thread_res_gid(gid, gid, gid).map_err(Error::system("becoming nobody"))?;
    // Without being told to keep them, the kernel takes all capabilities with this.
    rustix::thread::set_thread_res_uid(uid, uid, uid).map_err(Error::system("becoming nobody"))?;
    rustix::thread::set_no_new_privs(true).map_err(Error::system("giving up privileges"))
}

/// Names as the specification has them, as the kernel's bits.
fn capability_set(names: &[String]) -> CapabilitySet {
    let numbers = names.iter().filter_map(|name| capabilities::number(name));
    CapabilitySet::from_bits_retain(numbers.fold(0, |all: u64, number| all | 1 << number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_that_changed_nothing_is_noticed() {
        let me = User {
            uid: getresuid().unwrap().real.as_raw(),
            gid: getresgid().unwrap().real.as_raw(),
            additional_gids: getgroups().unwrap().iter().map(|gid| gid.as_raw()).collect(),
            umask: None,
        };
        me.verify().unwrap();
        assert!(User { uid: u32::MAX, ..me.clone() }.verify().is_err());
        assert!(User { gid: u32::MAX, ..me.clone() }.verify().is_err());
        assert!(User { additional_gids: vec![u32::MAX], ..me }.verify().is_err());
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
            // Such links a container has in its `/proc`.
            let escape = format!("/proc/thread-self/fd/{}", outside.as_raw_fd());
            ["/inside", &escape, "/none"].map(|path| enter_directory(Path::new(path)))
        });
        let [inside, escape, none] = entered.join().unwrap();
        inside.unwrap();
        assert!(escape.unwrap_err().chain().contains("outside of the container"));
        assert!(none.unwrap_err().chain().contains("entering /none"));
    }

    #[test]
    fn programs_have_none_of_the_keys_of_the_runtime() {
        #[expect(unsafe_code, reason = "no library has this call")]
        fn session() -> i64 {
            const GET_ID: i32 = 0;
            const SESSION: i32 = -3;
            // SAFETY: the call takes numbers.
            unsafe { libc::syscall(libc::SYS_keyctl, GET_ID, SESSION, 1) }
        }
        let (before, after) = std::thread::spawn(|| {
            let before = session();
            new_session_keyring().unwrap();
            (before, session())
        })
        .join()
        .unwrap();
        // Where there are no keys both are the same error.
        assert!(before != after || after < 0, "{before} {after}");
    }
}
