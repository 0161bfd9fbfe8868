//! WireGuard between the pods of different nodes, configured with the `wg` program.
//!
//! The pod CIDRs of all other nodes are routed to one device, which drops packets for which it has no peer
//! key. nftables rules prevent packets for those CIDRs from using any other interface, even while the device
//! is missing (invariant N3).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use rtnetlink::LinkWireguard;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use super::error::{Error, Result};
use super::peers::Peer;
use super::{links, thread};
use crate::{Family, limits};

/// The UDP port. Avoids 51820 and 51821, which a VPN on the host may use.
pub const PORT: u16 = api::listeners::WIREGUARD.port;
/// Name of the WireGuard device for pod traffic between nodes; see [`device_name`].
pub const DEVICE: &str = "kontiki-wg";
/// WireGuard's per-packet overhead over IPv6, in bytes. Over IPv4 it is 20 bytes less.
const OVERHEAD: u32 = 80;
/// The Ethernet MTU, used if the node's MTU is unknown.
pub const DEFAULT_MTU: u32 = 1500;
/// Keepalive interval in seconds. Keepalives create and refresh the mapping for a node behind NAT.
const KEEPALIVE_S: u32 = 25;
/// Seconds after a handshake for which a peer's learned endpoint is considered valid. Handshakes repeat every
/// two minutes.
const SESSION_S: u64 = 180;

/// WireGuard settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WireGuard {
    /// The node's private key, in base64.
    pub key_file: PathBuf,
    /// The pod CIDRs of the whole cluster.
    pub cluster_cidrs: Vec<IpNet>,
}

/// A WireGuard peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub endpoint: Option<SocketAddr>,
    pub allowed: BTreeSet<IpNet>,
}

/// The current state of a device.
#[derive(Debug, Default)]
pub struct Current {
    private_key: String,
    port: Option<u16>,
    /// The peers, by public key.
    pub entries: BTreeMap<String, Entry>,
    /// The keys of the peers that have a session.
    pub live: BTreeSet<String>,
}

/// An existing WireGuard device.
pub struct Device<'a> {
    pub name: &'a str,
    pub port: u16,
    pub key_file: &'a Path,
}

impl WireGuard {
    /// Replaces the device's peer list with `peers`.
    pub(super) async fn configure(&self, own: &[IpAddr], peers: &[Peer]) -> Result<()> {
        let name = device_name(DEVICE);
        let device = Device { name: &name, port: PORT, key_file: &self.key_file };
        device.configure(|current| plan(own, &self.cluster_cidrs, peers, current)).await
    }
}

impl Device<'_> {
    /// Sets the device's key and port, and replaces its peers with those returned by `plan`. Existing
    /// sessions are preserved.
    pub async fn configure(&self, plan: impl FnOnce(&Current) -> BTreeMap<String, Entry>) -> Result<()> {
        let (key, port) = (private_key(self.key_file)?, self.port);
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let current = parse(&wg(&["show", self.name, "dump"], "").await?, now_s);
        let wanted = plan(&current);
        if current.private_key == key && current.port == Some(port) && wanted == current.entries {
            return Ok(());
        }
        let mut text = format!("[Interface]\nPrivateKey = {key}\nListenPort = {port}\n");
        for (key, Entry { endpoint, allowed }) in &wanted {
            text += &format!("[Peer]\nPublicKey = {key}\nPersistentKeepalive = {KEEPALIVE_S}\n");
            text.extend(allowed.iter().map(|cidr| format!("AllowedIPs = {cidr}\n")));
            text.extend(endpoint.map(|endpoint| format!("Endpoint = {endpoint}\n")));
        }
        wg(&["syncconf", self.name, "/dev/stdin"], &text).await.map(drop)
    }
}

fn private_key(file: &Path) -> Result<String> {
    Ok(std::fs::read_to_string(file).map_err(Error::file("reading", file))?.trim().to_owned())
}

/// Derives the public key from the private key in `file`.
pub async fn public_key(file: &Path) -> Result<String> {
    Ok(wg(&["pubkey"], &private_key(file)?).await?.trim().to_owned())
}

/// Returns the name of the device `base` in this thread's network namespace. `wireguard-go` creates one
/// control socket per name, in a directory shared by all namespaces. Outside the namespace of PID 1, the name
/// therefore gets a namespace-specific suffix.
pub fn device_name(base: &str) -> String {
    // This file has a distinct inode in each namespace. Unlike `ns/net`, it is readable without ptrace
    // permission.
    let inode = |process: &str| std::fs::metadata(format!("/proc/{process}/net/dev")).map(|file| file.ino());
    match (inode("thread-self"), inode("1")) {
        (Ok(own), Ok(first)) if own != first => format!("{base}{:05x}", own & 0xf_ffff),
        _ => base.to_owned(),
    }
}

/// Returns the desired peers of the device, by public key.
///
/// A peer with a session keeps the endpoint that WireGuard learned, which behind NAT differs from the node's
/// address. If two nodes report the same public key, neither address is trusted, and the real key holder is
/// discovered through its keepalives.
fn plan(
    own: &[IpAddr],
    cluster_cidrs: &[IpNet],
    peers: &[Peer],
    current: &Current,
) -> BTreeMap<String, Entry> {
    let is_usable = |address: &&IpAddr| {
        // An endpoint in a pod CIDR would route the encrypted packets back into the device.
        let is_pod = cluster_cidrs.iter().any(|cidr| cidr.contains(*address));
        let is_local = address.is_loopback() || address.is_unspecified() || own.contains(*address);
        !is_pod && !is_local && own.iter().any(|own| Family::of(*own) == Family::of(**address))
    };
    let mut wanted: BTreeMap<String, Entry> = BTreeMap::new();
    for peer in peers {
        let Some(key) = peer.public_key.as_ref().filter(|key| is_key(key)) else { continue };
        let learned = current.entries.get(key).and_then(|entry| entry.endpoint);
        let reported = peer.addresses.iter().find(is_usable).map(|address| SocketAddr::new(*address, PORT));
        let keeps_learned = current.live.contains(key) || wanted.contains_key(key);
        let entry = wanted.entry(key.clone()).or_default();
        entry.endpoint = if keeps_learned { learned } else { reported.or(learned) };
        entry.allowed.extend(peer.pod_cidrs.iter().map(IpNet::trunc));
    }
    wanted
}

/// Whether `text` is 32 bytes in canonical base64. Nodes report their own keys, and one malformed key would
/// invalidate the whole configuration.
pub fn is_key(text: &str) -> bool {
    let [digits @ .., last, b'='] = text.as_bytes() else { return false };
    digits.len() == 42
        && digits.iter().all(|digit| digit.is_ascii_alphanumeric() || b"+/".contains(digit))
        && b"AEIMQUYcgkosw048".contains(last)
}

/// Reads the output of `wg show DEVICE dump`: a line for the device, and one for each peer.
fn parse(dump: &str, now_s: u64) -> Current {
    let mut current = Current::default();
    for line in dump.lines() {
        match line.split('\t').collect::<Vec<_>>()[..] {
            [key, _, port, _] => (current.private_key, current.port) = (key.to_owned(), port.parse().ok()),
            [key, _, endpoint, allowed, handshake_s, _, _, _] => {
                let allowed = allowed.split(',').filter_map(|cidr| cidr.parse().ok()).collect();
                current.entries.insert(key.to_owned(), Entry { endpoint: endpoint.parse().ok(), allowed });
                if handshake_s.parse::<u64>().is_ok_and(|at| now_s.saturating_sub(at) < SESSION_S) {
                    current.live.insert(key.to_owned());
                }
            }
            _ => {}
        }
    }
    current
}

/// Creates the device if needed and returns its index. `link_mtu` is the MTU of the interface with the node's
/// address.
pub async fn ensure(base: &'static str, pod_cidrs: Vec<IpNet>, link_mtu: Option<u32>) -> Result<u32> {
    thread::run(None, move |handle| async move {
        let name = device_name(base);
        if links::find(&handle, &name).await?.is_none()
            && let Err(refusal) = handle.link().add(LinkWireguard::new(&name).build()).execute().await
        {
            start_in_user_space(&name, refusal).await?;
        }
        let mtu = link_mtu.unwrap_or(DEFAULT_MTU).saturating_sub(OVERHEAD);
        // Give the device an address in this node's pod CIDRs, because WireGuard peers accept no other source
        // addresses, even for host traffic.
        links::start_tunnel(&handle, &name, mtu, &pod_cidrs).await
    })
    .await
}

/// Starts `wireguard-go`, which daemonizes and exits when its device is deleted. `refusal` is the kernel's
/// error from creating the device.
async fn start_in_user_space(name: &str, refusal: rtnetlink::Error) -> Result<()> {
    let mut command = Command::new("wireguard-go");
    // A separate process group shields `wireguard-go` from signals that terminate the agent.
    command.arg(name).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let why = match timeout(limits::LOAD_TIMEOUT, command.status()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("failed ({status}; it needs /dev/net/tun)"),
        Ok(Err(why)) => format!("cannot be run ({why})"),
        Err(_) => "timed out".to_owned(),
    };
    Err(Error::Invalid(format!(
        "the kernel cannot create a WireGuard device ({refusal}), and wireguard-go {why}: load the \
         wireguard module, or install wireguard-go"
    )))
}

/// Runs `wg`. Keys are passed on standard input, where other users cannot see them.
async fn wg(arguments: &[&str], input: &str) -> Result<String> {
    let failed = |reason: String| Error::Program { program: format!("wg {}", arguments.join(" ")), reason };
    let mut command = Command::new("wg");
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(|why| failed(format!("{why}; install wireguard-tools")))?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let run = async move {
        // If `wg` fails early, its error output is more useful than the broken pipe error.
        _ = stdin.write_all(input.as_bytes()).await;
        drop(stdin);
        child.wait_with_output().await
    };
    let output = timeout(limits::LOAD_TIMEOUT, run).await.map_err(|why| failed(why.to_string()))?;
    let output = output.map_err(|why| failed(why.to_string()))?;
    if !output.status.success() {
        let error_output = String::from_utf8_lossy(&output.stderr);
        return Err(failed(error_output.trim().chars().take(limits::STDERR_CHARS_MAX).collect()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "HIgo9xNzJMWLKASShiTqIybxZ0U3wGLiUeJ1PKf8ykw=";

    /// Returns the planned endpoints for peers with these keys and addresses, given the age of the last
    /// handshake with `KEY`.
    fn endpoints(peers: &[(&str, &str)], handshake_age_s: u64) -> Vec<String> {
        let peer = |(key, address): &(&str, &str)| Peer {
            addresses: vec![address.parse().unwrap()],
            pod_cidrs: vec!["10.244.2.0/24".parse().unwrap()],
            public_key: Some(key.to_string()),
        };
        let dump =
            format!("a\tb\t{PORT}\toff\n{KEY}\t(none)\t203.0.113.9:1024\t10.244.2.0/24\t1000\t1\t1\t25\n");
        let (current, peers) =
            (parse(&dump, 1000 + handshake_age_s), peers.iter().map(peer).collect::<Vec<_>>());
        let planned =
            plan(&[IpAddr::from([192, 0, 2, 1])], &["10.244.0.0/16".parse().unwrap()], &peers, &current);
        planned.values().map(|entry| entry.endpoint.unwrap().to_string()).collect()
    }

    #[test]
    fn a_learned_endpoint_holds_during_a_session_and_against_a_node_that_lies() {
        let learned = ["203.0.113.9:1024"];
        assert_eq!(endpoints(&[(KEY, "192.0.2.2")], 10), learned);
        assert_eq!(endpoints(&[(KEY, "192.0.2.2")], 200), ["192.0.2.2:51822"]);
        assert_eq!(endpoints(&[(KEY, "192.0.2.2"), (KEY, "192.0.2.3")], 200), learned);
        assert_eq!(endpoints(&[(KEY, "10.244.2.7")], 200), learned);
        for key in ["", "=", &KEY[1..], &KEY.replace("kw=", "kx="), &KEY.replace('H', "\n")] {
            assert!(endpoints(&[(key, "192.0.2.2")], 200).is_empty(), "{key}");
        }
    }
}
