//! Fault injection: kills, restarts, pauses and network partitions.
//!
//! Each method returns once the remaining majority of servers is serving again, or immediately if no majority
//! remains.

use async_recursion::async_recursion as boxed;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use tokio::time::timeout;

use super::{Cluster, Error, limits, network, process::Process, slot::Slot, wait_for};
use crate::ControlPlane;

impl Cluster {
    /// Returns the store leader, waiting for any election in progress. Fails if faults have left no majority.
    pub fn leader(&self) -> BoxFuture<'_, Result<&ControlPlane, Error>> {
        Box::pin(async move {
            let majority = self.majority();
            if majority.is_empty() {
                return Err(Error::NoMajority);
            }
            let index = wait_for("a leader", || std::future::ready(sole_leader(&majority))).await?;
            Ok(majority[index])
        })
    }

    /// Kills the server that leads the store, as [`Cluster::kill`] does, and returns its name.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), kontiki::testing::Error> {
    /// let mut cluster = kontiki::testing::Cluster::builder().servers(3).start().await?;
    /// let killed = cluster.kill_leader().await?;
    /// assert_ne!(cluster.leader().await?.name(), killed);
    /// cluster.restart(&killed).await?;
    /// # Ok(()) }
    /// ```
    #[boxed]
    pub async fn kill_leader(&mut self) -> Result<String, Error> {
        let name = self.leader().await?.name().to_owned();
        self.kill(&name).await?;
        Ok(name)
    }

    /// Crashes a server: leadership is not transferred, and its connections break. Returns when the other
    /// servers are serving again. Fails if less than a majority would be left running.
    #[boxed]
    pub async fn kill(&mut self, name: &str) -> Result<(), Error> {
        self.process(name)?;
        if self.servers.len() <= self.quorum() {
            return Err(Error::Quorum(name.to_owned()));
        }
        self.terminate(name)?;
        self.settle().await
    }

    /// Restarts a server with the same stored state and address, killing it first if it is running. Waits
    /// until the server is serving, unless other faults prevent that.
    ///
    /// The plugin instances are reused, so state in their fields survives the restart.
    #[boxed]
    pub async fn restart(&mut self, name: &str) -> Result<(), Error> {
        let index = self.terminate(name)?;
        let server = self.slots[index].spawn(self.partition.subscribe()).await?;
        self.servers.push(server);
        self.servers.sort_by(|a, b| a.name().cmp(b.name()));
        self.settle().await
    }

    /// Freezes a server and its plugins until [`heal`](Self::heal), like SIGSTOP. Connections stay open but
    /// receive no responses. If the other servers form a majority, waits until they are serving again.
    #[boxed]
    pub async fn pause(&mut self, name: &str) -> Result<(), Error> {
        self.process(name)?.pause().await?;
        self.settle().await
    }

    /// Drops all store traffic between these servers and the others until [`heal`](Self::heal), replacing any
    /// earlier partition. Clients keep their connections to both sides. Returns when the majority serves
    /// again, if there is one.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), kontiki::testing::Error> {
    /// # let mut cluster = kontiki::testing::Cluster::builder().servers(3).start().await?;
    /// let leader = cluster.leader().await?.name().to_owned();
    /// cluster.partition(&[&leader]).await?;
    /// assert_ne!(cluster.leader().await?.name(), leader);
    /// cluster.heal().await?;
    /// # Ok(()) }
    /// ```
    pub fn partition<'a>(&'a mut self, names: &'a [&'a str]) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let mut side = network::Partition::new();
            for name in names {
                side.insert(self.slot(name)?.index);
            }
            self.partition.send_replace(side);
            self.settle().await
        })
    }

    /// Removes the partition and resumes paused servers. Returns when they have caught up. Killed servers
    /// stay down.
    #[boxed]
    pub async fn heal(&mut self) -> Result<(), Error> {
        self.partition.send_replace(network::Partition::new());
        self.slots.iter().filter_map(|slot| slot.process.as_ref()).for_each(Process::resume);
        self.settle().await
    }

    /// Waits until every server in the majority serves consistent reads, then routes new connections to those
    /// servers.
    pub(super) async fn settle(&self) -> Result<(), Error> {
        let mut backends = Vec::new();
        for server in self.majority() {
            timeout(limits::WAIT_MAX, server.ready())
                .await
                .map_err(|_| Error::Timeout("a server to be ready"))??;
            let client = &server.client();
            let read = move || async move {
                timeout(limits::PROBE_MAX, client.all::<Namespace>().list()).await.ok()?.ok()
            };
            wait_for("a server to catch up", read).await?;
            backends.push(server.address());
        }
        if backends.is_empty() {
            backends = self.servers.iter().map(ControlPlane::address).collect();
        }
        self.backends.send_replace(backends);
        Ok(())
    }

    /// The active servers that can reach a quorum; empty if there are none.
    fn majority(&self) -> Vec<&ControlPlane> {
        let side = self.partition.borrow();
        let is_active =
            |server: &&ControlPlane| self.process(server.name()).is_ok_and(|process| !process.is_paused());
        let is_cut_off =
            |server: &&ControlPlane| self.slot(server.name()).is_ok_and(|slot| side.contains(&slot.index));
        let (cut_off, rest): (Vec<_>, Vec<_>) = self.servers.iter().filter(is_active).partition(is_cut_off);
        [cut_off, rest].into_iter().find(|servers| servers.len() >= self.quorum()).unwrap_or_default()
    }

    fn quorum(&self) -> usize {
        self.slots.len() / 2 + 1
    }

    /// Kills a server if it is running, and returns its index.
    fn terminate(&mut self, name: &str) -> Result<usize, Error> {
        let index = self.slot(name)?.index;
        let address = self.slots[index].api.address;
        self.backends.send_modify(|backends| backends.retain(|backend| *backend != address));
        self.servers.retain(|server| server.name() != name);
        self.slots[index].process = None;
        Ok(index)
    }

    fn slot(&self, name: &str) -> Result<&Slot, Error> {
        self.slots.iter().find(|slot| slot.name == name).ok_or_else(|| Error::NoSuchServer(name.to_owned()))
    }

    fn process(&self, name: &str) -> Result<&Process, Error> {
        self.slot(name)?.process.as_ref().ok_or_else(|| Error::NoSuchServer(name.to_owned()))
    }
}

/// Returns the index of the only server that claims leadership. A deposed leader keeps claiming it until it
/// hears from its successor, so two claims are inconclusive.
fn sole_leader(servers: &[&ControlPlane]) -> Option<usize> {
    let leads = |index: &usize| servers[*index].store().is_some_and(|store| store.leadership_now().is_self);
    let mut leaders = (0..servers.len()).filter(leads);
    leaders.next().filter(|_| leaders.next().is_none())
}
