//! The machine's own resolver, which pods and cluster DNS ask for names outside the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use crate::agent::Options;

/// The machine's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The same where systemd-resolved is in between. It answers on loopback of the machine's own network namespace, where no pod is.
const RESOLV_CONF_BEHIND: &str = "/run/systemd/resolve/resolv.conf";

/// Loopback addresses that a resolver configuration names, if it names no others.
fn local_resolvers(resolv_conf: &str) -> Vec<IpAddr> {
    let words = resolv_conf.lines().filter_map(|line| line.trim_start().strip_prefix("nameserver"));
    let servers: Vec<IpAddr> = words.filter_map(|address| address.trim().parse().ok()).collect();
    if servers.iter().all(IpAddr::is_loopback) { servers } else { Vec::new() }
}

/// Where the machine asks for names, if that is such a resolver.
fn stubs() -> Vec<IpAddr> {
    let machine = std::fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    if Path::new(RESOLV_CONF_BEHIND).exists() { local_resolvers(&machine) } else { Vec::new() }
}

/// The resolver configuration that is of use in any network namespace.
pub(crate) fn resolv_conf() -> PathBuf {
    PathBuf::from(if stubs().is_empty() { RESOLV_CONF } else { RESOLV_CONF_BEHIND })
}

pub(crate) fn dns_options(options: &Options, address: IpAddr) -> dns::Options {
    let mut listen = vec![address];
    if options.network_namespace.is_some() {
        // Who pulls images asks where the machine does, and nobody else answers there.
        listen.extend(stubs());
    }
    dns::Options {
        listen: listen.into_iter().map(|address| SocketAddr::new(address, 53)).collect(),
        domain: options.domain.clone(),
        resolv_conf: resolv_conf(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resolver_on_loopback_is_found_where_there_is_no_other() {
        let local = |text: &str| local_resolvers(text).len();
        assert_eq!(local("# stub\nnameserver 127.0.0.53\noptions edns0\nsearch lan\n"), 1);
        assert_eq!(local("nameserver 127.0.0.1\nnameserver 192.0.2.1\n"), 0);
        assert_eq!(local("search lan\n"), 0);
    }
}
