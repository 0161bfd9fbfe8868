//! Checks of the local machine that do not need a cluster.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use apiserver::pki::Validity;
use client::error::chain;
use kontiki::{PodEncryption, store::clock::now_unix_ms};
use operations::{files::failed, pki::Pki};
use rustix::fs::{Mode, OFlags, statvfs};

use super::{Finding, JOURNAL, Skip, Subject, Verdict, probe};
use crate::{
    config::{self, Role},
    install,
    service::{UNIT, node_client},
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
    let (mut observed, mut findings) = (Vec::new(), Vec::new());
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
        if free < needed {
            let problem = format!(
                "Only {} MiB are free in {dir}, and the {role} needs {} MiB",
                free >> 20,
                needed >> 20
            );
            findings.push(Finding::new(
                problem,
                format!("du -xh -d 3 $(findmnt -no TARGET -T {dir}) | sort -h | tail"),
            ));
        }
        if disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN {
            let problem = format!("Only {} inodes are free in {dir}", disk.f_favail);
            findings.push(Finding::new(
                problem,
                format!("du -x --inodes -d 3 $(findmnt -no TARGET -T {dir}) | sort -n | tail"),
            ));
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

pub(super) fn disk_speed(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has_cluster().and(subject.has(Role::Server))?;
    let path = subject.config.data_dir(Role::Server);
    let dir = path.display();
    let median = match median_sync(&path) {
        Ok(median) => median,
        Err(why) if matches!(why.kind(), io::ErrorKind::Unsupported | io::ErrorKind::NotFound) => {
            return Err(failed("create a temporary file in", &path)(why).into());
        }
        Err(why) => {
            let remedy = format!("findmnt -T {dir}; dmesg --level err,warn | tail");
            return Ok(Verdict::new("", [Finding::new(format!("Cannot write to {dir}: {why}"), remedy)]));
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
        let problem = match fs::read(&file).map(|pem| Validity::of(&pem)) {
            Err(why) => Some(format!("cannot be read: {why}")),
            Ok(None) => Some("is damaged".to_owned()),
            Ok(Some(validity)) => {
                ends.push(validity.until_s);
                if now < validity.from_s {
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
        findings.extend(
            problem.map(|why| Finding::new(format!("The certificate {} {why}", file.display()), remedy)),
        );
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
    if let Ok(unit) = probe::run(&["systemctl", "show", "--property=ActiveState,UnitFileState", UNIT]) {
        let has = |wanted: &str| unit.lines().any(|line| line == wanted);
        if has("UnitFileState=disabled") {
            findings.push(Finding::new("The service does not start at boot", "systemctl enable kontiki"));
        }
        if !has("UnitFileState=") && (has("ActiveState=inactive") || has("ActiveState=failed")) {
            findings.push(Finding::new("The service is stopped", "systemctl start kontiki"));
            return Ok(Verdict::new("", findings));
        }
    }
    let roles = &subject.status()?.roles;
    findings.extend(roles.iter().filter_map(|of| Some(Finding::new(of.problem.as_ref()?, JOURNAL))));
    let observed: Vec<String> = roles.iter().map(|of| format!("the {} is ready", of.role)).collect();
    Ok(Verdict::new(observed.join(", "), findings))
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
