//! Freezes cgroups for a bounded time, with cgroup v1 or v2.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::process::{Child, Command};

use super::cgroup;

/// A script that thaws the cgroups if the agent is killed (stdin closes) or hangs (the timeout expires).
const WATCHDOG: &str =
    r#"trap '' HUP INT TERM; timeout -s KILL "$0" cat; for file; do echo "$THAWED" >"$file"; done"#;

/// A guard that thaws the frozen cgroups when dropped.
pub(crate) struct Freeze {
    files: Vec<PathBuf>,
    thawed: &'static str,
    _watchdog: Child,
}

/// The freezer control files and values for one cgroup version.
struct Freezer {
    control: &'static str,
    frozen: &'static str,
    thawed: &'static str,
    /// The file and text that confirm all processes are frozen.
    confirmation: (&'static str, &'static str),
}

const V1: Freezer = Freezer {
    control: "freezer.state",
    frozen: "FROZEN",
    thawed: "THAWED",
    confirmation: ("freezer.state", "FROZEN"),
};
const V2: Freezer = Freezer {
    control: "cgroup.freeze",
    frozen: "1",
    thawed: "0",
    confirmation: ("cgroup.events", "frozen 1"),
};

impl Freeze {
    /// Freezes the existing cgroups among `groups`. A watchdog thaws them shortly after `limit`. The caller
    /// must apply a timeout to this call.
    pub(crate) async fn begin(mount: &Path, groups: &[String], limit: Duration) -> io::Result<Self> {
        let (_, freezer) = locate(mount, "");
        let mut files: Vec<PathBuf> =
            groups.iter().map(|group| locate(mount, group).0.join(freezer.control)).collect();
        files.retain(|file| file.exists());
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG])
            .arg((limit.as_secs() + 2).to_string())
            .args(&files)
            .env("THAWED", freezer.thawed)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let freeze = Self { files, thawed: freezer.thawed, _watchdog: watchdog };
        let (state, confirmed) = freezer.confirmation;
        for file in &freeze.files {
            loop {
                // Repeat the write, because cgroup v1 can miss a process that is forking.
                fs::write(file, freezer.frozen)?;
                if fs::read_to_string(file.with_file_name(state))?.contains(confirmed) {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        Ok(freeze)
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        for file in &self.files {
            // This fails only if the cgroup is gone.
            let _ = fs::write(file, self.thawed);
        }
    }
}

/// Thaws the direct children of a cgroup. They may have been left frozen if a previous agent was killed
/// together with the watchdog script that would have thawed them.
pub(crate) fn thaw_children(mount: &Path, group: &str) {
    let (directory, freezer) = locate(mount, group);
    for child in fs::read_dir(directory).into_iter().flatten().flatten() {
        // Ignore errors: most entries are control files, not child cgroups.
        let _ = fs::write(child.path().join(freezer.control), freezer.thawed);
    }
}

fn locate(mount: &Path, group: &str) -> (PathBuf, Freezer) {
    let (directory, is_v2) = cgroup::directory(mount, "freezer", group);
    (directory, if is_v2 { V2 } else { V1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_freeze_ends_when_it_is_dropped_or_the_agent_dies_or_hangs() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        // A cgroup v1 machine may also mount v2.
        for mount in
            [cgroup::MOUNT, "/sys/fs/cgroup/unified"].map(Path::new).into_iter().filter(|at| at.exists())
        {
            let groups = [format!("freezer-test-{}", std::process::id())];
            let (directory, freezer) = locate(mount, &groups[0]);
            fs::create_dir(&directory).unwrap();
            let state = || fs::read_to_string(directory.join(freezer.control)).unwrap().trim().to_owned();
            let hour = Duration::from_secs(3600);

            let freeze = Freeze::begin(mount, &groups, hour).await.unwrap();
            assert_eq!(state(), freezer.frozen);
            drop(freeze);
            assert_eq!(state(), freezer.thawed);

            for (limit, is_alive) in [(hour, false), (Duration::ZERO, true)] {
                let mut freeze = Freeze::begin(mount, &groups, limit).await.unwrap();
                let _pipe = freeze._watchdog.stdin.take().filter(|_| is_alive);
                freeze._watchdog.wait().await.unwrap();
                assert_eq!(state(), freezer.thawed);
            }
            fs::remove_dir(&directory).unwrap();
        }
    }
}
