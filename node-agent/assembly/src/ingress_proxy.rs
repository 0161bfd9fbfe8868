//! The ingress proxy of a node: its options, its cgroup, and its removal.

use std::sync::Arc;

use tracing::warn;

use crate::{Error, Options, subprocess};

pub(crate) fn options(of: &Options) -> ingress::Options {
    ingress::Options {
        address: of.wildcard(),
        ports: of.ingress_ports,
        reserved: vec![of.port],
        trusted_proxies: ingress::TrustedProxies {
            ranges: of.ingress_trusted_proxies.clone(),
            use_proxy_protocol: of.ingress_proxy_protocol,
        },
        node_name: of.name.clone(),
        pod_cidrs: of.cluster_cidr.iter().collect(),
        service_cidrs: of.service_cidr.iter().collect(),
        memory_bytes: memory_bytes(of),
        process: process(of),
    }
}

/// Returns the subprocess options, or `None` if this binary cannot be re-executed as the proxy.
fn process(of: &Options) -> Option<ingress::process::Options> {
    if !subprocess::has_subprocesses() {
        warn!(
            "the ingress proxy runs with the privileges of this process: call \
             kontiki::agent::run_subprocess first in main"
        );
        return None;
    }
    let (group, bytes) = (cgroup(of), memory_bytes(of));
    let confine =
        move |pid| runtime::confine::limit_memory(&group, pid, bytes).map_err(std::io::Error::other);
    Some(ingress::process::Options { directory: of.data_dir.clone(), confine: Arc::new(confine) })
}

/// Kills a stopped agent's ingress proxy, and any older proxy processes that are still draining requests.
pub(crate) async fn remove(of: &Options) -> Result<(), Error> {
    let killed = side_process::kill(&ingress::process::KIND, &of.data_dir).await;
    killed.map_err(|why| Error::Ingress(why.to_string()))?;
    Ok(runtime::confine::remove(&cgroup(of)).await?)
}

fn memory_bytes(of: &Options) -> u64 {
    u64::from(of.ingress_memory_limit_mib) << 20
}

/// Returns the ingress proxy's cgroup. It is a sibling rather than a child of the built-in runtime's cgroup,
/// because that cgroup does not exist when an external runtime is used.
fn cgroup(of: &Options) -> String {
    format!("/kontiki-{}.ingress", of.instance())
}
