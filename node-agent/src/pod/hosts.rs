//! Generates a pod's `/etc/hosts` file.

use k8s_openapi::api::core::v1::Pod;

use crate::spec;

/// Maximum length of a hostname.
const HOSTNAME_BYTES_MAX: usize = 63;

/// A pod's hostname, and its fully qualified name if it has a subdomain.
pub fn hostname(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let spec = spec::of(pod);
    if let Some(name) = &spec.hostname_override {
        return (shortened(name), None);
    }
    let host =
        shortened(spec.hostname.as_deref().filter(|h| !h.is_empty()).unwrap_or_else(|| spec::name(pod)));
    let subdomain = spec.subdomain.as_deref().filter(|s| !s.is_empty());
    let full = subdomain.map(|s| format!("{host}.{s}.{}.svc.{cluster_domain}", spec::namespace(pod)));
    (host, full)
}

fn shortened(name: &str) -> String {
    name.get(..HOSTNAME_BYTES_MAX).unwrap_or(name).trim_end_matches(['-', '.']).to_owned()
}

/// Returns the hostname to set in the pod's UTS namespace.
pub fn kernel_hostname(pod: &Pod, cluster_domain: &str) -> String {
    let (host, full) = hostname(pod, cluster_domain);
    full.filter(|_| spec::of(pod).set_hostname_as_fqdn.unwrap_or(false)).unwrap_or(host)
}

/// Returns the pod's FQDN if `setHostnameAsFQDN` applies and the name exceeds the kernel's hostname limit.
pub fn oversized_fqdn(pod: &Pod, cluster_domain: &str) -> Option<String> {
    let is_wanted = spec::of(pod).set_hostname_as_fqdn == Some(true) && !spec::host_network(pod);
    hostname(pod, cluster_domain).1.filter(|full| is_wanted && full.len() > HOSTNAME_BYTES_MAX + 1)
}

/// Returns the contents of the hosts file. Host network pods get the node's file (`host`) plus their aliases.
pub fn file(pod: &Pod, ips: &[String], cluster_domain: &str, host: &str) -> String {
    let mut text = if spec::host_network(pod) {
        format!("# Kubernetes-managed hosts file (host network).\n{host}")
    } else {
        own(pod, ips, cluster_domain)
    };
    let aliases = spec::of(pod).host_aliases.as_deref().unwrap_or(&[]);
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        let names = alias.hostnames.as_deref().unwrap_or(&[]).join("\t");
        text.push_str(&format!("{}\t{names}\n", alias.ip));
    }
    text
}

fn own(pod: &Pod, ips: &[String], cluster_domain: &str) -> String {
    let mut text = String::from(
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
    );
    let (host, full) = hostname(pod, cluster_domain);
    for ip in ips {
        match &full {
            Some(full) => text.push_str(&format!("{ip}\t{full}\t{host}\n")),
            None => text.push_str(&format!("{ip}\t{host}\n")),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::file;

    #[test]
    fn the_hosts_file_lists_the_pod_and_its_aliases() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "web-0", "namespace": "shop"},
            "spec": {"containers": [], "subdomain": "web",
                "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]},
        }))
        .unwrap();
        let text = file(&pod, &["10.0.0.2".into()], "cluster.local", "");
        assert!(text.contains("10.0.0.2\tweb-0.web.shop.svc.cluster.local\tweb-0\n"), "{text}");
        assert!(text.ends_with("\n# Entries added by HostAliases.\n1.2.3.4\ta\tb\n"), "{text}");
    }

    #[test]
    fn a_long_hostname_override_is_shortened() {
        let spec = json!({"containers": [], "hostnameOverride": format!("{}.b", "a".repeat(62))});
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
        assert_eq!(super::kernel_hostname(&pod, "cluster.local"), "a".repeat(62));
    }
}
