//! Parses the command lines of etcd and kube-apiserver. Projects pass arbitrary upstream flags, so unknown
//! ones are not errors.

use std::{collections::BTreeMap, str::FromStr};

use super::Error;

/// The values of the flags that have not been consumed yet.
pub(super) struct Flags(BTreeMap<String, Vec<String>>);

impl Flags {
    pub(super) fn parse(arguments: &[String]) -> Self {
        let mut flags = BTreeMap::<String, Vec<String>>::new();
        let mut words = arguments.iter().map(String::as_str).filter(|word| !word.is_empty()).peekable();
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some(pair) => pair,
                None => (word, words.next_if(|next| !next.starts_with('-')).unwrap_or("true")),
            };
            flags.entry(name.trim_start_matches('-').to_owned()).or_default().push(value.to_owned());
        }
        Self(flags)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Consumes and parses a flag. The last value wins, and an empty value unsets the flag.
    pub(super) fn take<T: FromStr>(&mut self, name: &'static str) -> Result<Option<T>, Error> {
        let value = self.0.remove(name).and_then(|mut values| values.pop()).filter(|value| !value.is_empty());
        value.map(|value| value.parse().map_err(|_| Error::InvalidFlag(name, value))).transpose()
    }

    pub(super) fn require<T: FromStr>(&mut self, name: &'static str) -> Result<T, Error> {
        self.take(name)?.ok_or(Error::MissingFlag(name))
    }

    /// Collects repeated and comma-separated values.
    pub(super) fn take_list(&mut self, name: &str) -> Vec<String> {
        let values = self.0.remove(name).unwrap_or_default().join(",");
        values.split(',').filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    pub(super) fn warn_about_unused(self) {
        if !self.0.is_empty() {
            tracing::warn!(flags = ?self.0.keys(), "ignoring flags");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_parsed_as_upstream_parses_them() {
        let words = ["--port=1", "", "--on", "--port", "2", "--list=a=b,c", "--list=d", "--unset=", "-v=x"];
        let mut flags = Flags::parse(&words.map(str::to_owned));
        assert_eq!(flags.require::<u16>("port").unwrap(), 2);
        assert!(flags.require::<bool>("on").unwrap());
        assert_eq!(flags.take_list("list"), ["a=b", "c", "d"]);
        assert!(matches!(flags.require::<String>("unset"), Err(Error::MissingFlag("unset"))));
        assert!(matches!(flags.take::<u8>("v"), Err(Error::InvalidFlag("v", _))));
    }
}
