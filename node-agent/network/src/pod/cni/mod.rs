//! Container Network Interface plugins.
//!
//! Follows CNI specification 1.1 and containerd's conventions, on which plugins rely. Chained plugins are
//! called in order for ADD and in reverse for DEL. The input and result of ADD are cached for DEL.

mod call;
mod list;
mod pod_config;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tracing::warn;

pub use pod_config::PodConfig;

use super::options::INTERFACE_NAME_BYTES_MAX;
use super::{Attachment, Cni, Error, Options, Result, links};
use crate::limits::{CNI_SHORT_TIMEOUT, CNI_TIMEOUT};
use crate::{Family, forwarding};
use call::Call;
use list::List;

/// The reason of CRI's `NetworkReady` condition until plugins are ready, also in containerd and CRI-O.
pub const NOT_READY_REASON: &str = "NetworkPluginNotReady";

/// The interface name inside the pod.
const INTERFACE: &str = "eth0";

/// What plugins receive for one pod. Cache files outlive upgrades, so every field has a default.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    list: List,
    /// The value of `CNI_ARGS`.
    arguments: String,
    /// The `runtimeConfig` values, by capability.
    capabilities: Map<String, Value>,
    /// The result of ADD, or null if it has not succeeded.
    result: Value,
}

impl Record {
    fn path(options: &Options, id: &str) -> PathBuf {
        options.state_dir.join("cni").join(id)
    }

    fn load(options: &Options, id: &str) -> Result<Option<Self>> {
        let path = Self::path(options, id);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(api::json::from_slice(&bytes).unwrap_or_default())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::file("reading", path)(error)),
        }
    }

    fn save(&self, options: &Options, id: &str) -> Result<()> {
        let (directory, path) = (Self::path(options, ""), Self::path(options, id));
        fs::create_dir_all(&directory).map_err(Error::file("creating", directory))?;
        // Sync the file, because addresses must also be released after a power failure.
        let document = serde_json::json!(self).to_string();
        durable_file::Options::new().write(&path, document).map_err(Error::file("writing", path))
    }
}

/// Enables forwarding and the filtering of bridged packets. Plugins expect both, and k3s provides them.
pub(super) async fn prepare_kernel(options: &Options) -> Result<()> {
    if !Path::new("/proc/sys/net/bridge").exists() {
        let loaded = tokio::process::Command::new("modprobe").arg("br_netfilter").output().await;
        if !loaded.is_ok_and(|output| output.status.success()) {
            warn!("cannot load br_netfilter, which CNI plugins with a bridge need for Services and policies");
        }
    }
    let mut families = options.service_cidrs.iter().map(|cidr| Family::of(cidr.addr()));
    families.try_for_each(forwarding::enable).map_err(Error::file("enabling forwarding in", "/proc/sys/net"))
}

/// Fails unless plugins are configured and ready for ADD.
pub(super) async fn status(options: &Cni) -> Result<()> {
    let record = Record { list: List::load(options)?, ..Record::default() };
    let call = Call { options, id: "", namespace: Path::new(""), timeout: CNI_SHORT_TIMEOUT };
    if record.list.is_at_least([1, 1]) {
        for plugin in &record.list.plugins {
            call.run("STATUS", plugin, &record, &Value::Null).await?;
        }
    }
    Ok(())
}

/// Attaches a pod. After a failure, [`delete`] rolls back.
pub(super) async fn add(
    options: &Options,
    id: &str,
    namespace: &Path,
    pod: &PodConfig,
) -> Result<Attachment> {
    let list = List::load(&options.cni)?;
    let mut capabilities = pod.capabilities()?;
    capabilities.retain(|name, _| list.plugins.iter().any(|plugin| list::declares(plugin, name)));
    let mut record = Record { list, arguments: pod.arguments(id), capabilities, result: Value::Null };
    // Save before calling the first plugin, so that DEL can clean up after a crash.
    record.save(options, id)?;
    let call = Call { options: &options.cni, id, namespace, timeout: CNI_TIMEOUT };
    for plugin in &record.list.plugins {
        record.result = call.run("ADD", plugin, &record, &record.result).await?;
    }
    record.save(options, id)?;
    let primary = options.node_addresses.first().map_or(Family::V4, |address| Family::of(*address));
    let addresses = addresses(&record.result, primary);
    if addresses.is_empty() {
        let reason = format!("the plugins did not assign an IP address to {INTERFACE}");
        return Err(Error::Program { program: "CNI".into(), reason });
    }
    links::group_bridges(options, host_interfaces(&record.result)).await?;
    Ok(Attachment { addresses })
}

/// Returns the names of a result's interfaces on the node, except names that no kernel interface can have.
fn host_interfaces(result: &Value) -> Vec<String> {
    let all = result["interfaces"].as_array().into_iter().flatten();
    all.filter(|interface| interface["sandbox"].as_str().is_none_or(str::is_empty))
        .filter_map(|interface| interface["name"].as_str())
        .filter(|name| (1..=INTERFACE_NAME_BYTES_MAX).contains(&name.len()))
        .map(str::to_owned)
        .collect()
}

/// Whether a plugin received the pod's host ports.
pub(super) fn maps_ports(options: &Options, id: &str) -> bool {
    matches!(Record::load(options, id), Ok(Some(record)) if record.capabilities.contains_key("portMappings"))
}

/// Detaches a pod, if plugins attached it.
pub(super) async fn delete(options: &Options, id: &str, namespace: &Path) -> Result<()> {
    const NSFS_MAGIC: rustix::fs::FsWord = 0x6e73_6673;
    let Some(record) = Record::load(options, id)? else { return Ok(()) };
    // A reboot can leave an ordinary file at the mount point, which plugins reject.
    let exists = rustix::fs::statfs(namespace).is_ok_and(|status| status.f_type == NSFS_MAGIC);
    let namespace = if exists { namespace } else { Path::new("") };
    let timeout = if options.cni.force_detach { CNI_SHORT_TIMEOUT } else { CNI_TIMEOUT };
    let call = Call { options: &options.cni, id, namespace, timeout };
    let mut outcome = delete_with(&call, &record).await;
    // The pod's plugins may have been uninstalled, or its record corrupted. Fall back to the current
    // configuration, which containerd always uses.
    if (outcome.is_err() || record.list.plugins.is_empty())
        && let Ok(list) = List::load(&options.cni)
        && list != record.list
    {
        outcome = delete_with(&call, &Record { list, result: Value::Null, ..record }).await;
    }
    match outcome {
        Err(error) if options.cni.force_detach => warn!(sandbox = id, %error, "detaching the pod anyway"),
        outcome => outcome?,
    }
    forget(options, id)
}

/// Removes a pod's cache file without calling plugins.
pub fn forget(options: &Options, id: &str) -> Result<()> {
    let path = Record::path(options, id);
    if path.exists() { fs::remove_file(&path).map_err(Error::file("removing", path)) } else { Ok(()) }
}

async fn delete_with(call: &Call<'_>, record: &Record) -> Result<()> {
    let previous = if record.list.is_at_least([0, 4]) { &record.result } else { &Value::Null };
    for plugin in record.list.plugins.iter().rev() {
        let Err(error) = call.run("DEL", plugin, record, previous).await else { continue };
        // Some plugins fail if there is nothing left to delete. containerd ignores the same messages.
        let message = error.to_string();
        let is_gone = message.contains("not found")
            || call.namespace.as_os_str().is_empty() && message.contains("no such file or directory");
        if !is_gone {
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the pod IPs in a result: the first address of each family on the default interface.
fn addresses(result: &Value, primary: Family) -> Vec<IpAddr> {
    let is_on_default = |ip: &&Value| {
        let index = ip["interface"].as_u64().and_then(|index| usize::try_from(index).ok());
        index.is_none_or(|index| result["interfaces"][index]["name"] == INTERFACE)
    };
    let listed =
        result["ips"].as_array().into_iter().flatten().filter(is_on_default).map(|ip| &ip["address"]);
    // Results before version 0.3 have one field per family.
    let all = listed.chain([&result["ip4"]["ip"], &result["ip6"]["ip"]]);
    let mut all: Vec<IpAddr> = all.filter_map(|ip| ip.as_str()?.split('/').next()?.parse().ok()).collect();
    all.sort_by_key(|address| Family::of(*address) != primary);
    all.dedup_by_key(|address| Family::of(*address));
    all
}
