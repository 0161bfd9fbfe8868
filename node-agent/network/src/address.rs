//! Cluster-wide addresses that this node serves locally, such as the cluster DNS address. They are assigned
//! to loopback, so they are reachable through any interface.

use std::net::IpAddr;

use async_recursion::async_recursion as boxed;
use futures::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressScope};

/// Why an address could not be added or removed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket to manage addresses")]
    Connection(#[source] std::io::Error),
    /// The kernel rejected the request.
    #[error("cannot {action} address {address}")]
    Kernel {
        /// The failed operation.
        action: &'static str,
        /// The affected address.
        address: IpAddr,
        /// The cause.
        #[source]
        source: rtnetlink::Error,
    },
}

/// Loopback has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// Assigns `address` to loopback in the network namespace of the calling process. Idempotent.
#[boxed]
pub async fn add(address: IpAddr) -> Result<(), Error> {
    let (handle, _driver) = crate::netlink::connect().map_err(Error::Connection)?;
    let host_mask = if address.is_ipv4() { 32 } else { 128 };
    let mut request = handle.address().add(LOOPBACK, address, host_mask).replace();
    // Skip duplicate address detection, so that an IPv6 address can be bound immediately.
    request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    // With global scope, this would be the IPv4 source address on unnumbered interfaces, such as Calico's.
    request.message_mut().header.scope = AddressScope::Host;
    request.execute().await.map_err(|source| Error::Kernel { action: "add", address, source })
}

/// Removes `address` from loopback. Succeeds if it is not assigned.
#[boxed]
pub async fn remove(address: IpAddr) -> Result<(), Error> {
    let (handle, _driver) = crate::netlink::connect().map_err(Error::Connection)?;
    let failed = |source| Error::Kernel { action: "remove", address, source };
    let mut addresses = handle.address().get().set_link_index_filter(LOOPBACK).execute();
    while let Some(message) = addresses.try_next().await.map_err(failed)? {
        if message.attributes.contains(&AddressAttribute::Address(address)) {
            handle.address().del(message).execute().await.map_err(failed)?;
        }
    }
    Ok(())
}
