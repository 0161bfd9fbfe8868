//! Resolves external DNS names. The system resolver blocks a thread per query, so concurrent lookups of a
//! name are merged and results are cached.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
};

use parking_lot::Mutex;
use routes::backends::{Backend, Origin};
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

use crate::limits;

/// The resolved addresses and their expiry time; `None` while the lookup is pending.
type Lookup = watch::Receiver<Option<(Vec<IpAddr>, Instant)>>;

/// A caching DNS resolver.
#[derive(Default)]
pub struct Resolver(Mutex<HashMap<String, Namespace>>);

/// Per-namespace resolver state, so that slow names in one namespace cannot delay another.
struct Namespace {
    lookups: HashMap<String, Lookup>,
    threads: Arc<Semaphore>,
}

impl Resolver {
    /// Resolves `name` into a backend, which has no addresses if the lookup fails or times out.
    pub async fn backend(&self, namespace: &str, name: &str, port: u16, origin: Origin) -> Arc<Backend> {
        let mut lookup = self.lookup(namespace, name, resolve);
        _ = tokio::time::timeout(limits::RESOLVE_TIMEOUT, lookup.wait_for(Option::is_some)).await;
        let found = lookup.borrow();
        let addresses = found.iter().flat_map(|(addresses, _)| addresses);
        let backend = Backend::new(addresses.map(|address| SocketAddr::new(*address, port)).collect());
        Arc::new(backend.with_origin(origin))
    }

    /// Evicts expired entries. Names come only from API objects, which bounds the cache size.
    pub fn sweep(&self) {
        self.0.lock().retain(|_, namespace| {
            namespace.lookups.retain(|_, lookup| is_current(lookup));
            !namespace.lookups.is_empty()
        });
    }

    fn lookup(
        &self,
        namespace: &str,
        name: &str,
        resolve: impl FnOnce(&str) -> Vec<IpAddr> + Send + 'static,
    ) -> Lookup {
        let mut all = self.0.lock();
        let Namespace { lookups: known, threads } =
            all.entry(namespace.to_owned()).or_insert_with(|| Namespace {
                lookups: HashMap::new(),
                threads: Arc::new(Semaphore::new(limits::LOOKUPS_PER_NAMESPACE_MAX)),
            });
        if let Some(lookup) = known.get(name).filter(|lookup| is_current(lookup)) {
            return lookup.clone();
        }
        let (sender, lookup) = watch::channel(None);
        known.insert(name.to_owned(), lookup.clone());
        let (name, threads) = (name.to_owned(), Arc::clone(threads));
        tasks::detach("name lookup", async move {
            let found = match tokio::time::timeout(limits::RESOLVE_TIMEOUT, threads.acquire()).await {
                Ok(_thread) => tokio::task::spawn_blocking(move || resolve(&name)).await.unwrap_or_default(),
                Err(_) => Vec::new(),
            };
            let age_max =
                if found.is_empty() { limits::UNRESOLVED_AGE_MAX } else { limits::RESOLVED_AGE_MAX };
            sender.send_replace(Some((found, Instant::now() + age_max)));
        });
        lookup
    }
}

fn resolve(name: &str) -> Vec<IpAddr> {
    let all = (name, 0).to_socket_addrs().into_iter().flatten();
    of_first_family(all.map(|one| one.ip()).collect())
}

fn is_current(lookup: &Lookup) -> bool {
    lookup.borrow().as_ref().is_none_or(|(_, until)| Instant::now() < *until)
}

/// Keeps only the preferred IP family. The resolver also returns unroutable addresses, sorted last (RFC
/// 6724), and rotating through them would waste a request's attempts.
fn of_first_family(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    let is_ipv4 = addresses.first().is_some_and(IpAddr::is_ipv4);
    addresses.retain(|address| address.is_ipv4() == is_ipv4);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_names_take_only_the_threads_of_their_namespace() {
        let (resolver, mut releases) = (Resolver::default(), Vec::new());
        // Start more lookups than the runtime has blocking threads.
        for number in 0..600 {
            let (release, released) = std::sync::mpsc::channel::<()>();
            releases.push(release);
            resolver.lookup("slow", &number.to_string(), move |_| {
                _ = released.recv();
                Vec::new()
            });
        }
        let backend = resolver.backend("other", "192.0.2.1", 80, Origin::ExternalName).await;
        assert_eq!(backend.tries().next(), Some(SocketAddr::from(([192, 0, 2, 1], 80))));
    }

    #[test]
    fn only_the_family_that_the_resolver_prefers_is_used() {
        let [a, b, c] = ["192.0.2.1", "192.0.2.2", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(of_first_family(vec![a, b, c]), [a, b]);
        assert_eq!(of_first_family(vec![c, a, b]), [c]);
    }
}
