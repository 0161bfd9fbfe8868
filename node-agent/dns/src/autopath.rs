//! Resolves a pod's search path on the server, like the CoreDNS `autopath` plugin.
//!
//! With `ndots:5`, a pod in namespace `shop` that resolves `example.com` first queries
//! `example.com.shop.svc.cluster.local`, then the name under two or more other search domains, and finally
//! the name itself. If the first name does not exist, the server tries the remaining names on the pod's
//! behalf and responds with a CNAME to the first one that exists.

use hickory_server::proto::rr::Name;

/// Returns the names that a pod in `namespace` would try after `name`, or `None` if `name` is not the first
/// candidate of its search path.
pub fn next_names(name: &Name, namespace: &str, domain: &Name, host_search: &[Name]) -> Option<Vec<Name>> {
    let services = domain.prepend_label("svc").ok()?;
    let first = services.prepend_label(namespace).ok().filter(|first| first.zone_of(name))?;
    let labels = name.iter().count().checked_sub(first.iter().count()).filter(|labels| *labels > 0)?;
    let wanted = Name::from_labels(name.iter().take(labels)).ok()?;
    let search = [&services, domain].into_iter().chain(host_search);
    let within = search.filter_map(|domain| wanted.clone().append_domain(domain).ok());
    Some(within.chain([wanted.clone()]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_try_of_a_pod_is_continued() {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let next = |queried: &str| {
            let names = next_names(&name(queried), "shop", &name("cluster.local."), &[name("lan")]);
            names.iter().flatten().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            next("a.b.shop.svc.cluster.local."),
            ["a.b.svc.cluster.local.", "a.b.cluster.local.", "a.b.lan.", "a.b."]
        );
        for other in ["a.b.other.svc.cluster.local.", "shop.svc.cluster.local.", "a.b."] {
            assert!(next(other).is_empty(), "{other}");
        }
    }
}
