//! Expands nginx variables, such as `$host`, in annotation URLs.

use std::{borrow::Cow, net::IpAddr};

use http::{HeaderMap, Method, Uri, header, uri::PathAndQuery};

use crate::{Owner, limits, table::Path};

/// The request data that variables expand to.
#[derive(Clone, Copy)]
pub struct Variables<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The lowercase host, without the port.
    pub host: &'a str,
    /// The port that the client connected to.
    pub port: u16,
    /// The client's address.
    pub client: IpAddr,
    /// The method.
    pub method: &'a Method,
    /// Path and query.
    pub uri: &'a Uri,
    /// The headers.
    pub headers: &'a HeaderMap,
    /// The Ingress.
    pub owner: &'a Owner,
    /// The path of the Ingress that matched.
    pub ingress_path: Option<&'a crate::table::IngressPath>,
}

impl<'a> Variables<'a> {
    /// Expands `$name` and `${name}`, taking `$1` to `$9` from `groups`. Returns `None` if a variable is
    /// unknown or the result exceeds [`limits::URL_BYTES_MAX`].
    pub fn expand(&self, template: &str, groups: &[&str]) -> Option<String> {
        substitute(template, |name| match name.parse::<usize>() {
            Ok(number) => Some(groups.get(number).copied().unwrap_or_default().into()),
            Err(_) => self.value(name),
        })
    }

    /// Expands a `rewrite-target` with the numbered and named groups of `path`. A group that only another path
    /// of the Ingress has is empty.
    pub fn expand_target(&self, template: &str, path: &Path) -> Option<String> {
        let groups = path.groups(self.uri.path());
        let number = |name: &str| match path {
            Path::Pattern { regex, .. } => name.parse().ok().or_else(|| regex.group_number(name)),
            Path::Exact(_) | Path::Prefix(_) | Path::Start(_) => None,
        };
        substitute(template, |name| {
            let group = number(name).and_then(|number| groups.get(number).copied());
            Some(group.map(Cow::Borrowed).or_else(|| self.value(name)).unwrap_or_default())
        })
    }

    fn value(&self, name: &str) -> Option<Cow<'a, str>> {
        let request_uri = self.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let (headers, query) = (self.headers, self.uri.query().unwrap_or_default());
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Some(match name {
            "scheme" | "pass_access_scheme" => self.scheme.into(),
            "host" | "server_name" => self.host.into(),
            "best_http_host" => header("host").into(),
            "server_port" | "pass_port" | "pass_server_port" => self.port.to_string().into(),
            "remote_addr" => self.client.to_string().into(),
            "request_method" => self.method.as_str().into(),
            "request_uri" => request_uri.into(),
            "escaped_request_uri" => api::percent::encode(request_uri).into(),
            "uri" | "document_uri" => self.uri.path().into(),
            "args" | "query_string" => query.into(),
            "is_args" => if query.is_empty() { "" } else { "?" }.into(),
            "request_id" | "req_id" => header("x-request-id").into(),
            "namespace" => self.owner.key.0.as_str().into(),
            "ingress_name" => self.owner.key.1.as_str().into(),
            "service_name" => self.ingress_path.map_or("", |path| path.service.as_str()).into(),
            "service_port" => self.ingress_path.map_or("", |path| path.port.as_str()).into(),
            _ => match name.split_once('_')? {
                ("http", name) => header(&name.replace('_', "-")).into(),
                ("arg", name) => find(query.split('&'), name).into(),
                ("cookie", name) => find(header(header::COOKIE.as_str()).split(';'), name).into(),
                _ => return None,
            },
        })
    }
}

/// Replaces each variable with its value.
fn substitute<'v>(template: &str, value: impl Fn(&str) -> Option<Cow<'v, str>>) -> Option<String> {
    let (mut text, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once('$') {
        let (name, after) = split_name(after)?;
        text.push_str(before);
        // Headers may contain characters that are invalid in a URL, such as spaces.
        text.push_str(&api::percent::encode_except(&value(name)?, |byte| {
            byte.is_ascii_graphic() && !b"\"#<>`".contains(&byte)
        }));
        if text.len() > limits::URL_BYTES_MAX {
            return None;
        }
        rest = after;
    }
    Some(text + rest)
}

/// Whether a template uses only known variables, and not too many of them.
pub fn are_known(template: &str) -> bool {
    are_known_with(template, &[])
}

/// Like [`are_known`], but also accepts the names of capture groups in the regexes `paths`.
pub(crate) fn are_known_with(template: &str, paths: &[&str]) -> bool {
    let empty = Variables {
        scheme: "",
        host: "",
        port: 0,
        client: [0; 4].into(),
        method: &Method::GET,
        uri: &Uri::default(),
        headers: &HeaderMap::new(),
        owner: &Owner::default(),
        ingress_path: None,
    };
    let is_group = |name: &str| {
        let openings = [format!("(?<{name}>"), format!("(?P<{name}>")];
        name.parse::<usize>().is_ok()
            || paths.iter().any(|path| openings.iter().any(|one| path.contains(one.as_str())))
    };
    template.matches('$').count() <= limits::URL_VARIABLES_MAX
        && substitute(template, |name| empty.value(name).or_else(|| is_group(name).then(Cow::default)))
            .is_some()
}

/// Splits the text after a `$` into the variable name and the remainder.
fn split_name(text: &str) -> Option<(&str, &str)> {
    if let Some(braced) = text.strip_prefix('{') {
        return braced.split_once('}');
    }
    let length = match text.starts_with(|first: char| first.is_ascii_digit()) {
        true => 1,
        false => text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count(),
    };
    Some(text.split_at(length))
}

/// Returns the value of the first `name=value` pair with the given name.
fn find<'a>(pairs: impl Iterator<Item = &'a str>, name: &str) -> &'a str {
    let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(known, _)| known.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::headers;

    #[test]
    fn variables_take_the_values_of_the_request() {
        let variables = Variables {
            scheme: "https",
            host: "a.io",
            port: 8,
            client: [192, 0, 2, 1].into(),
            method: &Method::PUT,
            uri: &"/$host?x=1&y=2".parse().unwrap(),
            headers: &headers(&[("host", "a.io:8"), ("cookie", "a=b; sid=7"), ("x-name", "Ann #1")]),
            owner: &Owner::default(),
            ingress_path: None,
        };
        for (template, expect) in [
            ("$scheme://$http_host/?rd=$request_uri", Some("https://a.io:8/?rd=/$host?x=1&y=2")),
            ("?rm=$request_method&ip=$remote_addr", Some("?rm=PUT&ip=192.0.2.1")),
            ("$escaped_request_uri", Some("%2F%24host%3Fx%3D1%26y%3D2")),
            ("${host}name$uri$is_args$args", Some("a.ioname/$host?x=1&y=2")),
            ("$arg_y,$cookie_sid,$http_x_name,$http_none", Some("2,7,Ann%20%231,")),
            ("/$10/$2", Some("/one0/")),
            ("/$hostname", None),
            ("/${host", None),
            ("/$", None),
            (&"$request_uri".repeat(limits::URL_BYTES_MAX / 10), None),
        ] {
            assert_eq!(variables.expand(template, &["all", "one"]).as_deref(), expect, "{template:.50}");
        }
    }
}
