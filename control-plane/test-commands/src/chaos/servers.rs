//! The API servers of one run, and the faults that kill them.
//!
//! With three servers, the workload and the observer use one follower, which is never killed. The program uses
//! the other follower, so that the loss of the store's leader and the loss of its own server are separate faults.

use chaos::{Author, Failure, Injection, Kind, Scheduled, Target};
use kontiki::{Caller, ControlPlane, testing::Cluster};
use store_client::Revision;
use tonic::transport::Channel;

pub(super) struct Servers {
    cluster: Cluster,
    /// The namespace and name of the program's service account.
    service_account: Option<(String, String)>,
    spared: String,
    /// The server that the program is connected to.
    programs: String,
    /// The killed server, and when it restarts.
    killed: Option<(String, u64)>,
}

impl Servers {
    /// Returns the number of servers that a plan needs. One starts several times faster than three.
    pub(super) fn count(plan: &[Injection]) -> usize {
        if plan.iter().any(|fault| matches!(fault.kind(), Kind::LeaderKill | Kind::ServerKill)) {
            3
        } else {
            1
        }
    }

    pub(super) async fn new(
        cluster: Cluster,
        service_account: Option<(String, String)>,
    ) -> Result<Self, kontiki::testing::Error> {
        let leader = cluster.leader().await?.name().to_owned();
        let mut followers = cluster.servers().iter().map(ControlPlane::name).filter(|name| *name != leader);
        let [spared, programs] = [(); 2].map(|()| followers.next().unwrap_or(&leader).to_owned());
        Ok(Self { cluster, service_account, spared, programs, killed: None })
    }

    /// Returns the server that is never killed.
    pub(super) fn spared(&self) -> &ControlPlane {
        self.running(&self.spared)
    }

    /// Returns the latest revision on any running server.
    pub(super) fn revision(&self) -> Revision {
        let stores = self.cluster.servers().iter().filter_map(ControlPlane::store);
        stores.map(|store| store.revision()).max().unwrap_or(Revision(0))
    }

    pub(super) fn connect_workload(&self) -> Channel {
        self.spared().api().local_channel(caller(None, Author::WORKLOAD))
    }

    pub(super) fn connect_program(&self) -> Channel {
        self.running(&self.programs).api().local_channel(caller(self.service_account.as_ref(), "program"))
    }

    /// Kills the target of a fault, unless a server is already down. Returns whether the program must reconnect.
    pub(super) async fn kill(&mut self, run: &chaos::Shared, fault: Scheduled) -> Result<bool, Failure> {
        let leader = self.cluster.leader().await.map_err(Failure::setup)?.name().to_owned();
        let (victim, role) = match fault.target {
            Target::ControllersServer => (self.programs.clone(), "the program's API server"),
            _ => (leader, "the store's leader"),
        };
        if self.killed.is_some() || victim == self.spared {
            return Ok(false);
        }
        run.lock().disrupted(role, fault);
        self.killed = Some((victim.clone(), run.lock().now_ms() + fault.for_ms));
        self.cluster.kill(&victim).await.map_err(Failure::setup)?;
        run.lock().stay_busy(0);
        let loses_server = victim == self.programs;
        if loses_server {
            self.programs.clone_from(&self.spared);
        }
        Ok(loses_server)
    }

    /// Restarts the killed server when that is due.
    pub(super) async fn tick(&mut self, now_ms: u64) -> Result<(), Failure> {
        let Some((name, _)) = self.killed.take_if(|(_, until_ms)| *until_ms <= now_ms) else { return Ok(()) };
        self.cluster.restart(&name).await.map_err(Failure::setup)
    }

    fn running(&self, name: &str) -> &ControlPlane {
        self.cluster
            .servers()
            .iter()
            .find(|server| server.name() == name)
            .expect("clients leave a killed server")
    }
}

/// The impersonator tells the clients' writes from the cluster's. See [`Author::WORKLOAD`].
fn caller(service_account: Option<&(String, String)>, impersonator: &str) -> Caller {
    let (user, groups) = match service_account {
        Some((namespace, name)) => (
            api::identity::service_account_user(namespace, name),
            api::identity::service_account_groups(namespace),
        ),
        None => ("kubernetes-admin".to_owned(), vec!["system:masters".to_owned()]),
    };
    Caller { user, groups, impersonator: impersonator.to_owned(), ..Caller::default() }
}
