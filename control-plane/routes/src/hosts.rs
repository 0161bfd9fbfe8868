//! A map by host name, with wildcards.

use std::collections::HashMap;

/// A map keyed by lowercase host pattern: `example.com`; `*.example.com` for exactly one label, as in
/// Ingresses; `**.example.com` for any number of labels, as in Gateways; or the empty string for all hosts.
#[derive(Clone, Debug)]
pub struct Hosts<T> {
    /// One map per [`Form`], so that lookups do not allocate.
    maps: [HashMap<String, T>; 3],
}

#[derive(Clone, Copy)]
enum Form {
    Exact,
    OneLabel,
    AnyLabels,
}

impl<T> Default for Hosts<T> {
    fn default() -> Self {
        Self { maps: Default::default() }
    }
}

impl<T> Hosts<T> {
    /// The value of exactly this key.
    pub fn get(&self, key: &str) -> Option<&T> {
        let (form, name) = split(key);
        self.maps[form as usize].get(name)
    }

    /// Returns a mutable reference to the value of exactly this key.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut T> {
        let (form, name) = split(key);
        self.maps[form as usize].get_mut(name)
    }

    /// Returns the value of a key, inserting one if it is missing.
    pub fn get_or_insert(&mut self, key: &str, build: impl FnOnce() -> T) -> &mut T {
        let (form, name) = split(key);
        self.maps[form as usize].entry(name.to_owned()).or_insert_with(build)
    }

    /// Returns the most specific match for a host: exact, then the nearest wildcard, then the catch-all.
    pub fn nearest(&self, host: &str) -> Option<&T> {
        self.matching(host).next()
    }

    /// Returns all matches for a host, most specific first.
    pub fn matching(&self, host: &str) -> impl Iterator<Item = &T> {
        self.named(host).chain(std::iter::once("").filter_map(|all| self.maps[Form::Exact as usize].get(all)))
    }

    /// Like [`Self::matching`], without the catch-all. A host such as `*.example.com` matches the wildcards
    /// that cover it.
    pub fn named(&self, host: &str) -> impl Iterator<Item = &T> {
        let parents = host.match_indices('.').map(move |(at, _)| &host[at + 1..]);
        let keys = std::iter::once((Form::Exact, host))
            .chain(parents.clone().take(1).map(|parent| (Form::OneLabel, parent)))
            .chain(parents.map(|parent| (Form::AnyLabels, parent)));
        keys.filter(|(_, name)| !name.is_empty())
            .filter_map(|(form, name)| self.maps[form as usize].get(name))
    }

    /// Iterates over all values in arbitrary order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.maps.iter().flat_map(HashMap::values)
    }

    /// Iterates mutably over all values in arbitrary order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.maps.iter_mut().flat_map(HashMap::values_mut)
    }
}

fn split(key: &str) -> (Form, &str) {
    match (key.strip_prefix("**."), key.strip_prefix("*.")) {
        (Some(parent), _) => (Form::AnyLabels, parent),
        (None, Some(parent)) => (Form::OneLabel, parent),
        (None, None) => (Form::Exact, key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_matches_without_the_others() {
        for key in ["", "a.x.io", "*.x.io", "**.io"] {
            let mut hosts = Hosts::default();
            hosts.get_or_insert(key, || key);
            assert_eq!(hosts.nearest("a.x.io"), Some(&key));
        }
    }

    #[test]
    fn the_most_specific_key_is_first() {
        let mut hosts = Hosts::default();
        for key in ["", "a.x.io", "*.x.io", "**.x.io", "**.io"] {
            hosts.get_or_insert(key, || key);
        }
        for (host, expect) in [
            ("a.x.io", &["a.x.io", "*.x.io", "**.x.io", "**.io", ""][..]),
            ("b.a.x.io", &["**.x.io", "**.io", ""]),
            ("*.x.io", &["*.x.io", "**.x.io", "**.io", ""]),
            ("x.io", &["**.io", ""]),
            ("io", &[""]),
            ("", &[""]),
        ] {
            assert_eq!(hosts.matching(host).copied().collect::<Vec<_>>(), expect, "{host}");
        }
    }
}
