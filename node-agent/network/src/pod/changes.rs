//! Detects changes to the machine's network that can cut its pods off.
//!
//! The kernel sends no notification for IPv4 routes that it removes with their interface or address, so
//! interfaces and addresses are watched too. Restoring an intact network must cause none of these changes.

use std::{io, net::IpAddr};

use super::{
    links::{HOST_END_PREFIX, POD_END_PREFIX},
    routes::{LOCAL_PROTOCOL, PROTOCOL},
};
use crate::netlink::{self, Message, Subscription};

/// The bits of the multicast groups `RTNLGRP_LINK`, and `IFADDR`, `ROUTE` and `NETCONF` of both IP families.
const GROUPS: u32 = 0x1 | 0x110 | 0x440 | 0x180_0000;

// Notifications, from `linux/rtnetlink.h`.
const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_NEWADDR: u16 = 20;
const RTM_DELROUTE: u16 = 25;
const RTM_NEWNETCONF: u16 = 80;

// Attributes, each with the size of the fixed header that precedes the attributes of its notification.
const IFLA_IFNAME: (usize, u16) = (16, 3);
const IFA_ADDRESS: (usize, u16) = (8, 1);
const NETCONFA_IFINDEX: (usize, u16) = (4, 1);

/// The interface index of sysctls that apply to all interfaces.
const ALL_INTERFACES: i32 = -1;

/// A subscription to changes in the current network namespace.
pub struct Changes {
    notifications: Subscription,
    node_addresses: Vec<Vec<u8>>,
}

impl Changes {
    pub fn subscribe(node_addresses: &[IpAddr]) -> io::Result<Self> {
        let octets = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        Ok(Self {
            notifications: Subscription::open(None, GROUPS)?,
            node_addresses: node_addresses.iter().map(octets).collect(),
        })
    }

    /// Waits until one of our routes is deleted, an interface other than a pod's changes, a node address
    /// returns, or a sysctl such as forwarding changes.
    pub async fn next(&self) {
        loop {
            self.notifications.readable().await;
            let mut is_relevant = false;
            let is_complete = self.notifications.drain(|message| is_relevant |= self.is_relevant(&message));
            if is_relevant || !is_complete {
                return;
            }
        }
    }

    fn is_relevant(&self, message: &Message<'_>) -> bool {
        let attribute = |(header_bytes, kind): (usize, u16)| {
            message.body.get(header_bytes..).and_then(|rest| netlink::find(rest, kind)).unwrap_or_default()
        };
        match message.kind {
            // The sixth byte of a route is its protocol. The kernel deletes routes when a pod terminates.
            RTM_DELROUTE => {
                message.sender != 0 && matches!(message.body.get(5), Some(&(PROTOCOL | LOCAL_PROTOCOL)))
            }
            RTM_NEWLINK | RTM_DELLINK => {
                let name = attribute(IFLA_IFNAME);
                ![HOST_END_PREFIX, POD_END_PREFIX].iter().any(|prefix| name.starts_with(prefix.as_bytes()))
            }
            RTM_NEWADDR => self.node_addresses.iter().any(|address| address == attribute(IFA_ADDRESS)),
            RTM_NEWNETCONF => attribute(NETCONFA_IFINDEX) == ALL_INTERFACES.to_ne_bytes(),
            _ => false,
        }
    }
}
