//! Formats and mounts block devices with the host's `blkid`, `mkfs` and `mount`.

use std::{
    io,
    path::Path,
    process::{Command, Output},
};

use parking_lot::Mutex;

/// The filesystem for a blank device whose volume does not specify one.
const DEFAULT_FILE_SYSTEM: &str = "ext4";
/// The exit code of `blkid` when it has found no signature.
const NOTHING_FOUND: i32 = 2;

/// Serializes formatting, so that two pods sharing a volume cannot both format it.
static FORMATTING: Mutex<()> = Mutex::new(());

/// Mounts a device. Formats it first if it has no filesystem, partition table or other signature.
pub(super) fn mount(device: &Path, fs_type: Option<&str>, options: &[String], at: &Path) -> io::Result<()> {
    {
        let _alone = FORMATTING.lock();
        if is_blank(device)? {
            format(device, fs_type.unwrap_or(DEFAULT_FILE_SYSTEM))?;
        }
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
        mount(&disk, None, &options, &at).unwrap();
        std::fs::write(at.join("row"), "data").unwrap();
        unmount();
        mount(&disk, Some("xfs"), &options, &at).unwrap_err();
        mount(&disk, None, &options, &at).unwrap();
        let row = std::fs::read_to_string(at.join("row"));
        unmount();
        assert_eq!(row.unwrap(), "data");
    }
}
