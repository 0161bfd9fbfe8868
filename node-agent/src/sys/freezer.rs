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
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::timeout,
    };

    use super::*;

    /// Set, to the cgroup mount and the group, in the process that plays the agent.
    const AGENT: &str = "FREEZER_TEST_AGENT";
    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn a_freeze_ends_when_it_is_dropped_or_the_agent_dies_or_hangs() {
        if let Some((mount, group)) = std::env::var(AGENT).unwrap_or_default().rsplit_once(' ') {
            let _freeze = Freeze::begin(Path::new(mount), &[group.to_owned()], HOUR).await.unwrap();
            return tokio::time::sleep(HOUR).await;
        }
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        // The freezer of cgroup v2 needs no controller, so it also works on a machine that uses v1.
        let v2 = tempfile::tempdir().unwrap();
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        let script = r#"mount --make-rprivate / && if [ -e "$1/cgroup.controllers" ]
            then mount --bind "$1" "$0"; else mount -t cgroup2 none "$0"; fi"#;
        // Do not remove the directory recursively after a failure, because that would remove cgroups.
        let v2 = v2.keep();
        assert!(
            Command::new("sh")
                .args(["-c", script])
                .arg(&v2)
                .arg(cgroup::MOUNT)
                .status()
                .await
                .unwrap()
                .success()
        );
        assert_eq!(locate(&v2, "").1.control, V2.control);
        tokio::join!(check(Path::new(cgroup::MOUNT), "host"), check(&v2, "v2"));
        // A watchdog may still have its control file open.
        nix::mount::umount2(&v2, nix::mount::MntFlags::MNT_DETACH).unwrap();
        fs::remove_dir(v2).unwrap();
    }

    async fn check(mount: &Path, name: &str) {
        let groups = [format!("freezer-test-{name}-{}", std::process::id())];
        let (pod, freezer) = locate(mount, &groups[0]);
        let container = pod.join("container");
        fs::create_dir_all(&container).unwrap();
        let mut cat = Command::new("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        fs::write(container.join("cgroup.procs"), cat.id().unwrap().to_string()).unwrap();
        let mut is_frozen_until = async |thaw: Box<dyn FnOnce()>| {
            cat.stdin.as_mut().unwrap().write_all(b"x").await.unwrap();
            let echo = cat.stdout.as_mut().unwrap();
            let was_frozen = timeout(Duration::from_millis(200), echo.read_u8()).await.is_err();
            thaw();
            was_frozen && matches!(timeout(Duration::from_secs(60), echo.read_u8()).await, Ok(Ok(b'x')))
        };

        let freeze = Freeze::begin(mount, &groups, HOUR).await.unwrap();
        assert!(is_frozen_until(Box::new(|| drop(freeze))).await, "{name}: dropped");

        let mut agent = Command::new(std::env::current_exe().unwrap());
        agent.arg("a_freeze_ends_when").env(AGENT, format!("{} {}", mount.display(), groups[0]));
        let mut agent = agent.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let (state, frozen) = freezer.confirmation;
        while !fs::read_to_string(pod.join(state)).unwrap().contains(frozen) {
            assert!(timeout(Duration::from_millis(10), agent.wait()).await.is_err(), "the agent has exited");
        }
        assert!(is_frozen_until(Box::new(|| drop(agent))).await, "{name}: killed");

        let _hanging = Freeze::begin(mount, &groups, Duration::from_secs(2)).await.unwrap();
        assert!(is_frozen_until(Box::new(|| ())).await, "{name}: hanging");
        cat.kill().await.unwrap();
        [container, pod].iter().try_for_each(fs::remove_dir).unwrap();
    }
}
