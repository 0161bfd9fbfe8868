//! Command lines of the upstream components, arranged as by kubeadm: each API server uses its own etcd member,
//! and each controller manager and scheduler its own API server.

use std::{path::Path, process::Command};

use super::{CLUSTER_CIDR, Server};
use crate::{process, store::members::Members};

/// The upstream control plane components other than kube-apiserver and etcd. Their Leases have the same names.
pub(super) const PLUGINS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
/// Lifts the plugins' client rate limits.
pub(super) const UNLIMITED: [&str; 2] = ["--kube-api-qps=5000", "--kube-api-burst=5000"];

/// The flags needed to run kube-apiserver standalone on loopback. All other settings use their defaults.
const API_SERVER_FLAGS: [&str; 7] = [
    "--enable-admission-plugins=NodeRestriction",
    "--authorization-mode=Node,RBAC",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--advertise-address=192.0.2.1",
    "--endpoint-reconciler-type=none",
    // On a slow machine, deleting all pods exceeds the default timeout of one minute.
    "--request-timeout=30m",
];

pub(super) fn api_server(
    server: &Server,
    path: &Path,
    etcd: &Members,
    index: usize,
) -> anyhow::Result<Command> {
    let address = server.addresses[index];
    let issued = server.pki.server("kube-apiserver", &[address.ip()], "cluster.local")?;
    let certificate = server.write(&format!("server-{index}.crt"), &issued.certificate)?;
    let key = server.write(&format!("server-{index}.key"), &issued.key)?;
    let pki = server.pki_dir().display().to_string();
    let mut command = process::command(path, server.pinned);
    command.args(API_SERVER_FLAGS).args([
        format!("--etcd-servers=http://{}", etcd.targets[index].address),
        format!("--bind-address={}", address.ip()),
        format!("--secure-port={}", address.port()),
        format!("--tls-cert-file={certificate}"),
        format!("--tls-private-key-file={key}"),
        format!("--client-ca-file={pki}/ca.crt"),
        // kube-apiserver cannot derive the service account public key from a PKCS #8 private key, so pass it
        // a certificate. Any matching certificate and key work.
        format!("--service-account-key-file={pki}/ca.crt"),
        format!("--service-account-signing-key-file={pki}/ca.key"),
    ]);
    Ok(command)
}

pub(super) fn plugins(server: &Server, api_server: &Path, index: usize) -> anyhow::Result<[Command; 2]> {
    let urls = [("bench".to_owned(), format!("https://{}", server.addresses[index]))];
    let kubeconfig = server.write(&format!("kubeconfig-{index}"), &server.pki.admin_kubeconfig(&urls)?)?;
    let [mut controllers, scheduler] = PLUGINS.map(|name| {
        let mut command = process::command(&api_server.with_file_name(name), server.pinned);
        command.args(["--kubeconfig", &kubeconfig, "--secure-port=0"]).args(UNLIMITED);
        command.arg(format!("--leader-elect={}", server.addresses.len() > 1));
        command
    });
    controllers.args(["--allocate-node-cidrs", "--cluster-cidr", CLUSTER_CIDR, "--root-ca-file"]);
    controllers.arg(server.pki_dir().join("ca.crt"));
    Ok([controllers, scheduler])
}
