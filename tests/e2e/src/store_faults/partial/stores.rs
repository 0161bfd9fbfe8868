//! Three members of the store, or of etcd.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use proto::etcd::etcdserverpb::{PutRequest, kv_client::KvClient};
use rustix::process::Pid;
use tokio::runtime::Runtime;

use super::{System, WRITE_TIMEOUT};
use crate::store_faults::calls::channel;
use crate::store_faults::cluster::{Cluster, Layout};
use crate::store_faults::network::{CLIENT_PORT, PEER_PORT};

pub struct Stores {
    cluster: Cluster,
    runtime: Runtime,
}

impl Stores {
    pub fn start(etcd: bool) -> anyhow::Result<Self> {
        harness::isolate()?;
        let (runtime, layout) = (Runtime::new()?, Layout { powered_disks: true, etcd, ..Layout::default() });
        Ok(Self { cluster: runtime.block_on(Cluster::start(layout))?, runtime })
    }
}

impl System for Stores {
    const PORTS: [u16; 2] = [PEER_PORT, CLIENT_PORT];

    fn machine(&self, at: usize) -> anyhow::Result<(Pid, PathBuf)> {
        Ok((self.cluster.pid(at)?, self.cluster.data(at)))
    }

    fn leader(&self) -> anyhow::Result<usize> {
        self.runtime.block_on(self.cluster.leader())
    }

    fn write(&self, address: Ipv4Addr) -> anyhow::Result<()> {
        self.runtime.block_on(async {
            let mut kv = KvClient::new(channel((address, CLIENT_PORT).into()));
            let put = kv.put(PutRequest { key: "probe".into(), ..Default::default() });
            Ok(tokio::time::timeout(WRITE_TIMEOUT, put).await?.map(drop)?)
        })
    }
}
