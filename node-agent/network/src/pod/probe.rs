//! A temporary network namespace that is attached like a pod, so that diagnostics take a pod's path.
//!
//! The namespace has the one address of the node's pod CIDR that is never allocated, and no policy selects it.
//! Only a file descriptor refers to it, so the kernel removes it with its veth and route if the process is
//! killed. The veth has a fixed name, which allows one probe per machine at a time.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;

use async_recursion::async_recursion as boxed;
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns, unshare};

use super::error::{Error, Result};
use super::{Options, ipam, links, routes, underlay};
use crate::Family;

/// The network namespace of the calling thread.
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// A network namespace on the built-in pod network.
#[derive(Debug)]
pub struct Probe {
    namespace: File,
    cidr: IpNet,
}

impl Probe {
    /// The name of the host-side veth. No pod has it, because their names are alphanumeric.
    pub const INTERFACE: &str = "kv-probe";

    /// Attaches a new namespace to the pod network of the node with these `options`. Returns `None` while
    /// another probe is attached.
    #[boxed]
    pub async fn attach(options: &Options, family: Family) -> Result<Option<Self>> {
        let mut cidrs = routes::own_cidrs(options.interface_group()).await?.into_iter();
        let cidr = cidrs.find(|cidr| Family::of(cidr.addr()) == family);
        let (cidr, address) = cidr
            .and_then(|cidr| Some((cidr, ipam::spare(&cidr)?)))
            .ok_or_else(|| Error::NotReady("the node has no route for its pod CIDR".into()))?;
        let namespace = on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open(OWN_NAMESPACE)
        });
        let namespace = namespace.map_err(Error::file("creating", OWN_NAMESPACE))?;
        let host = File::open(OWN_NAMESPACE).map_err(Error::file("opening", OWN_NAMESPACE))?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", namespace.as_raw_fd()));
        let mtu = underlay::mtu_of(&options.node_addresses).await?;
        let is_attached = links::connect_probe(options, &path, host, address, cidr, mtu).await?;
        Ok(is_attached.then_some(Self { namespace, cidr }))
    }

    /// Returns the node's pod CIDR.
    pub fn cidr(&self) -> IpNet {
        self.cidr
    }

    /// Runs `work` in the namespace, and blocks until it returns. Threads that it starts inherit the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        let done = on_new_thread(|| setns(self.namespace.as_fd(), CloneFlags::CLONE_NEWNET).map(|()| work()));
        done.map_err(|why| Error::file("entering", OWN_NAMESPACE)(why.into()))
    }

    /// Removes the veth now. After a drop, the kernel removes it in the background.
    #[boxed]
    pub async fn detach(self) -> Result<()> {
        links::delete(Self::INTERFACE.to_owned()).await
    }
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|why| std::panic::resume_unwind(why))
}
