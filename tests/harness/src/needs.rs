//! The privileges and tools that a test requires.

use std::path::{Path, PathBuf};

use test_support::{program, skip};

/// A prerequisite of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Root privileges, for namespaces and containers.
    Root,
    /// A kernel with IPv6.
    Ipv6,
    /// The binary `kubectl`.
    Kubectl,
    /// Any other binary, by name.
    Program(&'static str),
    /// The `wg` binary, and either the kernel module or `wireguard-go`.
    WireGuard,
    /// A third-party client, by its path in the tools directory that contains `KONTIKI_PEERS`.
    Peer(&'static str),
}

/// Resolves a path in the tools directory that `make test` installs. Returns `None` if it does not exist.
pub fn peer(path: &str) -> Option<PathBuf> {
    let programs = PathBuf::from(std::env::var_os("KONTIKI_PEERS")?);
    Some(programs.ancestors().nth(2)?.join(path)).filter(|path| path.exists())
}

/// Skips a test that returns a `Result` unless every [`Need`] is met: `require!(Root, Program("curl"))`.
#[macro_export]
macro_rules! require {
    ($($need:ident $(($name:expr))?),+) => {
        if $crate::missing(&[$($crate::Need::$need $(($name))?),+]) {
            return Ok(());
        }
    };
}

/// Reports each unmet prerequisite with [`skip`]. If this returns `true`, the test should return early.
pub fn missing(needs: &[Need]) -> bool {
    let is_missing = |need: &Need| match need {
        Need::Root => !is_root(),
        Need::Ipv6 => std::net::UdpSocket::bind("[::1]:0").is_err(),
        Need::Kubectl => program("kubectl").is_none(),
        Need::WireGuard => {
            program("wg").is_none()
                || program("wireguard-go").is_none() && !Path::new("/sys/module/wireguard").exists()
        }
        Need::Program(name) => program(name).is_none(),
        Need::Peer(path) => peer(path).is_none(),
    };
    let missing: Vec<_> = needs.iter().filter(|need| is_missing(need)).collect();
    for need in &missing {
        skip(match need {
            Need::Root => "root",
            Need::Ipv6 => "IPv6",
            Need::Kubectl => "kubectl",
            Need::WireGuard => "wireguard-tools or wireguard-go",
            Need::Program(name) | Need::Peer(name) => name,
        });
    }
    !missing.is_empty()
}

/// Whether this process may create namespaces and containers.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
