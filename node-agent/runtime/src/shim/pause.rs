//! The pause process.
//!
//! The first process of a pod's shared process namespace. It does nothing but let orphans end.
//!
//! All containers of the pod see it, and those with `CAP_SYS_PTRACE` can look into it and make it do things. So there is nothing to be found:
//!
//! ```text
//! shim ──▶ helper: makes the namespace ──▶ first process: mounts its /proc for the containers,
//!                                          goes to an empty root among mounts of its own, closes all files, becomes nobody,
//!                                          may make no system calls but those that wait, and becomes a program of 130 bytes
//! ```
//!
//! An empty root is not enough where the host's mounts are still around it: `/proc/1/root/..` leads out of it.

use std::ffi::CStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sched::CloneFlags;
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};

use super::process::{close_all_but, drop_all_rights};
use crate::error::{Error, Result};
use crate::seccomp::{Filter, Profile};
use crate::sys::{self, ONE_THREAD, mounts};

/// Starts one in a new process namespace, as a child of this process, and returns its id on the host. `command` is
/// what becomes a shim. The namespace's `/proc` is mounted at `procfs`, while nobody else is there to see who does it.
///
/// A process cannot enter a new process namespace, only its children can; so a helper makes the namespace, starts
/// the pause process and ends, and the orphan comes to us.
pub fn start(command: &[String], procfs: &Path) -> Result<i32> {
    let output = sys::helper(command, "pause-in-new-namespace")?
        .arg(procfs)
        .args(command)
        .stdin(Stdio::null())
        .output()
        .map_err(Error::system("starting the pause process"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim().parse().map_err(|_| {
        Error::Shim(format!("starting the pause process: {}", String::from_utf8_lossy(&output.stderr).trim()))
    })
}

/// The helper: prints the id of the pause process.
pub fn launch(procfs: &str, command: &[&str]) -> Result<()> {
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| Error::Invalid("no command to start the pause process with".into()))?;
    nix::sched::unshare(CloneFlags::CLONE_NEWPID).map_err(Error::system("making a process namespace"))?;
    let mut child = Command::new(program)
        .args(arguments)
        .arg("pause")
        .arg(procfs)
        .env_clear()
        .envs(ONE_THREAD)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(Error::system("starting the pause process"))?;
    // Its output ends when it has nothing of the host any more; no container may come before that.
    let mut said = Vec::new();
    if let Some(output) = &mut child.stdout {
        output.read_to_end(&mut said).map_err(Error::system("waiting for the pause process"))?;
    }
    if said != READY {
        return Err(Error::Shim("the pause process ended".into()));
    }
    println!("{}", child.id());
    Ok(())
}

/// What the pause process says before its output ends.
const READY: &[u8] = b"ready";

/// Becomes the pause process; returns only if that fails.
pub fn run(procfs: &str) -> Result<()> {
    mounts::procfs(Path::new(procfs))?;
    close_all_but(&[])?;
    go_to_an_empty_root()?;
    ignore_children()?;
    // The streams end when the program runs, so whoever reads them learns of it.
    let (stdin, stdout, stderr) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
    for stream in [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()] {
        rustix::io::fcntl_setfd(stream, rustix::io::FdFlags::CLOEXEC)
            .map_err(Error::system("leaving the streams"))?;
    }
    drop_all_rights()?;
    waiting_only()?.install()?;
    let say = |text| rustix::io::write(&stdout, text).map_err(Error::system("answering"));
    say(READY)?;
    let Err(failed) = nix::unistd::execve::<_, &CStr>(PROGRAM, &[PROGRAM], &[]);
    say(b", but it does not run")?;
    Err(Error::system("becoming the pause process")(failed))
}

/// Where the program is, in a root that has nothing else.
const PROGRAM: &CStr = c"/pause";

/// Leaves the host's mounts, and the other namespaces in which containers of the pod are not.
fn go_to_an_empty_root() -> Result<()> {
    let namespaces = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWCGROUP;
    nix::sched::unshare(namespaces).map_err(Error::system("leaving the host"))?;
    let failed = |error: rustix::io::Errno| Error::system("leaving the host's mounts")(error);
    // What is done to the mounts from here on stays here.
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(failed)?;
    // Any directory will do; this one is always there.
    const ROOT: &str = "/proc";
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("tmpfs", ROOT, "tmpfs", flags, Some(c"size=16k,mode=0555")).map_err(failed)?;
    rustix::process::chdir(ROOT).map_err(failed)?;
    write_program(Path::new("pause"))?;
    rustix::mount::mount_remount(ROOT, flags | MountFlags::RDONLY, c"").map_err(failed)?;
    // The old root comes to lie over the new one, and is taken away.
    rustix::process::pivot_root(".", ".").map_err(failed)?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).map_err(failed)?;
    rustix::process::chdir("/").map_err(failed)
}

fn write_program(path: &Path) -> Result<()> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o555);
    let written = File::create(path).and_then(|mut file| {
        file.write_all(&program())?;
        file.set_permissions(mode)
    });
    written.map_err(Error::file("writing", path))
}

/// The kernel keeps no exit code of children that nobody will ask for. This stays so when another program is run.
#[expect(unsafe_code, reason = "the way to ignore a signal")]
fn ignore_children() -> Result<()> {
    // SAFETY: an ignored signal runs no code of ours.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }
        .map(|_| ())
        .map_err(Error::system("ignoring children"))
}

/// What the program needs, and what is left to do before it runs. A container that makes this process do things gets no further than it is itself.
fn waiting_only() -> Result<Filter> {
    let profile = serde_json::json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "syscalls": [{
            "names": ["pause", "ppoll", "restart_syscall", "execve", "write", "exit_group"],
            "action": "SCMP_ACT_ALLOW",
        }],
    });
    let profile: Profile =
        serde_json::from_value(profile).map_err(Error::parse("filter of the pause process"))?;
    Filter::of(&profile)
}

/// Machine code that waits for ever.
#[cfg(target_arch = "x86_64")]
const CODE: &[u8] = &[
    0xb8, 0x22, 0, 0, 0, // mov eax, 34 (pause)
    0x0f, 0x05, // syscall
    0xeb, 0xf7, // jmp to the start
];
/// Machine code that waits for ever. There is no `pause` here; `ppoll` without files and time is the same.
#[cfg(target_arch = "aarch64")]
const CODE: &[u8] = &[
    0x00, 0x00, 0x80, 0xd2, // mov x0, 0
    0x01, 0x00, 0x80, 0xd2, // mov x1, 0
    0x02, 0x00, 0x80, 0xd2, // mov x2, 0
    0x03, 0x00, 0x80, 0xd2, // mov x3, 0
    0x28, 0x09, 0x80, 0xd2, // mov x8, 73 (ppoll)
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0xfa, 0xff, 0xff, 0x17, // b to the start
];

/// The program as a file: an ELF header, one segment that is the whole file, and the code.
///
/// | offset | bytes | what |
/// |---|---|---|
/// | 0 | 64 | header of the file |
/// | 64 | 56 | header of the segment |
/// | 120 | | code |
fn program() -> Vec<u8> {
    const AT: u64 = 0x40_0000;
    const FILE_HEADER: u16 = 64;
    const SEGMENT_HEADER: u16 = 56;
    const MACHINE: u16 = if cfg!(target_arch = "aarch64") { 183 } else { 62 };
    let code_at = u64::from(FILE_HEADER + SEGMENT_HEADER);
    let length = code_at + CODE.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01".to_vec();
    file.resize(16, 0);
    let short = |file: &mut Vec<u8>, numbers: &[u16]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    let word = |file: &mut Vec<u8>, numbers: &[u32]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    let long = |file: &mut Vec<u8>, numbers: &[u64]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    // A program for this machine, version 1; where it begins, where the headers of its segments are, and that it has no sections.
    short(&mut file, &[2, MACHINE]);
    word(&mut file, &[1]);
    long(&mut file, &[AT + code_at, u64::from(FILE_HEADER), 0]);
    word(&mut file, &[0]);
    short(&mut file, &[FILE_HEADER, SEGMENT_HEADER, 1, 0, 0, 0]);
    // To be loaded, read and run: from the start of the file to `AT`, in pages of 64 KiB at most.
    word(&mut file, &[1, 5]);
    long(&mut file, &[0, AT, AT, length, length, 0x1_0000]);
    file.extend_from_slice(CODE);
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_runs_and_waits() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pause");
        write_program(&path).unwrap();
        let mut child = Command::new(&path).spawn().unwrap();
        let stat = format!("/proc/{}/syscall", child.id());
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let number = if cfg!(target_arch = "aarch64") { "73 " } else { "34 " };
        while !std::fs::read_to_string(&stat).unwrap_or_default().starts_with(number) {
            assert!(std::time::Instant::now() < deadline, "it does not wait");
            assert!(child.try_wait().unwrap().is_none(), "it ended");
            std::thread::yield_now();
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
