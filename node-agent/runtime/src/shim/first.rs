//! The init process of a container.
//!
//! How the first program of a container begins.
//!
//! The container library makes the container: cgroup, namespaces, mounts, root, terminal. It would also give up rights in the end, but it cannot limit
//! system calls in between (see [`Process::take_on`]). So it is told to make a container for an administrator, and what it calls at the end is ours.
//!
//! A container in a process namespace of others (the pod's shared one, or that of the container that an ephemeral one looks at) needs more care:
//! whoever is there can look at every process, and while the library works, its process still has the host's files. So that process stays outside:
//!
//! ```text
//! shim ──library──▶ process in the host's namespace of processes: mounts, root, terminal ... waits for the start
//!                       └─ then: enters the namespace, closes all files, gives up rights ──starts──▶ the program
//! ```
//!
//! The program's number goes through a pipe to the shim, whose child the program becomes. `/proc` of that namespace can only be mounted from within, so it is
//! bound: from a mount that the pause process made before anybody else was there, or from the other container ([`super::procfs`]).

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use libcontainer::oci_spec::runtime::Spec;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nix::libc;
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::thread::LinkNameSpaceType;
use serde_json::{Value, json};

use super::answer::Answer;
use super::container::make_directory;
use super::io::pipe;
use super::labels::Transition;
use super::overmounts::Overmounts;
use super::process::{Process, close_all_but};
use super::propagation::Propagation;
use super::users::Entrance;
use crate::error::{Error, Result};
use crate::seccomp::{Filter, Profile};
use crate::sys::namespaces::Users;

/// What a container ends with whose program does not exist, as with other runtimes.
pub const NOT_STARTED: i32 = 128;

/// The first program: what the library calls when everything else is done.
#[derive(Clone)]
pub struct First {
    process: Process,
    transition: Option<Rc<Transition>>,
    filter: Option<Filter>,
    has_terminal: bool,
    propagation: Propagation,
    overmounts: Rc<Overmounts>,
    users: Option<Rc<Entrance>>,
    /// The process namespace of others, if the program is to run there.
    joining: Option<Rc<OwnedFd>>,
    /// Where the shim is told what became of the program.
    answer: Rc<OwnedFd>,
}

/// A container that is about to be made.
pub struct Plan {
    /// For the library to call.
    pub first: First,
    /// For the library to read.
    pub document: Value,
    /// Where the [`Answer`] will come from.
    pub answer: OwnedFd,
    /// The program's process will not be the one that the library makes.
    pub has_successor: bool,
}

impl Plan {
    /// For a container with this specification. `proc_of` makes `/proc` of the process namespace at a path, and answers where it is.
    pub fn of(
        mut document: Value,
        users: Option<&Users>,
        proc_of: impl FnOnce(&Path) -> Result<PathBuf>,
    ) -> Result<Self> {
        let process: Process =
            serde_json::from_value(document["process"].clone()).map_err(Error::parse("process document"))?;
        let transition = process.transition()?.map(Rc::new);
        let filter = filter_of(&document)?;
        let has_terminal = document["process"]["terminal"].as_bool().unwrap_or(false);
        let overmounts = Rc::new(Overmounts::take_from(&mut document)?);
        let propagation = Propagation::of(&document);
        let users = users.map(|users| Entrance::open(users, true)).transpose()?.map(Rc::new);
        let joined = joined_namespace(&document);
        let (joining, procfs) = match &joined {
            None => (None, None),
            Some(path) => {
                let procfs = proc_of(path)?;
                let namespace = File::open(path).map_err(Error::file("opening", path))?.into();
                (Some(Rc::new(namespace)), Some(procfs))
            }
        };
        let (read, write) = pipe()?;
        Ok(Self {
            first: First {
                process,
                transition,
                filter,
                has_terminal,
                propagation,
                overmounts,
                users,
                joining,
                answer: Rc::new(write),
            },
            document: for_library(document, procfs.as_deref()),
            answer: read,
            has_successor: joined.is_some(),
        })
    }

    /// The filter for further processes of this container.
    pub fn filter(&self) -> Option<Filter> {
        self.first.filter.clone()
    }
}

fn filter_of(document: &Value) -> Result<Option<Filter>> {
    let Some(profile) = document["linux"].get("seccomp").filter(|profile| !profile.is_null()) else {
        return Ok(None);
    };
    let profile: Profile =
        serde_json::from_value(profile.clone()).map_err(Error::parse("seccomp profile"))?;
    Filter::of(&profile).map(Some)
}

fn joined_namespace(document: &Value) -> Option<PathBuf> {
    let namespaces = document["linux"]["namespaces"].as_array()?;
    let of_processes = namespaces.iter().find(|namespace| namespace["type"] == "pid")?;
    of_processes["path"].as_str().map(PathBuf::from)
}

/// The same container for an administrator without limits. With `procfs` it also stays outside the process namespace that it names.
fn for_library(mut document: Value, procfs: Option<&Path>) -> Value {
    if let Some(process) = document["process"].as_object_mut() {
        for ours in ["capabilities", "noNewPrivileges", "apparmorProfile", "selinuxLabel"] {
            process.remove(ours);
        }
        // It would be entered with all rights, while files of the host are open.
        process.insert("cwd".into(), json!("/"));
        process.insert("user".into(), json!({"uid": 0, "gid": 0}));
    }
    if let Some(linux) = document["linux"].as_object_mut() {
        linux.remove("seccomp");
    }
    let Some(procfs) = procfs else { return document };
    if let Some(namespaces) = document["linux"]["namespaces"].as_array_mut() {
        namespaces.retain(|namespace| namespace["type"] != "pid");
    }
    for mount in document["mounts"].as_array_mut().into_iter().flatten() {
        if mount["type"] == "proc" {
            *mount = json!({
                "destination": mount["destination"], "type": "bind", "source": procfs,
                "options": ["rbind", "nosuid", "noexec", "nodev"],
            });
        }
    }
    document
}

/// Sets mode 755 on the parent directories of devices, which libcontainer creates world-writable. Skips those in volumes.
fn restrict_device_directories(spec: &Spec) -> Result<()> {
    let dev = File::open("/dev").map_err(Error::file("opening", "/dev"))?;
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let devices = spec.linux().iter().flat_map(|linux| linux.devices().iter().flatten());
    let paths = devices.filter_map(|device| device.path().strip_prefix("/dev").ok());
    for parent in paths.flat_map(|path| path.ancestors().skip(1)) {
        if let Ok(directory) = rustix::fs::openat2(&dev, parent, flags, Mode::empty(), resolve) {
            rustix::fs::fchmod(directory, Mode::from_raw_mode(0o755))
                .map_err(Error::system("restricting a directory in /dev"))?;
        }
    }
    Ok(())
}

impl Executor for First {
    fn exec(&self, _: &Spec) -> std::result::Result<(), ExecutorError> {
        let labelled = self.transition.as_deref().map_or(Ok(()), Transition::request);
        let begun = labelled.and_then(|()| match &self.joining {
            None => self.run(),
            Some(namespace) => self.start_inside(namespace),
        });
        let code = match begun {
            Ok(()) => 0,
            Err(error) => {
                // The container's own filter may forbid to write. Then the exit code is all that the shim learns.
                let _ = Answer::Failed(error.chain()).send(&self.answer);
                eprintln!("{}", error.chain());
                NOT_STARTED
            }
        };
        std::process::exit(code);
    }

    /// The library calls this inside the new root, before it says that the container is created. So nobody sees the mounts unfinished.
    fn validate(&self, spec: &Spec) -> std::result::Result<(), ExecutorValidationError> {
        let mounted = restrict_device_directories(spec)
            .and_then(|()| self.propagation.apply())
            .and_then(|()| self.overmounts.apply());
        mounted.map_err(|error| ExecutorValidationError::ArgValidationError(error.chain()))?;
        // A volume may hide the directory that the shim created in the image.
        make_directory(Path::new("/"), &self.process.cwd.to_string_lossy());
        Ok(())
    }
}

impl First {
    /// Becomes the program; returns only if that fails.
    fn run(&self) -> Result<()> {
        self.give_up_files_and_rights()?;
        Err(self.process.not_started(&self.process.command()?.exec()))
    }

    fn start_inside(&self, namespace: &OwnedFd) -> Result<()> {
        // Only children are in it.
        rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ProcessID))
            .map_err(Error::system("entering the process namespace"))?;
        if self.has_terminal {
            leave_terminal()?;
        }
        self.give_up_files_and_rights()?;
        let pid = self.process.start(self.process.command()?, self.has_terminal)?;
        Answer::Successor(pid.cast_signed()).send(&self.answer).map_err(Error::system("answering the shim"))
    }

    fn give_up_files_and_rights(&self) -> Result<()> {
        // The library leaves files to be closed when the program runs.
        let users = self.users.as_deref();
        let kept: Vec<_> = users.map(Entrance::file).into_iter().chain([self.answer.as_fd()]).collect();
        close_all_but(&kept)?;
        self.process.take_on(self.filter.as_ref(), users)
    }
}

/// Gives the terminal up, so that the program's session can have it.
#[expect(unsafe_code, reason = "no library has this call")]
fn leave_terminal() -> Result<()> {
    // The kernel tells a session that loses its terminal with a signal that would end this process.
    // SAFETY: an ignored signal runs no code of ours.
    unsafe { signal(Signal::SIGHUP, SigHandler::SigIgn) }.map_err(Error::system("ignoring a signal"))?;
    // SAFETY: the call takes no argument.
    let left = unsafe { libc::ioctl(0, libc::TIOCNOTTY) };
    nix::errno::Errno::result(left).map(|_| ()).map_err(Error::system("leaving the terminal"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(pid: Value) -> Value {
        json!({
            "process": {"args": ["sleep", "1"], "cwd": "/", "user": {"uid": 7, "gid": 8, "additionalGids": [9]},
                "capabilities": {"bounding": []}, "noNewPrivileges": true, "terminal": false, "apparmorProfile": "web"},
            "mounts": [{"destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid"]},
                {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]}],
            "linux": {"namespaces": [{"type": "mount"}, pid],
                "seccomp": {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": []}},
        })
    }

    #[test]
    fn the_library_makes_a_container_and_leaves_rights_and_filter_to_us() {
        let plan = Plan::of(document(json!({"type": "pid"})), None, |_| panic!("it has its own")).unwrap();
        let told = &plan.document;
        assert_eq!(
            told["process"],
            json!({"args": ["sleep", "1"], "cwd": "/", "user": {"uid": 0, "gid": 0}, "terminal": false})
        );
        assert_eq!(told["linux"], json!({"namespaces": [{"type": "mount"}, {"type": "pid"}]}));
        assert_eq!(told["mounts"][0]["type"], "proc");
        assert!(plan.filter().is_some() && plan.first.transition.is_some() && !plan.has_successor);
    }

    #[test]
    fn a_process_namespace_of_others_is_entered_by_the_program_alone() {
        let theirs = "/proc/self/ns/pid";
        let plan = Plan::of(document(json!({"type": "pid", "path": theirs})), None, |path| {
            assert_eq!(path, Path::new(theirs));
            Ok("/pods/x/proc".into())
        });
        let plan = plan.unwrap();
        assert_eq!(plan.document["linux"]["namespaces"], json!([{"type": "mount"}]));
        let mounts = &plan.document["mounts"];
        assert_eq!((&mounts[0]["type"], &mounts[0]["source"]), (&json!("bind"), &json!("/pods/x/proc")));
        assert_eq!(mounts[1]["type"], "sysfs");
        assert!(plan.has_successor && plan.first.joining.is_some());
    }
}
