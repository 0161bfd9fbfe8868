//! IP forwarding.
//!
//! Lets the machine forward packets between its interfaces.

use std::{fs, io, path::Path};

use crate::Family;

/// Enables forwarding for an IP family in the network namespace of the calling thread.
pub fn enable(family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set("ipv4/ip_forward", "1"),
        Family::V6 if is("ipv6/conf/all/forwarding", "1") => Ok(()),
        Family::V6 => {
            // With forwarding enabled, the kernel ignores router advertisements unless `accept_ra` is 2, and
            // would lose its default route. Change only interfaces with an advertised route, because on
            // others a pod could pose as a router.
            let routes = fs::read_to_string("/proc/thread-self/net/ipv6_route")?;
            for interface in advertised(&routes) {
                let name = format!("ipv6/conf/{interface}/accept_ra");
                if is(&name, "1") {
                    set(&name, "2")?;
                }
            }
            set("ipv6/conf/all/forwarding", "1")
        }
    }
}

/// Returns the interfaces of the routes in `/proc/net/ipv6_route` that came from router advertisements.
fn advertised(routes: &str) -> impl Iterator<Item = &str> {
    const RTF_ADDRCONF: u32 = 0x4_0000;
    routes.lines().filter_map(|line| {
        let mut words = line.split_whitespace().rev();
        let (interface, flags) = (words.next()?, u32::from_str_radix(words.next()?, 16).ok()?);
        (flags & RTF_ADDRCONF != 0).then_some(interface)
    })
}

fn is(name: &str, value: &str) -> bool {
    fs::read_to_string(Path::new("/proc/sys/net").join(name)).is_ok_and(|current| current.trim() == value)
}

/// Sets a sysctl under `/proc/sys/net`. Skips the write if the value is already set, because the file may be
/// read-only.
pub(crate) fn set(name: &str, value: &str) -> io::Result<()> {
    if is(name, value) { Ok(()) } else { fs::write(Path::new("/proc/sys/net").join(name), value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_routes_are_detected() {
        let routes = "0 00 0 00 fe80 00000400 00000001 00000000 00450003     eth0\n\
                      fe80 40 0 00 0 00000100 00000001 00000000 00000001     kt-a\n";
        assert_eq!(advertised(routes).collect::<Vec<_>>(), ["eth0"]);
    }
}
