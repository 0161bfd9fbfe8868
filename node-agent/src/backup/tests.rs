//! Backups and restores with real restic binaries and a repository in a directory.

use std::{
    collections::BTreeSet,
    env,
    path::Path,
    process::{Command, Stdio},
};

use super::*;
use crate::sys::{confine, snapshot};

/// A script that prints the contents and metadata that a restore must preserve.
const DESCRIBE: &str = r#"find . -printf '%p %y %m %U:%G %n %l %T@\n' | sort; find . -type f -exec cksum {} + | sort
    python3 -c 'import os; print([os.getxattr(path, "user.a") for path in (".", "file")])'"#;
const FILL: &str = r#"mkdir dir; echo 1 >dir/inner; echo 1 >file; echo 1 >old; ln file hard; ln -s /etc link; mkfifo fifo
    truncate -s 4M sparse; chown -h 7:8 . file link; chmod 2750 .; chmod 4755 file; touch -d 2001-01-01 old
    python3 -c 'import os; [os.setxattr(path, "user.a", b"1") for path in (".", "file")]'"#;
/// A script that deletes a file and makes changes that cannot be detected from sizes or modification times.
const EDIT: &str = "echo 2 >old; touch -d 2001-01-01 old; rm hard fifo; cp -p file hard";
const NO_RESERVE: Reserve = Reserve { bytes: 0, inodes: 0 };

struct Repository(PathBuf);

#[async_trait]
impl Servers for Repository {
    async fn access(&self, _: &str) -> Result<Access, Error> {
        let (url, exists) = (self.0.display().to_string(), self.0.join("config").exists());
        Ok(Access { url, exists, password: b"secret".to_vec(), ..Access::default() })
    }

    async fn refusal(&self, _: &str) -> Option<String> {
        None
    }
}

struct Fixture {
    restic: Restic,
    source: Transfer,
    target: Transfer,
}

impl Fixture {
    fn new(binary: PathBuf, dir: &Path) -> Self {
        sh(dir, "mkdir source target");
        let [source, target] =
            ["source", "target"].map(|name| Transfer { path: dir.join(name), ..Transfer::default() });
        sh(&source.path, FILL);
        let restic = Restic::new(binary, dir.join("restic"), Arc::new(Repository(dir.join("repository"))));
        Self { restic, source, target }
    }

    async fn copy(&self, mode: Mode) -> String {
        let id = self.restic.back_up(&self.source, mode).await.unwrap();
        self.restic.restore(&self.target, &id).await.unwrap();
        assert_eq!(sh(&self.source.path, DESCRIBE), sh(&self.target.path, DESCRIBE));
        id
    }
}

fn sh(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Mounts a new file system at `disk` in a private mount namespace. Returns whether that is possible.
fn mount_disk(dir: &Path, kind: &str, size: &str) -> bool {
    // Threads and processes that the test starts inherit the namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    sh(dir, &format!("mount --make-rprivate /; mkdir disk; truncate -s {size} image"));
    let mount = format!("PATH=$PATH:/sbin; mkfs.{kind} -q image && mount -o loop image disk || echo no");
    !sh(dir, &mount).contains("no")
}

fn snapshots_then_unmount(binary: &Path, dir: &Path) -> String {
    let restic = format!("RESTIC_PASSWORD=secret {}", binary.display());
    sh(dir, &format!("{restic} -r disk/repository --no-cache snapshots; umount -l disk"))
}

/// Returns the restic binaries to test. `make test` installs the distribution's version and a recent one.
fn binaries() -> BTreeSet<PathBuf> {
    let dirs = env::var_os("KONTIKI_PEERS").map(PathBuf::from).into_iter().chain(["/usr/bin".into()]);
    let mut found: BTreeSet<PathBuf> = dirs.map(|dir| dir.join("restic")).collect();
    found.retain(|binary| rustix::process::geteuid().is_root() && Version::of(binary).is_some());
    if found.is_empty() {
        test_support::skip("root or restic");
    }
    found
}

#[tokio::test]
async fn a_move_preserves_metadata_and_a_damaged_snapshot_fails() {
    for binary in binaries() {
        let dir = tempfile::tempdir().unwrap();
        let node = Fixture::new(binary, dir.path());
        node.copy(Mode::Live).await;
        sh(&node.target.path, "test $(stat -c %b sparse) -lt 100");
        assert!(node.source.status.lock().bytes_total > 4 << 20);
        sh(&node.source.path, EDIT);
        let id = node.copy(Mode::Final).await;

        sh(dir.path(), "rm -r target/*; find repository/data -type f -exec shred -x -n1 {} +");
        let error = node.restic.restore(&node.target, &id).await.unwrap_err();
        assert!(error.to_string().starts_with("restic restore failed"), "{error}");
    }
}

#[tokio::test]
async fn a_delta_contains_only_the_changed_blocks() {
    for binary in binaries() {
        let dir = tempfile::tempdir().unwrap();
        let node = Fixture::new(binary, dir.path());
        sh(&node.source.path, "truncate -s 100K unchanged; touch -d 2001-01-01 unchanged");
        let base = node.copy(Mode::Live).await;
        sh(
            &node.source.path,
            "for at in 1 3000 6000; do echo 2 | dd of=sparse seek=$at conv=notrunc; done; echo 2 >>sparse
            echo 2 >old; touch -d 2001-01-01 old; echo 2 >>file; mv dir new; rm fifo; echo 2 >dir",
        );
        let id = node.restic.send_delta(&node.source, &base).await.unwrap();
        assert!(node.source.status.lock().bytes_total < 64 << 10);
        node.restic.apply_delta(&node.target, &id).await.unwrap();
        assert_eq!(sh(&node.source.path, DESCRIBE), sh(&node.target.path, DESCRIBE));
    }
}

#[test]
fn a_delta_fails_unless_the_result_equals_the_source() {
    for (script, expected) in [
        ("touch source/large; echo 1 | dd of=target/large conv=notrunc", "a block differs"),
        ("ln -s large source/link", "the metadata differs"),
        ("ln source/large source/link", "the metadata differs"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (source, file) = (dir.path().join("source"), || tempfile::tempfile().unwrap());
        sh(dir.path(), "mkdir source; truncate -s 2M source/large; cp -a source target");
        let baseline = delta::Baseline::read(&source, file(), NO_RESERVE).unwrap();
        sh(dir.path(), script);
        let error = delta::apply(
            &dir.path().join("target"),
            baseline.diff(&source, file(), NO_RESERVE).unwrap(),
            NO_RESERVE,
        )
        .unwrap_err();
        assert!(error.to_string().contains(expected), "{script}: {error}");
    }
}

#[test]
fn a_delta_repairs_a_directory_that_was_swapped_during_the_first_pass() {
    let dir = tempfile::tempdir().unwrap();
    let (source, file) = (dir.path().join("source"), || tempfile::tempfile().unwrap());
    sh(dir.path(), "mkdir source; cd source; mkdir a b; echo a >a/f; echo b >b/f; touch -d 2001-01-01 */f");
    let baseline = delta::Baseline::read(&source, file(), NO_RESERVE).unwrap();
    sh(&source, "swap() { mv a c; mv b a; mv c b; }; swap; cp -a . ../target; swap");
    let changes = baseline.invalidate_renamed(&source).unwrap().diff(&source, file(), NO_RESERVE).unwrap();
    delta::apply(&dir.path().join("target"), changes, NO_RESERVE).unwrap();
    assert_eq!(sh(dir.path(), "cat target/a/f target/b/f"), "a\nb\n");
}

#[test]
fn a_forged_delta_cannot_leave_the_volume() {
    let dir = tempfile::tempdir().unwrap();
    sh(dir.path(), "mkdir target; echo 1 >secret; ln -s .. target/up; ln -s ../secret target/link");
    let entry =
        |mode: u32| json!({"mode": mode, "owner": [0, 0], "modified": [0, 0], "size": 0, "details": ""});
    for name in ["./../secret", "./../new", "./up/secret", "./up/new", "./link"] {
        let mut entries = json!({".": entry(0o040_700), "./up": entry(0o120_777)});
        entries[name] = entry(0o100_600);
        entries["./link"] = entry(0o120_777);
        let (file, key) = (tempfile::tempfile().unwrap(), [0_u8; 16]);
        serde_json::to_writer(&file, &json!({"key": key, "entries": entries, "changed": [name]})).unwrap();
        let error = delta::apply(&dir.path().join("target"), file, NO_RESERVE).unwrap_err();
        assert_ne!(error.kind(), std::io::ErrorKind::InvalidData, "the header is valid");
        assert_eq!(sh(dir.path(), "ls; cat secret"), "secret\ntarget\n1\n", "{name}");
    }
}

#[tokio::test]
async fn a_delta_leaves_the_reserve_free_on_both_nodes() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    sh(dir.path(), "mount --make-rprivate /; mkdir disk; mount -t tmpfs -o size=100M tmpfs disk");
    let disk = dir.path().join("disk");
    let mut node = Fixture::new(binary, &disk);
    let (source, file) = (&node.source.path, || tempfile::tempfile_in(&disk).unwrap());
    let leaving = |bytes: u64| Reserve { bytes: NO_RESERVE.bytes_available(&disk) - bytes, inodes: 0 };
    let base = node.copy(Mode::Live).await;
    let baseline = delta::Baseline::read(source, file(), leaving(1 << 20)).unwrap();
    sh(source, "yes | head -c 2M >table");
    let changes = baseline.diff(source, file(), leaving(3 << 20)).unwrap();
    for error in [
        delta::Baseline::read(source, file(), leaving(4096)).err(),
        baseline.diff(source, file(), leaving(1 << 20)).err(),
        delta::apply(&node.target.path, changes, leaving(1 << 20)).err(),
    ] {
        assert_eq!(error.unwrap().to_string(), Error::NoSpace.to_string());
    }
    let id = node.restic.send_delta(&node.source, &base).await.unwrap();
    node.target.reserve = leaving(1 << 20);
    assert!(matches!(node.restic.apply_delta(&node.target, &id).await, Err(Error::NoSpace)));
    sh(dir.path(), "umount -l disk");
}

#[tokio::test]
async fn a_delta_has_the_writes_to_a_mapped_file_whose_time_was_set_back() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("root");
    }
    let dir = tempfile::tempdir().unwrap();
    if !mount_disk(dir.path(), "ext4", "16M") {
        return test_support::skip("loop devices");
    }
    let (disk, file) = (dir.path().join("disk"), || tempfile::tempfile().unwrap());
    sh(&disk, "mkfifo ready resume; mkdir source; echo 1 | tee source/a source/b");
    // The lease on the first file pauses the baseline while the second file gets a dirty page.
    let script = "import fcntl, mmap, os, signal; a, b = open('source/a'), open('source/b', 'r+b')
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO]); page = mmap.mmap(b.fileno(), 0)
with open('ready', 'w'): fcntl.fcntl(a, fcntl.F_SETLEASE, fcntl.F_WRLCK)
signal.sigwait([signal.SIGIO]); page[0] = 65; os.utime('source/b', (0, 0)); a.close()
open('resume').read(); page[0] = 66";
    let mut writer = tokio::process::Command::new("python3");
    let mut writer = writer.args(["-c", script]).current_dir(&disk).kill_on_drop(true).spawn().unwrap();
    sh(&disk, "cat ready");
    let baseline = delta::Baseline::read(&disk.join("source"), file(), NO_RESERVE).unwrap();
    sh(&disk, "cp -a source target; sleep 0.02; : >resume");
    assert!(writer.wait().await.unwrap().success());
    let changes = baseline.diff(&disk.join("source"), file(), NO_RESERVE).unwrap();
    delta::apply(&disk.join("target"), changes, NO_RESERVE).unwrap();
    assert_eq!(sh(dir.path(), "cat disk/target/b; umount -l disk"), "B\n");
}

#[tokio::test]
async fn restic_is_limited_to_the_cores_of_its_transfer() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("root");
    }
    let dir = tempfile::tempdir().unwrap();
    let script = "#!/bin/sh\necho restic 0.18.0; echo cores=${GOMAXPROCS-all} >&2; exit 1";
    sh(dir.path(), &format!("echo '{script}' >fake; chmod +x fake"));
    let mut node = Fixture::new(dir.path().join("fake"), dir.path());
    for (cores, expected) in [(3, "cores=3;"), (0, "cores=all;")] {
        node.source.cores = cores;
        let error = node.restic.back_up(&node.source, Mode::Consistent).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

mod nightly {
    use super::*;

    #[tokio::test]
    async fn a_backup_uploads_again_what_its_parent_has_lost() {
        for binary in binaries() {
            let dir = tempfile::tempdir().unwrap();
            let node = Fixture::new(binary.clone(), dir.path());
            sh(&node.source.path, "head -c 1M /dev/urandom >table; touch -d 2001-01-01 table");
            node.copy(Mode::Final).await;
            // The large pack has the file's data. The small ones have the trees, which the node has cached.
            for size in ["+500k", "-500k"] {
                let damage = format!(
                    "rm -r target/* $(find repository/data -type f -size {size})
                    RESTIC_PASSWORD=secret {} -r repository --no-cache rebuild-index",
                    binary.display()
                );
                sh(dir.path(), &damage);
                let id = node.restic.back_up(&node.source, Mode::Final).await.unwrap();
                sh(dir.path(), "rm -r restic/cache");
                node.restic.restore(&node.target, &id).await.unwrap();
                assert_eq!(sh(&node.source.path, DESCRIBE), sh(&node.target.path, DESCRIBE));
            }
        }
    }
}

#[test]
fn huge_sparse_files_are_refused_whatever_the_claim_asks_for() {
    let dir = tempfile::tempdir().unwrap();
    let mut transfer = Transfer { path: dir.path().to_owned(), ..Transfer::default() };
    for (script, capacity, is_allowed) in [
        ("truncate -s 10G a", 1 << 20, true),
        ("ln a b", 1 << 20, false),
        ("truncate -s 1T $(seq 1000)", u64::MAX, false),
    ] {
        sh(dir.path(), script);
        let usage = snapshot::usage(dir.path(), jiff::Timestamp::MAX).unwrap();
        assert_eq!(transfer.limit_size(usage, capacity).is_ok(), is_allowed, "{script}");
    }
}

#[tokio::test]
async fn a_process_that_is_killed_by_its_limit_fails_the_backup() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    let node = Fixture::new(binary, dir.path());
    let restic = node.restic.with_limits(|pid| {
        let pid = rustix::process::Pid::from_raw(pid.cast_signed()).unwrap();
        Ok(rustix::process::kill_process(pid, rustix::process::Signal::KILL)?)
    });
    let error = restic.back_up(&node.source, Mode::Live).await.unwrap_err().to_string();
    assert!(error.contains("memory limit"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_process_that_makes_no_progress_is_stopped() {
    let mut command = tokio::process::Command::new("sleep");
    command.arg("60").stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    assert!(matches!(
        process::run("sleep", command.spawn().unwrap(), &Transfer::default(), true).await,
        Err(Error::Stalled(_))
    ));
}

#[tokio::test]
async fn a_restore_stops_at_the_highest_eviction_threshold() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    let mut node = Fixture::new(binary, dir.path());
    sh(
        dir.path(),
        "mount --make-rprivate /; mount -t tmpfs -o size=100M tmpfs target; yes | head -c 8M >source/table",
    );
    let disk = node.target.path.clone();
    let mut options = crate::Options { root_dir: disk.clone(), ..crate::Options::default() };
    assert_eq!(Reserve::new(&options, &disk, &disk).bytes_available(&disk), 84 << 20);
    assert_eq!(Reserve::new(&options, dir.path(), &disk).bytes_available(&disk), 89 << 20);
    options.eviction_soft.insert("nodefs.available".into(), "95Mi".into());
    node.target.reserve = Reserve::new(&options, &disk, &disk);
    assert_eq!(node.restic.bytes_available(&node.target), 4 << 20);

    let id = node.restic.back_up(&node.source, Mode::Final).await.unwrap();
    assert!(matches!(node.restic.restore(&node.target, &id).await, Err(Error::NoSpace)));
    sh(dir.path(), "umount -l target");
}

#[tokio::test]
async fn a_write_to_a_dirty_mapped_page_reaches_the_next_backup() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    let node = Fixture::new(binary, dir.path());
    sh(dir.path(), "mkfifo written resume");
    node.restic.back_up(&node.source, Mode::Live).await.unwrap();
    let script = "import mmap; file = open('source/old', 'r+b'); page = mmap.mmap(file.fileno(), 0)
page[0] = 65; open('written', 'w').close(); open('resume').read(); page[0] = 66";
    let mut writer = tokio::process::Command::new("python3");
    let mut writer = writer.args(["-c", script]).current_dir(dir.path()).kill_on_drop(true).spawn().unwrap();
    sh(dir.path(), "cat written");
    // A `Mode::Final` backup does not flush dirty pages, just like the backup pass that runs while pods are
    // frozen.
    node.restic.back_up(&node.source, Mode::Final).await.unwrap();
    sh(dir.path(), ": >resume");
    assert!(writer.wait().await.unwrap().success());
    node.copy(Mode::Final).await;
}

#[test]
fn only_a_busy_volume_that_fits_is_copied() {
    // All sizes are in MiB.
    for (total, modified, available, expected) in [
        (1000_u64, 250_u64, 20_000_u64, true),
        (1000, 200, 20_000, false),
        (1000, 1000, 1050, false),
        (10, 10, 20_000, false),
        (10_000, 10_000, 12_000, true),
    ] {
        let usage = snapshot::Usage { apparent: 0, allocated: total << 20, modified: modified << 20 };
        assert_eq!(
            consistency::is_worth_copying(usage, available << 20),
            expected,
            "{total} {modified} {available}"
        );
    }
}

#[tokio::test]
async fn a_busy_volume_is_backed_up_from_a_copy_without_reflinks() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    if !mount_disk(dir.path(), "ext4", "600M") {
        return test_support::skip("loop devices");
    }
    let node = Fixture::new(binary.clone(), &dir.path().join("disk"));
    sh(&node.source.path, "fallocate -l 64M table");
    node.copy(Mode::Consistent).await;
    assert!(!snapshot::clone_path(&node.source.path).exists());
    assert!(snapshots_then_unmount(&binary, dir.path()).contains("copy"));
}

#[tokio::test]
async fn a_clone_is_backed_up_where_the_file_system_has_reflinks() {
    let Some(binary) = binaries().pop_first() else { return };
    let dir = tempfile::tempdir().unwrap();
    if !mount_disk(dir.path(), "xfs", "300M") {
        return test_support::skip("XFS");
    }
    let node = Fixture::new(binary.clone(), &dir.path().join("disk"));
    node.restic.back_up(&node.source, Mode::Consistent).await.unwrap();
    sh(&node.source.path, EDIT);
    node.copy(Mode::Consistent).await;
    assert!(!snapshot::clone_path(&node.source.path).exists());
    assert_eq!(snapshots_then_unmount(&binary, dir.path()).matches("clone-0").count(), 2);
}

#[tokio::test]
async fn a_confined_program_follows_no_link_and_opens_no_device() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("root");
    }
    let dir = tempfile::tempdir().unwrap();
    sh(dir.path(), "mkdir volume; touch secret volume/file; ln -s $PWD volume/out; mknod volume/null c 1 3");
    for (script, is_writable, is_allowed) in [
        ("cat data/file", false, true),
        ("echo >data/file", true, true),
        ("echo >data/file", false, false),
        ("cat data/out/secret", false, false),
        ("cat data/../secret", false, false),
        ("echo >data/out/secret", true, false),
        ("cat data/null", false, false),
    ] {
        let [scratch, volume] = ["scratch", "volume"].map(|name| dir.path().join(name));
        let mut command = confine::command(Path::new("sh"), &scratch, &volume, is_writable).unwrap();
        assert_eq!(
            command.args(["-c", script]).output().await.unwrap().status.success(),
            is_allowed,
            "{script}"
        );
    }
}

#[tokio::test]
async fn a_missing_restic_is_reported() {
    let restic = Restic::new("/missing/restic".into(), PathBuf::new(), Arc::new(Repository(PathBuf::new())));
    assert!(matches!(restic.back_up(&Transfer::default(), Mode::Live).await, Err(Error::NoRestic)));
}
