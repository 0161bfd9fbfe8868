//! IP forwarding.
//!
//! Lets the machine forward packets between its interfaces.

use std::{fs, io, path::Path};

use crate::Family;

/// Switches forwarding on for a family, in the network namespace of the calling thread.
pub fn enable(family: Family) -> io::Result<()> {
    match family {
        Family::V4 => set("ipv4/ip_forward", "1"),
        Family::V6 if is("ipv6/conf/all/forwarding", "1") => Ok(()),
        Family::V6 => {
            // A machine that forwards ignores router advertisements unless this is 2, and would lose its default route.
            // Only interfaces that have a route from a router are changed: elsewhere a pod could claim to be one.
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

/// The interfaces of those routes in `/proc/net/ipv6_route` that a router has advertised.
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

/// Changes a setting below `/proc/sys/net`. One that is right already may be read-only.
pub(crate) fn set(name: &str, value: &str) -> io::Result<()> {
    if is(name, value) { Ok(()) } else { fs::write(Path::new("/proc/sys/net").join(name), value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_of_routers_are_told_from_others() {
        let routes = "0 00 0 00 fe80 00000400 00000001 00000000 00450003     eth0\n\
                      fe80 40 0 00 0 00000100 00000001 00000000 00000001     kt-a\n";
        assert_eq!(advertised(routes).collect::<Vec<_>>(), ["eth0"]);
    }
}
