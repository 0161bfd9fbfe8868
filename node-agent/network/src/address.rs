//! Addresses that this node answers on for the whole cluster, such as that of cluster DNS. They sit on the loopback
//! interface, where every packet that reaches the node finds them.

use std::net::IpAddr;

use async_recursion::async_recursion as boxed;
use futures::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags};

/// Why an address could not be added or removed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No connection to the kernel.
    #[error("cannot talk to the kernel about addresses")]
    Connection(#[source] std::io::Error),
    /// The kernel refused.
    #[error("cannot {action} address {address}")]
    Kernel {
        /// What was being done.
        action: &'static str,
        /// To which address.
        address: IpAddr,
        /// The cause.
        #[source]
        source: rtnetlink::Error,
    },
}

/// Loopback has this index in every network namespace.
const LOOPBACK: u32 = 1;

/// Makes the node answer on `address`, in the network namespace of the calling process. Idempotent.
#[boxed]
pub async fn add(address: IpAddr) -> Result<(), Error> {
    let (handle, _driver) = crate::netlink::connect().map_err(Error::Connection)?;
    let host_mask = if address.is_ipv4() { 32 } else { 128 };
    let mut request = handle.address().add(LOOPBACK, address, host_mask).replace();
    // Otherwise an address of IPv6 cannot be listened on at once.
    request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    request.execute().await.map_err(|source| Error::Kernel { action: "add", address, source })
}

/// Ends that. That the address is not there is success.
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
