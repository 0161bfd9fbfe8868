//! k3s servers with embedded etcd, without agents and add-ons. Each needs its own network namespace, because
//! k3s has fixed ports.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use anyhow::Context;
use harness::Bridge;

use super::{CLUSTER_CIDR, Server, name, upstream::UNLIMITED};

const FLAGS: [&str; 9] = [
    "server",
    "--token=bench",
    "--disable-agent",
    "--disable=coredns,servicelb,traefik,local-storage,metrics-server,runtimes",
    "--disable-cloud-controller",
    "--disable-helm-controller",
    "--disable-network-policy",
    "--flannel-backend=none",
    "--egress-selector-mode=disabled",
];

/// Isolates this thread, creates a host for each server, and returns their API addresses.
pub(super) fn network(servers: usize) -> anyhow::Result<(Bridge, Vec<SocketAddr>)> {
    let (mut bridge, mut addresses) = (Bridge::new().context("k3s needs root")?, Vec::new());
    // k3s reads and writes this directory whatever its data directory is. Hide that of a real installation.
    harness::process::run("mount -t tmpfs -o X-mount.mkdir tmpfs /etc/rancher")?;
    for (index, number) in (0..servers).zip(1..) {
        bridge.add(&name(index), number)?;
        addresses.push((Bridge::address(number), 6443).into());
    }
    Ok((bridge, addresses))
}

pub(super) fn command(server: &Server, path: &Path, index: usize) -> anyhow::Result<Command> {
    let (name, ip) = (name(index), server.addresses[index].ip().to_string());
    let (mut command, dir) = (Bridge::command(&name, path), server.dir.path().join(&name));
    command.args(FLAGS).args(["--node-name", &name, "--node-ip", &ip, "--cluster-cidr", CLUSTER_CIDR]);
    command.arg("--data-dir").arg(&dir);
    for flag in UNLIMITED {
        command.args(["controller-manager", "scheduler"].map(|plugin| format!("--kube-{plugin}-arg={flag}")));
    }
    if index > 0 {
        command.arg(format!("--server=https://{}", server.addresses[0]));
        return Ok(command);
    }
    // k3s keeps the CAs that it finds, so the benchmark's certificates are valid.
    let tls = dir.join("server/tls");
    fs::create_dir_all(&tls)?;
    for ca in ["client-ca", "server-ca"] {
        fs::write(tls.join(format!("{ca}.crt")), server.pki.ca())?;
        fs::write(tls.join(format!("{ca}.key")), server.pki.ca_key())?;
    }
    command.arg("--cluster-init");
    Ok(command)
}
