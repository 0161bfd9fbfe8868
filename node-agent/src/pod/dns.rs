//! Generates a pod's DNS configuration (`resolv.conf`).

use k8s_openapi::api::core::v1::Pod;

use crate::spec;
use crate::{cri::v1::DnsConfig, options::Options};

/// Maximum name servers that the C library uses.
const SERVERS_MAX: usize = 3;
/// Maximum search domains that the API allows.
const SEARCHES_MAX: usize = 32;
/// Maximum length of the search list, including separators, that the API allows.
const SEARCH_BYTES_MAX: usize = 2_048;
/// Maximum length of a domain name. Older versions of glibc abort on a longer search domain.
const SUBDOMAIN_BYTES_MAX: usize = 253;
/// The number of search domains that `ClusterFirst` adds to the host's.
const CLUSTER_SEARCHES: usize = 3;

/// The reason and message of a warning event.
pub type Warning = (&'static str, String);

/// Returns a pod's DNS configuration, and warnings about settings that could not be applied. `host` is the
/// text of the host's resolv.conf.
pub fn of(pod: &Pod, options: &Options, host: &str) -> (DnsConfig, Vec<Warning>) {
    let policy = spec::of(pod).dns_policy.as_deref();
    let cluster_first = match policy {
        Some("None" | "Default") => false,
        Some("ClusterFirstWithHostNet") => true,
        _ => !spec::host_network(pod),
    };
    let mut warnings = Vec::new();
    if cluster_first && options.cluster_dns.is_empty() {
        let text = "kubelet does not have ClusterDNS IP configured and cannot create Pod using \
                    \"ClusterFirst\" policy. Falling back to \"Default\" policy.";
        warnings.push(("MissingClusterDNS", format!("pod: {:?}. {text}", spec::full_name(pod))));
    }
    let base = if policy == Some("None") {
        DnsConfig::default()
    } else if cluster_first && !options.cluster_dns.is_empty() {
        cluster(spec::namespace(pod), options, parse(host))
    } else if options.resolv_conf.as_os_str().is_empty() {
        loopback(options)
    } else {
        parse(host)
    };
    let mut config = with_own(pod, base);
    let mut omitted = |text: &str, applied: &[String]| {
        warnings.push(("DNSConfigForming", format!("{text}: {}", applied.join(" "))));
    };
    if config.servers.len() > SERVERS_MAX {
        config.servers.truncate(SERVERS_MAX);
        let text = "Nameserver limits were exceeded, some nameservers have been omitted, the applied \
                    nameserver line is";
        omitted(text, &config.servers);
    }
    if limit_searches(&mut config.searches, SEARCHES_MAX) {
        let text = "Search Line limits were exceeded, some search paths have been omitted, the applied \
                    search line is";
        omitted(text, &config.searches);
    }
    (config, warnings)
}

/// Returns a warning for the node if pods cannot get all search domains of the host's resolv.conf.
pub fn check_host(options: &Options, host: &str) -> Option<String> {
    let count_max = SEARCHES_MAX - CLUSTER_SEARCHES;
    limit_searches(&mut parse(host).searches, count_max).then(|| {
        format!(
            "The search line of {} exceeds {count_max} domains, {SUBDOMAIN_BYTES_MAX} characters per domain or \
             {SEARCH_BYTES_MAX} characters in total",
            options.resolv_conf.display()
        )
    })
}

fn cluster(namespace: &str, options: &Options, host: DnsConfig) -> DnsConfig {
    let domain = &options.cluster_domain;
    let own = [format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()];
    DnsConfig {
        servers: options.cluster_dns.iter().map(ToString::to_string).collect(),
        searches: unique(own.into_iter().filter(|_| !domain.is_empty()).chain(host.searches)),
        options: vec!["ndots:5".into()],
    }
}

/// Returns a configuration that inherits nothing. A runtime may replace an empty one with the host's.
fn loopback(options: &Options) -> DnsConfig {
    let ips = std::iter::once(options.node_ip).chain(options.secondary_node_ip);
    let servers = ips.map(|ip| String::from(if ip.is_ipv6() { "::1" } else { "127.0.0.1" })).collect();
    DnsConfig { servers, searches: vec![".".into()], options: Vec::new() }
}

/// Merges `spec.dnsConfig`: appends nameservers and search domains, and replaces options by name.
fn with_own(pod: &Pod, mut config: DnsConfig) -> DnsConfig {
    let own = spec::of(pod).dns_config.clone().unwrap_or_default();
    config.servers = unique(config.servers.into_iter().chain(own.nameservers.into_iter().flatten()));
    config.searches = unique(config.searches.into_iter().chain(own.searches.into_iter().flatten()));
    for option in own.options.into_iter().flatten() {
        let Some(name) = option.name else { continue };
        let value = option.value.filter(|value| !value.is_empty());
        set_option(&mut config.options, &value.map_or(name.clone(), |value| format!("{name}:{value}")));
    }
    config
}

/// Adds an option such as `ndots:2`, replacing any with the same name.
fn set_option(options: &mut Vec<String>, option: &str) {
    options.retain(|present| present.split(':').next() != option.split(':').next());
    options.push(option.to_owned());
}

/// Removes the search domains that exceed a limit, and returns whether there were any.
fn limit_searches(searches: &mut Vec<String>, count_max: usize) -> bool {
    let before = searches.len();
    searches.truncate(count_max);
    searches.retain(|domain| domain.len() <= SUBDOMAIN_BYTES_MAX);
    while searches.join(" ").len() > SEARCH_BYTES_MAX {
        searches.pop();
    }
    searches.len() < before
}

/// Parses a resolv.conf. Like the kubelet, this ignores `domain` lines.
fn parse(text: &str) -> DnsConfig {
    let mut config = DnsConfig::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => config.servers.extend(words.next().map(ToOwned::to_owned)),
            Some("search") => {
                let domains = words.map(|domain| domain.strip_suffix('.').unwrap_or(domain));
                config.searches =
                    domains.filter(|domain| !domain.is_empty()).map(ToOwned::to_owned).collect();
            }
            Some("options") => words.for_each(|option| set_option(&mut config.options, option)),
            _ => {}
        }
    }
    config
}

fn unique(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::{Options, check_host, of};

    const HOST: &str = "# made by hand\nnameserver 9.9.9.9\nsearch corp.example\noptions timeout:1\n";

    fn lines(spec: Value) -> (Vec<String>, Vec<String>, Vec<String>) {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap();
        let options = Options { cluster_dns: vec!["10.96.0.10".parse().unwrap()], ..Options::default() };
        let (config, _) = of(&pod, &options, HOST);
        (config.servers, config.searches, config.options)
    }

    #[test]
    fn cluster_first_uses_cluster_dns_and_searches_the_namespace() {
        let (servers, searches, options) = lines(json!({"containers": []}));
        assert_eq!(servers, ["10.96.0.10"]);
        assert_eq!(
            searches,
            ["shop.svc.cluster.local", "svc.cluster.local", "cluster.local", "corp.example"]
        );
        assert_eq!(options, ["ndots:5"]);
    }

    #[test]
    fn host_network_and_default_use_host_dns() {
        for spec in [
            json!({"containers": [], "hostNetwork": true}),
            json!({"containers": [], "dnsPolicy": "Default"}),
        ] {
            let (servers, searches, options) = lines(spec);
            assert_eq!((servers, searches), (vec!["9.9.9.9".to_owned()], vec!["corp.example".to_owned()]));
            assert_eq!(options, ["timeout:1"]);
        }
    }

    #[test]
    fn an_empty_resolv_conf_setting_selects_the_loopback_address() {
        let pod = json!({"spec": {"containers": [], "dnsPolicy": "Default"}});
        let node_ip = "fd00::1".parse().unwrap();
        let options = Options { resolv_conf: std::path::PathBuf::new(), node_ip, ..Options::default() };
        let (config, _) = of(&serde_json::from_value(pod).unwrap(), &options, "");
        assert_eq!(config.servers, ["::1"]);
        assert_eq!(config.searches, ["."]);
    }

    #[test]
    fn custom_config_is_merged_or_used_alone() {
        let own = json!({"nameservers": ["1.1.1.1"], "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}, {"name": "use-vc", "value": ""}]});
        let (servers, _, options) = lines(json!({"containers": [], "dnsConfig": own.clone()}));
        assert_eq!(servers, ["10.96.0.10", "1.1.1.1"]);
        assert_eq!(options, ["ndots:2", "edns0", "use-vc"]);
        let (servers, searches, _) = lines(json!({"containers": [], "dnsPolicy": "None", "dnsConfig": own}));
        assert_eq!((servers, searches), (vec!["1.1.1.1".to_owned()], vec![]));
    }

    #[test]
    fn host_options_are_merged_and_the_domain_line_is_ignored() {
        let config = super::parse("search a. . b\ndomain c\noptions timeout:1 edns0\noptions timeout:2\n");
        assert_eq!(config.searches, ["a", "b"]);
        assert_eq!(config.options, ["edns0", "timeout:2"]);
    }

    #[test]
    fn settings_that_cannot_be_applied_are_reported() {
        let search = |count: usize, length: usize| {
            (0..count).fold("search".to_owned(), |line, n| format!("{line} {n:0>length$}"))
        };
        let servers = "nameserver a\nnameserver b\nnameserver c\nnameserver d".to_owned();
        let options = Options { cluster_dns: Vec::new(), ..Options::default() };
        for (policy, host, counts, reason) in [
            ("Default", search(32, 9), (0, 32), ""),
            ("Default", search(33, 9), (0, 32), "DNSConfigForming"),
            ("Default", search(1, 254), (0, 0), "DNSConfigForming"),
            ("Default", search(9, 253), (0, 8), "DNSConfigForming"),
            ("Default", servers, (3, 0), "DNSConfigForming"),
            ("ClusterFirst", search(1, 9), (0, 1), "MissingClusterDNS"),
        ] {
            let pod = json!({"spec": {"containers": [], "dnsPolicy": policy}});
            let (config, warnings) = of(&serde_json::from_value(pod).unwrap(), &options, &host);
            assert_eq!((config.servers.len(), config.searches.len()), counts, "{host}");
            assert_eq!(warnings.iter().map(|warning| warning.0).collect::<String>(), reason, "{host}");
        }
        assert_eq!([29, 30].map(|count| check_host(&options, &search(count, 9)).is_some()), [false, true]);
    }
}
