//! Three servers with a virtual IP and controllers.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use harness::{Bridge, process::output, wait_for};
use rustix::process::Pid;
use serde_json::json;

use super::{Failure, System, WRITE_TIMEOUT, address};
use crate::hosts::{network::Network, wait_for_voters};
use crate::store_faults::{network::PEER_PORT, power::PoweredDisk};

const API_PORT: u16 = 6443;
const VIRTUAL_IP: Ipv4Addr = Bridge::address(100);
const HOSTS: [(&str, u8); 3] = [("m0", 1), ("m1", 2), ("m2", 3)];
const LEASES: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
/// The controllers must work again within this time: an election, the expiry of their Lease and a margin.
const CONTROLLERS_OUTAGE_MAX: Duration = Duration::from_secs(30);

pub struct Servers {
    // Dropped before the directory in which they are mounted.
    _disks: Vec<PoweredDisk>,
    pub network: Network,
    token: String,
}

impl Servers {
    pub fn start() -> anyhow::Result<Self> {
        let mut network = Network::new(&HOSTS)?;
        let disks = HOSTS.iter().map(|(name, _)| PoweredDisk::mount(&network.path(name)));
        let _disks = disks.collect::<Result<_, _>>()?;
        network
            .start("m0", &format!("server --name m0 --advertise {} --virtual-ip {VIRTUAL_IP}", address(0)))?;
        let token = wait_for("the first server serves", || network.run("m0", "token create --server"))?;
        for name in ["m1", "m2"] {
            network.start(name, &format!("server --name {name} --join {VIRTUAL_IP} --token {token}"))?;
        }
        let kubeconfig =
            network.run("m0", &format!("kubeconfig --api-server https://{VIRTUAL_IP}:{API_PORT}"))?;
        std::fs::write(network.path("kubeconfig"), kubeconfig)?;
        wait_for_voters(&network, 3).inspect_err(|_| network.show_logs())?;
        network.kubectl("create serviceaccount probe")?;
        network.kubectl("create rolebinding probe --clusterrole edit --serviceaccount default:probe")?;
        Ok(Self { token: network.kubectl("create token probe")?, _disks, network })
    }

    pub fn lease_holder(&self) -> anyhow::Result<usize> {
        wait_for("a server runs the controllers", || self.holder_of(LEASES[0]))
    }

    /// Requires that the server with the controllers holds neither Lease after some time with this failure.
    pub fn check_handover(&self, failure: Failure) -> anyhow::Result<()> {
        wait_for("all servers accept writes", || (0..3).try_for_each(|at| self.write(address(at))))?;
        let at = self.lease_holder()?;
        let ((pid, data), failed_at) = (self.machine(at)?, Instant::now());
        failure.during(HOSTS[at].0, pid, &data, || {
            wait_for("other servers hold the Leases", || {
                for lease in LEASES {
                    ensure!(self.holder_of(lease)? != at, "{failure}: {lease} has not moved");
                }
                Ok(())
            })?;
            self.check(failed_at).map(|remark| println!("{failure}: {remark}"))
        })?
    }

    fn holder_of(&self, lease: &str) -> anyhow::Result<usize> {
        // The request may reach the failing server before the virtual IP moves.
        let get = "get lease -n kube-system --request-timeout 3s -o jsonpath={.spec.holderIdentity}";
        let holder = self.network.kubectl(&format!("{get} {lease}"))?;
        HOSTS.iter().position(|(name, _)| holder.starts_with(name)).context(holder)
    }
}

impl System for Servers {
    const PORTS: [u16; 2] = [PEER_PORT, API_PORT];
    const VIRTUAL_IP: Option<Ipv4Addr> = Some(VIRTUAL_IP);

    fn machine(&self, at: usize) -> anyhow::Result<(Pid, PathBuf)> {
        let (name, _) = HOSTS[at];
        let pid = Pid::from_raw(self.network.pid(name)?.try_into()?).context("0 is not a process ID")?;
        Ok((pid, self.network.path(name)))
    }

    fn leader(&self) -> anyhow::Result<usize> {
        let show = format!("address show to {VIRTUAL_IP}");
        let holds = |at: &usize| self.network.ip(HOSTS[*at].0, &show).is_ok_and(|found| !found.is_empty());
        wait_for("one server has the virtual IP", || {
            let holders: Vec<usize> = (0..3).filter(holds).collect();
            ensure!(holders.len() == 1, "{holders:?}");
            Ok(holders[0])
        })
    }

    fn write(&self, address: Ipv4Addr) -> anyhow::Result<()> {
        // Create objects, because concurrent updates of one object would conflict.
        let object = json!({"metadata": {"generateName": "probe-"}});
        let mut curl = Command::new("curl");
        curl.args(["-sSfk", "--noproxy", "*", "--oauth2-bearer", &self.token])
            .args(["--max-time", &WRITE_TIMEOUT.as_secs().to_string()])
            .args(["-H", "Content-Type: application/json", "-d", &object.to_string()])
            .arg(format!("https://{address}:{API_PORT}/api/v1/namespaces/default/configmaps"));
        output(&mut curl).map(drop)
    }

    fn check(&self, failed_at: Instant) -> anyhow::Result<String> {
        self.network.kubectl("delete serviceaccount default --wait=false")?;
        wait_for("a controller recreates the account", || {
            self.network.kubectl("get serviceaccount default")
        })?;
        let remark = format!("controllers work after {:.0?}", failed_at.elapsed());
        ensure!(failed_at.elapsed() <= CONTROLLERS_OUTAGE_MAX, remark);
        Ok(remark)
    }
}
