//! Detects this machine's address and handles address changes.
//!
//! A detected address is used as long as the machine has it. When it disappears, a new one is detected and
//! the process exits to be restarted, because listeners, certificates and routes all depend on the address. A
//! configured address is never replaced. `address.json` in the data directory records the current address.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use api::Cidrs;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tracing::{error, info};

use super::Error;
use crate::files::{read_json, write_json};

const FILE: &str = "address.json";
/// Interval between address checks. A change takes effect after two consecutive checks detect it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Documentation addresses (RFC 5737 and 3849), which match only the default route.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 255)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1)),
];

/// The source address of the default route.
pub fn detect(ipv6: bool) -> Option<IpAddr> {
    source_towards(DEFAULT_ROUTE_PROBES[usize::from(ipv6)])
}

/// Returns the source address that the kernel selects for a destination. Connects a UDP socket, which sends
/// no packets.
pub fn source_towards(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 1)).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

/// Returns the address that the server or node in `data_dir` last used, unless it was never assigned to a
/// local interface.
pub fn last_assigned(data_dir: &Path) -> Option<IpAddr> {
    let record = read_json::<Record>(&data_dir.join(FILE)).ok()??;
    record.was_local.then_some(record.address)
}

/// Returns whether the address is assigned to a local interface. Also tests `connect`, because
/// `ip_nonlocal_bind` lets `bind` succeed for any address.
pub(super) fn is_local(address: IpAddr) -> bool {
    use std::io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    match UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, 1))) {
        Ok(()) => true,
        // Other errors, such as running out of file descriptors, do not mean that the address is gone.
        Err(why) => !matches!(why.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable),
    }
}

/// Returns the address last used with `data_dir`, unless it is assigned to this machine.
pub(crate) fn previous_address(data_dir: &Path) -> Result<Option<IpAddr>, Error> {
    let record = read_json::<Record>(&data_dir.join(FILE))?;
    Ok(record.map(|record| record.address).filter(|address| !is_local(*address)))
}

/// Cluster network settings needed for address detection.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    /// Server addresses. The first routable one determines the source address.
    servers: Vec<IpAddr>,
    /// Pod CIDRs, service CIDRs and the virtual IP. These may be assigned locally, but are never the
    /// machine's own address.
    shared: Vec<IpNet>,
}

impl Network {
    pub(super) fn new(servers: Vec<IpAddr>, ranges: [Cidrs; 2], virtual_ip: Option<IpAddr>) -> Self {
        let mut shared: Vec<IpNet> = ranges[0].iter().chain(ranges[1].iter()).collect();
        shared.extend(virtual_ip.map(IpNet::from));
        Self { servers, shared }
    }

    /// Returns the source address of the route to the servers, falling back to the route to `last` and then
    /// the default route. Considers only the address family of `last`.
    fn detect(&self, last: IpAddr) -> Option<IpAddr> {
        // Do not probe the route to `last` if `last` is a local address. The source of that route is `last`
        // itself, so the machine would never switch back to its previous address.
        let former = Some(last).filter(|last| !is_local(*last));
        let destinations = self.servers.iter().copied().chain(former).chain(DEFAULT_ROUTE_PROBES);
        let destinations =
            destinations.filter(|one| one.is_ipv4() == last.is_ipv4() && !one.is_unspecified());
        destinations.filter_map(source_towards).find(|own| self.may_be_own(*own))
    }

    fn may_be_own(&self, address: IpAddr) -> bool {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_shared = self.shared.iter().any(|range| range.contains(&address));
        !(address.is_loopback() || address.is_unspecified() || is_link_local || is_shared)
    }
}

/// Contents of `address.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    address: IpAddr,
    is_given: bool,
    /// Whether the address was ever assigned to a local interface. An external NAT address never is, so its
    /// absence must not be reported as a lost address.
    was_local: bool,
    /// The previous address, which was replaced because the machine lost it.
    previous: Option<IpAddr>,
}

impl Record {
    fn new(address: IpAddr) -> Self {
        Self { address, is_given: false, was_local: false, previous: None }
    }

    /// Returns the address to switch to, if any. A machine that fell back to a second interface switches back
    /// when the first recovers.
    fn successor(&self, is_local: bool, detected: Option<IpAddr>) -> Option<IpAddr> {
        let detected = detected.filter(|detected| !self.is_given && *detected != self.address)?;
        (self.was_local && !is_local || self.previous == Some(detected)).then_some(detected)
    }
}

/// The machine's address is no longer assigned to any interface.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressLost {
    /// The lost address was configured explicitly. Contains the address and the command-line flag that set
    /// it.
    #[error(
        "this machine no longer has the address {0} configured with {1}: specify the new one, or \
         remove the setting to detect it automatically"
    )]
    Given(IpAddr, &'static str),
    /// The lost address was auto-detected.
    #[error("this machine no longer has the address {0}, and no other one was found")]
    Detected(IpAddr),
}

/// The address of a server or a node.
#[derive(Clone, Debug)]
pub struct OwnAddress {
    record: Record,
    network: Network,
    path: PathBuf,
    /// The flag that configures the address, for error messages.
    flag: &'static str,
}

impl OwnAddress {
    /// Determines the address at startup. `last` is the address used at join or in the previous run; an
    /// unspecified address selects only the family.
    pub(super) fn settle(
        data_dir: &Path,
        given: Option<IpAddr>,
        last: IpAddr,
        network: Network,
        flag: &'static str,
    ) -> Result<Self, Error> {
        let path = data_dir.join(FILE);
        let (stored, wanted) = (read_json::<Record>(&path)?, given.unwrap_or(last));
        let is_meant = |stored: &Record| {
            // The process may have exited after recording an address change in `address.json` but before
            // updating its other files, so `last` can still be the old address.
            let has_left_it = given.is_none() && stored.previous == Some(wanted);
            let is_of_family = wanted.is_unspecified() && stored.address.is_ipv4() == wanted.is_ipv4();
            stored.address == wanted || has_left_it || is_of_family && !stored.is_given
        };
        let mut record = match stored.filter(is_meant) {
            Some(stored) => stored,
            None if wanted.is_unspecified() => {
                Record::new(network.detect(wanted).ok_or(Error::NoDefaultRoute(flag))?)
            }
            None => Record::new(wanted),
        };
        record.is_given = given.is_some();
        if let Some(new) = record.successor(is_local(record.address), network.detect(record.address)) {
            info!(old = %record.address, %new, "the address of this machine has changed");
            let previous = Some(record.address).filter(|old| !is_local(*old));
            record = Record { previous, ..Record::new(new) };
        }
        record.was_local |= is_local(record.address);
        if stored != Some(record) {
            write_json(&path, &record)?;
        }
        Ok(Self { record, network, path, flag })
    }

    /// Loads the result of [`settle`](Self::settle), or `None` if it has not run or did not choose `address`.
    pub(super) fn read(
        data_dir: &Path,
        address: IpAddr,
        network: Network,
        flag: &'static str,
    ) -> Result<Option<Self>, Error> {
        let path = data_dir.join(FILE);
        let record = read_json::<Record>(&path)?.filter(|record| record.address == address);
        Ok(record.map(|record| Self { record, network, path, flag }))
    }

    pub(super) fn get(&self) -> IpAddr {
        self.record.address
    }

    /// Returns an error if the machine has lost its address.
    pub fn fault(&self) -> Option<AddressLost> {
        let Record { address, is_given, was_local, .. } = self.record;
        (was_local && !is_local(address)).then_some(match is_given {
            true => AddressLost::Given(address, self.flag),
            false => AddressLost::Detected(address),
        })
    }

    /// Waits until the address changes, which requires a restart.
    pub async fn changed(mut self) -> Error {
        let (mut last, mut is_reported) = (None, false);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (old, is_local) = (self.record.address, is_local(self.record.address));
            if is_local && !self.record.was_local {
                self.record.was_local = true;
                if let Err(why) = write_json(&self.path, &self.record) {
                    error!(error = client::error::chain(&why), "the address could not be recorded");
                }
            }
            let found = self.record.successor(is_local, self.network.detect(old));
            if let Some(new) = found.filter(|_| found == last) {
                return Error::Moved { old, new };
            }
            last = found;
            let fault = self.fault().filter(|_| found.is_none());
            if let (Some(fault), false) = (&fault, is_reported) {
                error!("{fault}");
            }
            is_reported = fault.is_some();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        [198, 51, 100, last].into()
    }

    #[test]
    fn only_a_detected_address_that_is_gone_is_replaced() {
        let detected = Record { was_local: true, ..Record::new(ip(1)) };
        for (case, record, is_local, found, expect) in [
            ("gone", detected, false, Some(ip(2)), Some(ip(2))),
            ("gone, and no other", detected, false, None, None),
            ("another route is preferred", detected, true, Some(ip(2)), None),
            ("given", Record { is_given: true, ..detected }, false, Some(ip(2)), None),
            ("translated by a router", Record::new(ip(1)), false, Some(ip(2)), None),
            (
                "the former is back",
                Record { previous: Some(ip(2)), ..detected },
                true,
                Some(ip(2)),
                Some(ip(2)),
            ),
        ] {
            assert_eq!(record.successor(is_local, found), expect, "{case}");
        }
    }

    #[test]
    fn cluster_addresses_are_not_host_addresses() {
        let options = kontiki::Options::default();
        let network = Network::new(Vec::new(), [options.cluster_cidr, options.service_cidr], Some(ip(9)));
        for address in ["127.0.0.1", "10.96.0.10", "10.244.1.1", "198.51.100.9", "169.254.3.4", "fe80::1"] {
            assert!(!network.may_be_own(address.parse().unwrap()), "{address}");
        }
        assert!(network.may_be_own(ip(1)));
    }

    #[test]
    fn a_given_address_that_is_gone_stays_and_is_reported() {
        let (dir, options) = (tempfile::tempdir().unwrap(), kontiki::Options::default());
        let network = Network::new(Vec::new(), [options.cluster_cidr, options.service_cidr], None);
        let settle =
            || OwnAddress::settle(dir.path(), Some(ip(1)), ip(1), network.clone(), "--address").unwrap();
        assert_eq!(settle().fault(), None);
        write_json(&dir.path().join(FILE), &Record { was_local: true, ..Record::new(ip(1)) }).unwrap();
        assert_eq!(settle().get(), ip(1));
        assert!(settle().fault().unwrap().to_string().contains("198.51.100.1 configured with --address"));
    }

    #[test]
    fn a_recorded_change_holds_and_a_mistyped_address_does_not() {
        let (dir, options) = (tempfile::tempdir().unwrap(), kontiki::Options::default());
        let network = Network::new(Vec::new(), [options.cluster_cidr, options.service_cidr], None);
        let settle = |stored: Record, last: IpAddr| {
            write_json(&dir.path().join(FILE), &stored).unwrap();
            OwnAddress::settle(dir.path(), None, last, network.clone(), "--address").ok().map(|own| own.get())
        };
        assert_eq!(settle(Record { previous: Some(ip(1)), ..Record::new(ip(2)) }, ip(1)), Some(ip(2)));
        let given = Record { is_given: true, ..Record::new(ip(2)) };
        assert_ne!(settle(given, [0u8; 4].into()), Some(ip(2)));
    }
}
