//! Requests that the tests send to members, apart from the workload.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::transport::{Channel, Endpoint};

use crate::store_faults::cluster::Cluster;
use crate::store_faults::limits::{CALL, POLL, READY};
use harness::store_load::requests;
use harness::store_load::workload::PREFIX;

impl Cluster {
    /// Waits until a member serves a linearizable read.
    pub async fn ready(&mut self, at: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        loop {
            let request = pb::RangeRequest { key: "ready".into(), ..Default::default() };
            let Err(error) = self.kv(at).range(request).await else {
                return Ok(());
            };
            if self.has_ended(at)? || Instant::now() > deadline {
                bail!("member {at} does not serve: {error}\n{}", self.member_log_tail(at));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits for a member that reports itself as leader, and returns its index.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let deadline = Instant::now() + READY;
        loop {
            for at in self.members() {
                let Ok(status) = self.status(at).await else { continue };
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok(at);
                }
            }
            ensure!(Instant::now() < deadline, "no leader");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until all members have reached `revision`, and checks that their hashes match.
    pub async fn agree(&self, revision: i64) -> anyhow::Result<()> {
        let deadline = Instant::now() + READY;
        let mut hashes = Vec::new();
        for at in self.members() {
            loop {
                let request = pb::HashKvRequest { revision };
                match self.maintenance(at).hash_kv(request).await {
                    Ok(response) => break hashes.push(response.into_inner().hash),
                    Err(error) => {
                        ensure!(Instant::now() < deadline, "member {at} does not reach {revision}: {error}")
                    }
                }
                tokio::time::sleep(POLL).await;
            }
        }
        ensure!(
            hashes.windows(2).all(|pair| pair[0] == pair[1]),
            "S5: hashes at revision {revision}: {hashes:?}"
        );
        Ok(())
    }

    /// Returns a member's status.
    pub async fn status(&self, at: usize) -> anyhow::Result<pb::StatusResponse> {
        Ok(self.maintenance(at).status(pb::StatusRequest::default()).await?.into_inner())
    }

    /// Whether a member other than `old` is the leader in a term later than `term`.
    pub async fn leads_since(&self, term: u64, old: usize) -> bool {
        for at in self.members().into_iter().filter(|at| *at != old) {
            let Ok(status) = self.status(at).await else { continue };
            let itself = status.header.is_some_and(|header| header.member_id == status.leader);
            if itself && status.raft_term > term {
                return true;
            }
        }
        false
    }

    /// Grants a lease with a TTL of `seconds` and returns its ID.
    pub async fn grant(&self, at: usize, seconds: i64) -> anyhow::Result<i64> {
        let request = pb::LeaseGrantRequest { ttl: seconds, id: 0 };
        Ok(self.leases(at).lease_grant(request).await?.into_inner().id)
    }

    /// Returns a lease's remaining TTL in seconds, or -1 if it has expired.
    pub async fn time_to_live(&self, at: usize, lease: i64) -> anyhow::Result<i64> {
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
        Ok(self.leases(at).lease_time_to_live(request).await?.into_inner().ttl)
    }

    /// Checks that a member accepts writes, with a no-op transaction that does not change the revision.
    pub async fn try_write(&self, at: usize, bytes: usize) -> Result<(), tonic::Status> {
        let version = requests::equals("never".into(), pb::compare::TargetUnion::Version(1));
        let never = pb::Compare { result: pb::compare::CompareResult::Greater.into(), ..version };
        // Random bytes take their full size in a compressed log.
        let mut value = vec![0; bytes];
        rand::fill(&mut value[..]);
        let put = requests::put("never".into(), value.into());
        let txn = pb::TxnRequest { compare: vec![never], success: vec![put], failure: vec![] };
        self.kv(at).txn(txn).await.map(drop)
    }

    /// Writes a key, and returns the revision.
    pub async fn put(&self, at: usize, key: &'static str) -> anyhow::Result<i64> {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        let header = self.kv(at).put(put).await?.into_inner().header;
        Ok(header.context("the response has no header")?.revision)
    }

    /// Sends a transaction, and returns the revision.
    pub async fn txn(&self, at: usize, txn: pb::TxnRequest) -> anyhow::Result<i64> {
        let header = self.kv(at).txn(txn).await?.into_inner().header;
        Ok(header.context("the response has no header")?.revision)
    }

    /// Reads the workload's keys from a member at `revision`, or at the latest revision if it is 0.
    pub async fn read(&self, at: usize, serializable: bool, revision: i64) -> Result<(), tonic::Status> {
        let everything = pb::RangeRequest {
            key: PREFIX.into(),
            range_end: "w0".into(),
            serializable,
            revision,
            ..Default::default()
        };
        self.kv(at).range(everything).await.map(drop)
    }

    /// Returns the IDs of the members with a `NOSPACE` alarm, according to member `at`.
    pub async fn short_of_space(&self, at: usize) -> anyhow::Result<Vec<u64>> {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Get.into(),
            member_id: 0,
            alarm: pb::AlarmType::Nospace.into(),
        };
        let response = self.maintenance(at).alarm(request).await?.into_inner();
        Ok(response.alarms.iter().map(|alarm| alarm.member_id).collect())
    }

    /// Returns the ID that a member reports.
    pub async fn id(&self, at: usize) -> anyhow::Result<u64> {
        let header = self.status(at).await?.header;
        Ok(header.context("the response has no header")?.member_id)
    }

    pub(crate) fn members_service(&self, at: usize) -> ClusterClient<Channel> {
        ClusterClient::new(channel(self.client_address(at)))
    }

    pub(crate) fn kv(&self, at: usize) -> KvClient<Channel> {
        KvClient::new(channel(self.client_address(at)))
    }

    /// Returns a client for test setup. Setup latency is not under test, so the timeout is [`READY`].
    pub(crate) fn setup_kv(&self, at: usize) -> KvClient<Channel> {
        KvClient::new(endpoint(self.client_address(at)).connect_timeout(READY).timeout(READY).connect_lazy())
    }

    fn leases(&self, at: usize) -> LeaseClient<Channel> {
        LeaseClient::new(channel(self.client_address(at)))
    }

    fn maintenance(&self, at: usize) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(channel(self.client_address(at)))
    }
}

/// Returns a channel that connects lazily.
pub fn channel(address: SocketAddr) -> Channel {
    endpoint(address).connect_timeout(Duration::from_millis(500)).timeout(CALL).connect_lazy()
}

fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("an address makes a URL")
}
