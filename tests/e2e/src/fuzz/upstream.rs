//! Runs kube-apiserver, and prints its reasons for rejecting requests that Kontiki accepted.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use anyhow::Context as _;
use harness::{
    Cluster,
    process::{Process, free_ports},
    wait_for,
};

use super::{
    corpus::items,
    rest::{Client, Resource, Response},
};
use crate::etcd::server::TestServer;

const FLAGS: &str = "--cert-dir=. --client-ca-file=ca.crt --bind-address=127.0.0.1 \
    --service-account-key-file=sa.crt --service-account-signing-key-file=sa.key \
    --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/16 \
    --advertise-address=192.0.2.1 --endpoint-reconciler-type=none --allow-privileged \
    --enable-priority-and-fairness=false --disable-admission-plugins=ResourceQuota \
    --feature-gates=AllAlpha=true,AllBeta=true,StorageVersionAPI=false,\
    CoordinatedLeaderElection=false,MutatingAdmissionPolicy=false";

pub struct Upstream {
    pub client: Client,
    /// The printed differences, by resource, field and reason.
    differences: BTreeSet<String>,
    _process: Process,
    _etcd: TestServer,
}

impl Upstream {
    /// Starts a server that accepts the credentials of the cluster's administrator.
    pub fn start(binary: &Path, cluster: &Cluster) -> anyhow::Result<Self> {
        let (credentials, port, dir) = (cluster.credentials()?, free_ports(1)?[0], cluster.dir());
        let client = Client::new(&format!("https://127.0.0.1:{port}"), &credentials)?;
        let etcd = client.runtime.block_on(TestServer::etcd())?.context("etcd is not installed")?;
        for (name, pem) in
            [("ca.crt", credentials.ca), ("sa.crt", credentials.certificate), ("sa.key", credentials.key)]
        {
            fs::write(dir.join(name), pem)?;
        }
        let mut command = Command::new(binary.canonicalize()?);
        command.current_dir(dir).args(FLAGS.split(' '));
        command.args([format!("--etcd-servers=http://{}", etcd.address), format!("--secure-port={port}")]);
        let process = Process::spawn(command, dir.join("kube-apiserver.log"))?;
        wait_for("kube-apiserver is ready", || client.get("/readyz", "*/*")?.success().map(drop))
            .with_context(|| process.log_tail())?;
        Ok(Self { client, differences: BTreeSet::new(), _process: process, _etcd: etcd })
    }

    /// Returns whether the response rejects the content of the request, and prints each new reason.
    pub fn rejects(&mut self, resource: &Resource, response: &Response, request: &str) -> bool {
        if !matches!(response.code, 400 | 422) {
            return false;
        }
        let status = response.status();
        // An older kube-apiserver cannot judge an object with newer fields.
        if status["message"].to_string().contains("strict decoding error") {
            return true;
        }
        let causes = &status["details"]["causes"];
        for cause in items(causes).chain(causes.is_null().then_some(&status)) {
            let [field, reason, message] =
                ["field", "reason", "message"].map(|key| cause[key].as_str().unwrap_or_default());
            let field = field.split(['[', ']']).step_by(2).collect::<Vec<_>>().join("[]");
            // The explanation follows the rejected value, which can be long.
            let message = &message[message.floor_char_boundary(message.len().saturating_sub(300))..];
            let difference = format!("{resource} {:.150} {reason}", field.escape_debug().to_string());
            if self.differences.insert(difference.clone()) {
                println!("DIFFERENCE: {difference}\t{message:?}\t{request}");
            }
        }
        true
    }
}
