//! Request header (front proxy) authentication.
//!
//! An authenticating proxy passes the user in headers. They are trusted only on connections that present a
//! front proxy certificate.

use api::Status;
use http::{HeaderMap, HeaderName, HeaderValue};
use registry::Caller;

use super::{Identity, delegated::Options, unauthorized};
use crate::query;

/// The names of the headers in which an authenticating proxy passes the user.
#[derive(Debug, Default)]
pub(super) struct Names {
    user: Vec<HeaderName>,
    uid: Vec<HeaderName>,
    groups: Vec<HeaderName>,
    extra_prefixes: Vec<HeaderName>,
}

impl Names {
    /// Uses the standard names only if `options` has none. A proxy removes only its own headers from client
    /// requests, so trusting any other would let clients choose their groups.
    pub(super) fn new(options: &Options) -> Result<Self, String> {
        let names = |all: &[String]| -> Result<Vec<HeaderName>, String> {
            all.iter()
                .map(|name| name.parse().map_err(|_| format!("{name:?} is not a valid header name")))
                .collect()
        };
        let named = Self {
            user: names(&options.requestheader_username_headers)?,
            uid: names(&options.requestheader_uid_headers)?,
            groups: names(&options.requestheader_group_headers)?,
            extra_prefixes: names(&options.requestheader_extra_headers_prefix)?,
        };
        if [&named.user, &named.uid, &named.groups, &named.extra_prefixes].iter().any(|all| !all.is_empty()) {
            return Ok(named);
        }
        Ok(Self {
            user: vec![HeaderName::from_static("x-remote-user")],
            uid: vec![HeaderName::from_static("x-remote-uid")],
            groups: vec![HeaderName::from_static("x-remote-group")],
            extra_prefixes: vec![HeaderName::from_static("x-remote-extra-")],
        })
    }

    /// Removes all headers that have one of these names.
    pub(super) fn remove(&self, headers: &mut HeaderMap) {
        let is_listed = |name: &&HeaderName| {
            [&self.user, &self.uid, &self.groups].iter().any(|names| names.contains(*name))
                || self.extra_prefixes.iter().any(|prefix| name.as_str().starts_with(prefix.as_str()))
        };
        let listed: Vec<HeaderName> = headers.keys().filter(is_listed).cloned().collect();
        listed.iter().for_each(|name| _ = headers.remove(name));
    }

    /// Returns the user specified by the headers, or `None` if there is no user name header.
    pub(super) fn identity(&self, headers: &HeaderMap) -> Result<Option<Identity>, Status> {
        let text =
            |value: &HeaderValue| String::from_utf8(value.as_bytes().to_vec()).map_err(|_| unauthorized());
        let all = |names: &[HeaderName]| -> Result<Vec<String>, Status> {
            names
                .iter()
                .flat_map(|name| headers.get_all(name))
                .filter(|value| !value.is_empty())
                .map(text)
                .collect()
        };
        let Some(user) = all(&self.user)?.into_iter().next() else { return Ok(None) };
        let uid = all(&self.uid)?.into_iter().next().unwrap_or_default();
        let mut caller = Caller { user, uid, groups: all(&self.groups)?, ..Caller::default() };
        for (name, value) in headers {
            if let Some(key) =
                self.extra_prefixes.iter().find_map(|prefix| name.as_str().strip_prefix(prefix.as_str()))
            {
                caller.extra.entry(query::decode(key, false)).or_default().push(text(value)?);
            }
        }
        Ok(Some(Identity { caller }.authenticated()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_standard_headers_are_trusted_only_if_none_is_named() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-uid", "x-remote-group", "x-remote-extra-a"] {
            headers.insert(name, HeaderValue::from_static("ann"));
        }
        let identity = |options: &Options| Names::new(options).unwrap().identity(&headers).unwrap().unwrap();
        let standard = identity(&Options::default());
        assert!(
            standard.is_in("ann") && standard.caller.uid == "ann" && standard.caller.extra.contains_key("a")
        );
        let named =
            Options { requestheader_username_headers: vec!["X-Remote-User".into()], ..Options::default() };
        assert_eq!(identity(&named), Identity::new("ann", &[]));
    }

    #[test]
    fn headers_with_custom_names_are_removed() {
        let options = Options {
            requestheader_username_headers: vec!["X-User".into()],
            requestheader_extra_headers_prefix: vec!["X-Extra-".into()],
            ..Options::default()
        };
        let mut headers = HeaderMap::new();
        for name in ["x-user", "x-extra-a", "x-other"] {
            headers.insert(name, HeaderValue::from_static("ann"));
        }
        Names::new(&options).unwrap().remove(&mut headers);
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["x-other"]);
    }
}
