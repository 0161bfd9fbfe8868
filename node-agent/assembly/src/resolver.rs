//! The host resolver, which pods and cluster DNS use for names outside the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use operations::settings::DEFAULT_DOMAIN;

use crate::Options;

/// The machine's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The upstream configuration of systemd-resolved. Its stub listens on the host's loopback, which pods cannot
/// reach.
const UPSTREAM_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Returns the nameservers in `resolv_conf` if all are loopback addresses, otherwise none.
fn local_resolvers(resolv_conf: &str) -> Vec<IpAddr> {
    let words = resolv_conf.lines().filter_map(|line| line.trim_start().strip_prefix("nameserver"));
    let servers: Vec<IpAddr> = words.filter_map(|address| address.trim().parse().ok()).collect();
    if servers.iter().all(IpAddr::is_loopback) { servers } else { Vec::new() }
}

/// Returns the systemd-resolved stub addresses, if the host uses them.
fn stubs() -> Vec<IpAddr> {
    let machine = std::fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    if Path::new(UPSTREAM_RESOLV_CONF).exists() { local_resolvers(&machine) } else { Vec::new() }
}

/// Returns the path of a resolver configuration that works in any network namespace.
pub(crate) fn resolv_conf() -> PathBuf {
    PathBuf::from(if stubs().is_empty() { RESOLV_CONF } else { UPSTREAM_RESOLV_CONF })
}

pub(crate) fn dns_options(options: &Options, address: IpAddr) -> dns::Options {
    let mut listen = vec![SocketAddr::new(address, network::dns_redirect::PORT)];
    if options.network_namespace.is_some() {
        // Image pulls send DNS queries to the systemd-resolved stub addresses. Nothing else listens on those
        // addresses in this network namespace, so cluster DNS must.
        listen.extend(stubs().into_iter().map(|stub| SocketAddr::new(stub, 53)));
    }
    let configured = options.resolv_conf.clone().filter(|path| !path.as_os_str().is_empty());
    // An empty domain only shortens the search path of pods. As a zone, it would hide all external names.
    let domain = if options.domain.is_empty() { DEFAULT_DOMAIN } else { options.domain.as_str() };
    dns::Options { listen, domain: domain.to_owned(), resolv_conf: configured.unwrap_or_else(resolv_conf) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_dns_never_serves_the_root_zone() {
        for (domain, expected) in [("", "cluster.local"), ("a.test", "a.test")] {
            let options = Options { domain: domain.into(), ..Options::default() };
            assert_eq!(dns_options(&options, options.address).domain, expected);
        }
    }

    #[test]
    fn a_resolver_on_loopback_is_found_where_there_is_no_other() {
        let local = |text: &str| local_resolvers(text).len();
        assert_eq!(local("# stub\nnameserver 127.0.0.53\noptions edns0\nsearch lan\n"), 1);
        assert_eq!(local("nameserver 127.0.0.1\nnameserver 192.0.2.1\n"), 0);
        assert_eq!(local("search lan\n"), 0);
    }
}
