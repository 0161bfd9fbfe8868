//! Checks of the local machine that do not need a cluster.

use std::{
    fs::{self, File},
    io::{
        self,
        ErrorKind::{NotFound, StorageFull, Unsupported},
        Write as _,
    },
    path::Path,
    time::{Duration, Instant},
};

use apiserver::pki::Validity;
use client::error::chain;
use kontiki::{PodEncryption, store::clock::now_unix_ms};
use operations::{files::failed, pki::Pki};
use rustix::fs::{Mode, OFlags, statvfs};

use super::{Fault, Finding, JOURNAL, Skip, Subject, Verdict, probe};
use crate::{
    config::{self, Role},
    install,
    service::{self, UNIT, node_client},
};

/// Minimum free disk space: twice the threshold below which the store rejects writes.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// Minimum free inodes. A single image layer can contain this many files.
const FREE_INODES_MIN: u64 = 5000;
/// Number of fsync samples from which the median is computed.
const SYNCS: usize = 15;
/// Maximum acceptable fsync latency. Every API write waits for an fsync, and the store's heartbeat interval
/// is 100 ms.
const SYNC_MAX: Duration = Duration::from_millis(100);
/// A CPU quota below this many milliseconds per second starves the service.
const CPU_QUOTA_MS_MIN: u32 = 100;
/// Exercises the nftables features that the pod and Service rules require.
const NFT_PROBE: &str = "add table inet t; add chain inet t c { type nat hook postrouting priority 100; }; \
                         add rule inet t c ct state new fib saddr type local masquerade";

pub(super) fn config(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    let finding = |fault: &dyn std::error::Error, file: Option<&Path>| {
        let problem = format!("The service cannot start with this configuration: {}", chain(fault));
        let file = file.unwrap_or(Path::new(config::FILE)).display();
        Finding::new(problem, format!("sudoedit {file}; kontiki config check"))
    };
    let findings = match &subject.config_error {
        None => Vec::new(),
        Some(config::Error::Invalid(faults)) => {
            faults.iter().map(|fault| finding(fault, fault.file())).collect()
        }
        Some(
            error @ (config::Error::Read { path, .. }
            | config::Error::Syntax { path, .. }
            | config::Error::TooLarge(path)),
        ) => vec![finding(error, Some(path))],
        Some(error) => vec![finding(error, None)],
    };
    Ok(Verdict::new(config::FILE, findings))
}

/// Reports the public key that is pinned for verifying upgrades. A missing key is not a problem: the machine
/// is healthy and can still be upgraded manually.
pub(super) fn upgrade_key(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    Ok(Verdict::new(crate::upgrade::signature::UpgradeKey::pinned()?.to_string(), None))
}

pub(super) fn kernel(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Agent)?;
    let has_namespace = |name: &&str| Path::new("/proc/self/ns").join(name).exists();
    let mut missing: Vec<String> = ["mnt", "net", "pid", "ipc", "uts"]
        .into_iter()
        .filter(|name| !has_namespace(name))
        .map(|name| format!("{name} namespaces"))
        .collect();
    if !read("/proc/self/status").contains("Seccomp:") {
        missing.push("seccomp".to_owned());
    }
    let finding = |what| {
        Finding::new(
            format!("The kernel does not support {what}: boot a kernel from your distribution"),
            "ls /boot/vmlinuz*",
        )
    };
    Ok(Verdict::new(
        format!("Linux {}", read("/proc/sys/kernel/osrelease").trim()),
        missing.iter().map(finding),
    ))
}

pub(super) fn cgroups(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Agent)?;
    let root = Path::new("/sys/fs/cgroup");
    let unified = fs::read_to_string(root.join("cgroup.controllers")).ok();
    let has = |name: &str| match &unified {
        Some(controllers) => controllers.split_whitespace().any(|controller| controller == name),
        None => root.join(name).join("cgroup.procs").exists(),
    };
    let finding = |name| {
        Finding::new(
            format!(
                "The cgroup controller {name} is not available: add cgroup_enable={name} to the kernel's command line and reboot"
            ),
            "sudoedit /etc/default/grub; update-grub   # on a Raspberry Pi: /boot/firmware/cmdline.txt",
        )
    };
    let missing = ["cpu", "memory", "pids"].into_iter().filter(|name| !has(name));
    Ok(Verdict::new(if unified.is_some() { "v2" } else { "v1" }, missing.map(finding)))
}

pub(super) fn programs(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Agent)?;
    let wireguard = has_wireguard(subject).then_some(("wg", "wireguard-tools"));
    let needed: Vec<(&str, &str)> = install::NODE_BINARIES.into_iter().chain(wireguard).collect();
    let names: Vec<&str> = needed.iter().map(|(binary, _)| *binary).collect();
    let missing = needed.iter().filter(|(binary, _)| !install::has_binary(binary));
    let findings = missing.map(|(binary, package)| {
        let package = package.split(' ').next().unwrap_or_default();
        let remedy = if install::has_binary("dnf") {
            format!("dnf install {}", package.replace("iproute2", "iproute"))
        } else {
            format!("apt-get install {package}")
        };
        Finding::new(format!("A node needs the binary `{binary}`"), remedy)
    });
    Ok(Verdict::new(names.join(", "), findings))
}

/// Checks for the required kernel modules by creating devices and rules in a temporary network namespace.
pub(super) fn modules(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Agent)?;
    probe::run(&["unshare", "--net", "true"])?;
    let mut probes = vec![
        ("veth", vec!["ip", "link", "add", "probe", "type", "veth"]),
        ("nf_tables nft_ct nft_chain_nat nft_masq nft_fib_inet", vec!["nft", NFT_PROBE]),
    ];
    if has_wireguard(subject) && !install::has_binary("wireguard-go") {
        probes.push(("wireguard", vec!["ip", "link", "add", "probe", "type", "wireguard"]));
    }
    let (mut missing, mut tried) = (Vec::new(), vec!["overlay"]);
    for (modules, command) in probes.into_iter().filter(|(_, command)| install::has_binary(command[0])) {
        tried.extend(modules.split(' ').next());
        match probe::run(&[&["unshare", "--net"][..], &command[..]].concat()) {
            Err(probe::Error::Exit { .. }) => missing.push(modules),
            outcome => drop(outcome?),
        }
    }
    let can_load = || probe::run(&["modprobe", "--dry-run", "overlay"]).is_ok();
    if !read("/proc/filesystems").contains("overlay") && !can_load() {
        missing.push("overlay");
    }
    let finding = |modules| {
        let problem = format!("The kernel cannot use {modules}; reboot if the kernel was updated");
        Finding::new(problem, format!("modprobe --all {modules}"))
    };
    Ok(Verdict::new(tried.join(", "), missing.into_iter().map(finding)))
}

pub(super) fn disk_space(subject: &Subject) -> Result<Verdict, Skip> {
    let (mut observed, mut findings, mut disks) = (Vec::new(), Vec::new(), Vec::new());
    for role in subject.config.roles() {
        let wanted = subject.config.data_dir(role);
        let dir = wanted.ancestors().find(|dir| dir.exists()).unwrap_or(&wanted);
        let disk = statvfs(dir).map_err(|why| failed("inspect", dir)(why.into()))?;
        let (free, dir) = (disk.f_bavail.saturating_mul(disk.f_frsize), dir.display());
        let eviction =
            subject.node.iter().filter(|_| role == Role::Agent).flat_map(|node| &node.eviction_hard);
        let thresholds = eviction.filter(|(signal, _)| signal.ends_with("fs.available"));
        let needed = needed_bytes(
            disk.f_blocks.saturating_mul(disk.f_frsize),
            thresholds.map(|(_, text)| text.as_str()),
        );
        observed.push(format!("{} MiB free in {dir}", free >> 20));
        // Report a disk that both roles share only once.
        if !findings.is_empty() && disks.contains(&disk.f_fsid) {
            continue;
        }
        disks.push(disk.f_fsid);
        if free < needed {
            let problem = format!(
                "Only {} MiB are free in {dir}, and the {role} needs {} MiB",
                free >> 20,
                needed >> 20
            );
            findings.push(
                Finding::new(problem, format!("du -xh -d 3 $(findmnt -no TARGET -T {dir}) | sort -h | tail"))
                    .of(Fault::Disk),
            );
        }
        if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
            let problem = format!("Only {} inodes are free in {dir}", disk.f_favail);
            findings.push(
                Finding::new(
                    problem,
                    format!("du -x --inodes -d 3 $(findmnt -no TARGET -T {dir}) | sort -n | tail"),
                )
                .of(Fault::Disk),
            );
        }
    }
    observed.dedup();
    Ok(Verdict::new(observed.join(", "), findings))
}

/// Returns the free space required on a disk of `size` bytes. Absolute eviction thresholds are ignored here:
/// the node check reports them as `DiskPressure`.
fn needed_bytes<'a>(size: u64, eviction_thresholds: impl Iterator<Item = &'a str>) -> u64 {
    let percents = eviction_thresholds.filter_map(|text| text.strip_suffix('%')?.parse::<u64>().ok());
    // 100% disables a threshold.
    percents
        .filter(|percent| *percent < 100)
        .map(|percent| size / 100 * percent)
        .fold(FREE_BYTES_MIN, u64::max)
}

pub(super) fn disk_write(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has_cluster()?;
    let finding =
        subject.config.roles().into_iter().find_map(|role| unwritable(&subject.config.data_dir(role)));
    Ok(Verdict::new("the data directories are writable", finding))
}

/// Updates a directory's access time. A child process does that, because a write to a frozen file system
/// cannot be interrupted, and would keep this process from exiting.
fn unwritable(dir: &Path) -> Option<Finding> {
    let dir = dir.to_string_lossy();
    let mount = format!("$(findmnt -no TARGET -T {dir})");
    let finding = match probe::run(&["touch", "-a", "-c", &dir]) {
        Err(probe::Error::CommandTimeout { .. }) => Finding::new(
            format!("Writes to {dir} hang: its file system is frozen, or its disk does not respond"),
            format!("fsfreeze --unfreeze {mount}   # unless a snapshot is in progress; see also dmesg"),
        ),
        Err(probe::Error::Exit { stderr }) => Finding::new(
            format!("Cannot write to {dir}: {}", stderr.rsplit(": ").next().unwrap_or_default()),
            format!(
                "dmesg --level err,warn | tail   # if the disk has no errors: mount -o remount,rw {mount}"
            ),
        ),
        Ok(_) | Err(_) => return None,
    };
    Some(finding.of(Fault::Disk))
}

pub(super) fn disk_speed(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has_cluster().and(subject.has(Role::Server))?;
    let path = subject.config.data_dir(Role::Server);
    if unwritable(&path).is_some() {
        return Err(Skip::Unwritable);
    }
    let dir = path.display();
    let median = match median_sync(&path) {
        Ok(median) => median,
        Err(why) if matches!(why.kind(), Unsupported | NotFound | StorageFull) => {
            return Err(failed("create a temporary file in", &path)(why).into());
        }
        Err(why) => {
            let remedy = format!("findmnt -T {dir}; dmesg --level err,warn | tail");
            return Ok(Verdict::new(
                "",
                [Finding::new(format!("Cannot write to {dir}: {why}"), remedy).of(Fault::Disk)],
            ));
        }
    };
    let observed = format!("a synced write in {dir} takes {median:.1?}");
    let slow = (median > SYNC_MAX).then(|| {
        Finding::new(format!("{observed}: the store needs an SSD without other heavy I/O"), "vmstat 1 5")
    });
    Ok(Verdict::new(observed, slow))
}

/// Measures the median fsync latency. Uses `O_TMPFILE`, so no file is left if the process is killed.
fn median_sync(dir: &Path) -> io::Result<Duration> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR)?);
    let mut times = Vec::new();
    for _ in 0..SYNCS {
        let started_at = Instant::now();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        times.push(started_at.elapsed());
    }
    times.sort();
    Ok(times[SYNCS / 2])
}

pub(super) fn ports(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    let findings = install::taken_ports(&subject.config).into_iter().map(|(port, what)| {
        Finding::new(
            format!("Another process is using port {port}, needed for {what}: stop it"),
            format!("ss -tlnp sport = {port}"),
        )
    });
    Ok(Verdict::new("no conflicts", findings))
}

pub(super) fn certificates(subject: &Subject) -> Result<Verdict, Skip> {
    const REJOIN: &str =
        "kontiki install --join ADDRESS --token TOKEN   # with a new token from `kontiki token create`";
    const ROTATE: &str = "kontiki rotate ca";
    // The service stays unready until every certificate is valid, so a blocking restart could hang.
    const RELOAD: &str = "systemctl restart --no-block kontiki";
    subject.has_cluster()?;
    let (mut files, mut findings) = (Vec::new(), Vec::new());
    if subject.config.has(Role::Server) {
        let dir = subject.config.data_dir(Role::Server).join("pki");
        match Pki::load(&dir) {
            Ok(_) => files.extend(["ca.crt", "store-ca.crt"].map(|name| (dir.join(name), ROTATE.to_owned()))),
            Err(why) if dir.exists() => findings.push(Finding::new(
                format!("The cluster's keys cannot be used: {}", chain(&why)),
                format!("scp -p 'OTHER-SERVER:{0}/*' {0}/   # or `kontiki restore`", dir.display()),
            )),
            Err(_) => {}
        }
    }
    // Skip the node certificates of a `kontiki up` cluster, which reissues them on every start.
    if let (Some(node), None) = (&subject.node, &subject.local) {
        let (ca, serving) = (node.ca.display(), node.server_certificate.display());
        files.extend([
            (node.ca.clone(), format!("scp SERVER:{}/pki/ca.crt {ca} && {RELOAD}", config::SERVER_DIR)),
            (node.client_certificate.clone(), REJOIN.to_owned()),
            // Deleting the serving certificate fixes this, because an agent that starts without one requests
            // a new one.
            (node.server_certificate.clone(), format!("rm -f {serving} && {RELOAD}")),
        ]);
    }
    let (now, mut ends) = (i64::try_from(now_unix_ms() / 1000).unwrap_or(i64::MAX), Vec::new());
    for (file, mut remedy) in files {
        let mut fault = None;
        let problem = match fs::read(&file).map(|pem| Validity::of(&pem)) {
            Err(why) => Some(format!("cannot be read: {why}")),
            Ok(None) => Some("is damaged".to_owned()),
            Ok(Some(validity)) => {
                ends.push(validity.until_s);
                if now < validity.from_s {
                    fault = Some(Fault::Validity);
                    "timedatectl set-ntp true".clone_into(&mut remedy);
                } else if now >= validity.until_s && remedy == ROTATE {
                    // Rotation connects to the API server, which requires a valid CA.
                    remedy = format!(
                        "openssl x509 -in {0} -signkey {1} -days 3650 -out {0}   \
                         # then follow \"Recover from an expired CA\" in the book",
                        file.display(),
                        file.with_extension("key").display()
                    );
                }
                validity.check(now).err().map(|why| why.to_string())
            }
        };
        findings.extend(problem.map(|why| Finding {
            fault,
            ..Finding::new(format!("The certificate {} {why}", file.display()), remedy)
        }));
    }
    if findings.is_empty() {
        let unusable = subject.node.as_ref().and_then(|node| node_client(node).err()).map(|why| chain(&why));
        findings
            .extend(unusable.map(|why| Finding::new(format!("The node's key is not usable: {why}"), REJOIN)));
    }
    let days = ends.into_iter().min().map(|until| (until - now) / 86_400);
    Ok(Verdict::new(
        days.map_or_else(|| "none yet".to_owned(), |days| format!("valid for {days} more days")),
        findings,
    ))
}

pub(super) fn service(subject: &Subject) -> Result<Verdict, Skip> {
    if let Some(local) = &subject.local {
        return Ok(local.processes(subject.status()?));
    }
    subject.installed()?;
    let mut findings = Vec::new();
    // A failure of `systemctl` is not a finding, because another service manager may be running Kontiki.
    let properties = "--property=ActiveState,UnitFileState,FreezerState,MainPID,CPUQuotaPerSecUSec";
    let unit = probe::run(&["systemctl", "show", properties, UNIT]).unwrap_or_default();
    if unit.lines().any(|line| line == "UnitFileState=disabled") {
        findings.push(Finding::new("The service does not start at boot", "systemctl enable kontiki"));
    }
    let supervisor = unit.lines().find_map(|line| line.strip_prefix("MainPID=")?.parse().ok());
    let pids = Role::ALL.into_iter().filter_map(service::pid).chain(supervisor);
    let paused: Vec<u32> =
        pids.filter(|pid| read(&format!("/proc/{pid}/status")).contains("State:\tT")).collect();
    if let Some(finding) = halt(&unit, &paused) {
        findings.push(finding.of(Fault::Stopped));
        return Ok(Verdict::new("", findings));
    }
    let roles = &subject.status()?.roles;
    findings.extend(roles.iter().filter_map(|of| {
        let mut problem = of.problem.clone()?;
        if of.role == Role::Agent && subject.node.is_none() {
            let dir = subject.config.data_dir(of.role);
            problem +=
                &format!(". If it has joined before, check that the disk of {} is mounted", dir.display());
        }
        Some(Finding::new(problem, JOURNAL).of(if of.pid.is_some() { Fault::Unready } else { Fault::Exited }))
    }));
    let observed: Vec<String> = roles.iter().map(|of| format!("the {} is ready", of.role)).collect();
    Ok(Verdict::new(observed.join(", "), findings))
}

/// Reports a service that does not run, given its unit's properties and the processes that a signal has paused.
fn halt(unit: &str, paused: &[u32]) -> Option<Finding> {
    let has = |wanted: &str| unit.lines().any(|line| line == wanted);
    if !has("UnitFileState=") && (has("ActiveState=inactive") || has("ActiveState=failed")) {
        return Some(Finding::new("The service is stopped", "systemctl start kontiki"));
    }
    if has("FreezerState=frozen") {
        return Some(Finding::new("The service is frozen", "systemctl thaw kontiki"));
    }
    let quota = unit.lines().find_map(|line| line.strip_prefix("CPUQuotaPerSecUSec=")?.strip_suffix("ms"));
    if let Some(ms) = quota.filter(|ms| ms.parse::<u32>().is_ok_and(|ms| ms < CPU_QUOTA_MS_MIN)) {
        let problem = format!("The service's CPU quota is only {ms} ms per second");
        return Some(Finding::new(problem, "systemctl set-property kontiki CPUQuota="));
    }
    let pids = paused.iter().map(u32::to_string).collect::<Vec<_>>().join(" ");
    (!paused.is_empty())
        .then(|| Finding::new("The service is paused by a signal", format!("kill -CONT {pids}")))
}

fn has_wireguard(subject: &Subject) -> bool {
    subject.config.text("pod-encryption").as_deref() == Some("wireguard")
        || subject.node.as_ref().is_some_and(|node| node.pod_encryption == Some(PodEncryption::WireGuard))
        || subject.node.as_ref().is_some_and(|node| node.clusterset_key_file().exists())
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_needs_the_largest_eviction_threshold_that_is_in_force() {
        let needed = |thresholds: &[&str]| needed_bytes(100 << 30, thresholds.iter().copied());
        assert_eq!(needed(&["10%", "15%"]), 15 << 30);
        assert_eq!(needed(&["100%", "0%", "1Gi"]), FREE_BYTES_MIN);
    }

    #[test]
    fn a_stopped_frozen_or_paused_service_is_resumed_with_the_matching_command() {
        for (unit, paused, expected) in [
            ("ActiveState=active\nFreezerState=running", &[][..], None),
            ("ActiveState=inactive\nUnitFileState=", &[], None),
            ("ActiveState=failed\nUnitFileState=enabled", &[], Some("systemctl start kontiki")),
            ("ActiveState=active\nFreezerState=frozen", &[], Some("systemctl thaw kontiki")),
            ("CPUQuotaPerSecUSec=10ms", &[], Some("systemctl set-property kontiki CPUQuota=")),
            ("CPUQuotaPerSecUSec=500ms", &[], None),
            ("ActiveState=active", &[7, 8], Some("kill -CONT 7 8")),
        ] {
            assert_eq!(halt(unit, paused).map(|finding| finding.remedy).as_deref(), expected, "{unit}");
        }
    }

    #[test]
    fn a_certificate_is_reported_outside_its_validity_and_near_expiry() {
        const DAY: i64 = 86_400;
        for (days, today, is_fine) in
            [(365, -1, false), (365, 330, true), (365, 340, false), (365, 365, false), (10, 8, true)]
        {
            assert_eq!(
                Validity { from_s: 0, until_s: days * DAY }.check(today * DAY).is_ok(),
                is_fine,
                "day {today} of {days}"
            );
        }
    }
}
