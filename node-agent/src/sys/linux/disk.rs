//! Formats and mounts block devices with the host's `blkid`, `mkfs`, `fsck` and `mount`.

use std::{
    io,
    path::Path,
    process::{Command, Output},
};

use parking_lot::Mutex;
use rustix::fs::{StatVfsMountFlags, statvfs};

/// The filesystem for a blank device whose volume does not specify one.
const DEFAULT_FILE_SYSTEM: &str = "ext4";
/// The exit code of `blkid` when it has found no signature.
const NOTHING_FOUND: i32 = 2;
/// The exit code of `fsck` when it has left errors in the file system.
const ERRORS_LEFT: i32 = 4;
/// The flags that a bind mount keeps from its source, and their options.
const RESTRICTIONS: [(StatVfsMountFlags, &str); 4] = [
    (StatVfsMountFlags::RDONLY, "ro"),
    (StatVfsMountFlags::NOSUID, "nosuid"),
    (StatVfsMountFlags::NODEV, "nodev"),
    (StatVfsMountFlags::NOEXEC, "noexec"),
];

/// Serializes formatting, so that two pods sharing a volume cannot both format it.
static FORMATTING: Mutex<()> = Mutex::new(());

/// Mounts a device. Formats it first if it has no filesystem, partition table or other signature, and
/// checks it, unless `may_format` forbids writes. A directory is bind-mounted.
pub(super) fn mount(
    device: &Path,
    fs_type: Option<&str>,
    options: &[String],
    may_format: bool,
    at: &Path,
) -> io::Result<()> {
    if device.is_dir() {
        // Any option replaces all flags of the source, so its restrictions must be repeated.
        let flags = statvfs(device)?.f_flag;
        let kept = RESTRICTIONS.iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, name)| *name);
        let options: Vec<String> =
            options.iter().cloned().chain(kept.chain(["bind"]).map(str::to_owned)).collect();
        return run_command(&mut mount_command("none", &options, device, at));
    }
    if may_format {
        let alone = FORMATTING.lock();
        if is_blank(device)? {
            format(device, fs_type.unwrap_or(DEFAULT_FILE_SYSTEM))?;
        }
        drop(alone);
        repair(device)?;
    }
    run_command(&mut mount_command(fs_type.unwrap_or("auto"), options, device, at))
}

/// Builds a `mount` command in which `source` cannot act as an option.
pub(super) fn mount_command(fs_type: &str, options: &[String], source: &Path, at: &Path) -> Command {
    let mut mount = Command::new("mount");
    mount.args(["-t", fs_type]);
    if !options.is_empty() {
        mount.args(["-o", &options.join(",")]);
    }
    mount.arg("--").arg(source).arg(at);
    mount
}

fn is_blank(device: &Path) -> io::Result<bool> {
    // Check readability first, because `blkid` also reports nothing for an unreadable device.
    io::Read::read_exact(&mut std::fs::File::open(device)?, &mut [0; 4096])?;
    let found = run(Command::new("blkid").arg("--probe").arg(device))?;
    Ok(found.status.code() == Some(NOTHING_FOUND) && found.stderr.is_empty())
}

fn format(device: &Path, fs_type: &str) -> io::Result<()> {
    if !fs_type.chars().all(|letter| letter.is_ascii_alphanumeric()) {
        return Err(io::Error::other(format!("{fs_type:?} is not a valid filesystem type")));
    }
    let mut mkfs = Command::new(format!("mkfs.{fs_type}"));
    if fs_type.starts_with("ext") {
        // Do not prompt, and reserve no blocks for root.
        mkfs.args(["-F", "-m0"]);
    }
    run_command(mkfs.arg(device))
}

/// Makes the repairs that are safe without an operator, unless the device is mounted. Fails only if the file
/// system has other errors, so that a host without `fsck` can still mount it.
fn repair(device: &Path) -> io::Result<()> {
    match run(Command::new("fsck").args(["-M", "-a"]).arg(device)) {
        Ok(done) if done.status.code() == Some(ERRORS_LEFT) => {
            let report = String::from_utf8_lossy(&done.stdout);
            Err(io::Error::other(format!("fsck found errors that it cannot correct: {}", report.trim())))
        }
        _ => Ok(()),
    }
}

fn run(command: &mut Command) -> io::Result<Output> {
    let program = command.get_program().to_string_lossy().into_owned();
    command.output().map_err(|error| io::Error::new(error.kind(), format!("running {program}: {error}")))
}

/// Runs a command. On failure, returns its stderr as the error.
pub(super) fn run_command(command: &mut Command) -> io::Result<()> {
    let done = run(command)?;
    let why = || String::from_utf8_lossy(&done.stderr).trim().to_owned();
    if done.status.success() { Ok(()) } else { Err(io::Error::other(why())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blank_devices_are_formatted() {
        let directory = tempfile::tempdir().unwrap();
        let [disk, at] = ["disk", "at"].map(|name| directory.path().join(name));
        std::fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
        std::fs::create_dir(&at).unwrap();
        let has_tools = run(Command::new("mkfs.ext4").arg("-V")).is_ok();
        if !rustix::process::geteuid().is_root() || !has_tools {
            return test_support::skip("root or mkfs.ext4");
        }
        if !Path::new("/dev/loop-control").exists() {
            return test_support::skip("loop devices");
        }
        let unmount = || rustix::mount::unmount(&at, rustix::mount::UnmountFlags::empty()).unwrap();
        let options = ["loop".to_owned()];
        mount(&disk, None, &options, false, &at).unwrap_err();
        assert!(is_blank(&disk).unwrap());
        mount(&disk, None, &options, true, &at).unwrap();
        std::fs::write(at.join("row"), "data").unwrap();
        unmount();
        run_command(Command::new("tune2fs").args(["-E", "force_fsck"]).arg(&disk)).unwrap();
        mount(&disk, Some("xfs"), &options, true, &at).unwrap_err();
        let state = run(Command::new("tune2fs").arg("-l").arg(&disk)).unwrap().stdout;
        assert!(!String::from_utf8_lossy(&state).contains("with errors"));
        mount(&disk, None, &options, true, &at).unwrap();
        let row = std::fs::read_to_string(at.join("row"));
        unmount();
        assert_eq!(row.unwrap(), "data");
    }

    #[test]
    fn mount_options_keep_the_restrictions_of_a_directory() {
        use rustix::mount::{MountFlags, UnmountFlags, unmount};
        let (source, at) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        if rustix::mount::mount("tmpfs", source.path(), "tmpfs", MountFlags::NOSUID, Some(c"")).is_err() {
            return test_support::skip("root");
        }
        mount(source.path(), None, &["noexec".to_owned()], false, at.path()).unwrap();
        let flags = statvfs(at.path()).unwrap().f_flag;
        for dir in [&at, &source] {
            unmount(dir.path(), UnmountFlags::DETACH).unwrap();
        }
        assert!(flags.contains(StatVfsMountFlags::NOSUID | StatVfsMountFlags::NOEXEC));
    }
}
