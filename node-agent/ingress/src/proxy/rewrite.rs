//! Rewrites and redirects.
//!
//! Computes rewritten backend paths and redirect locations.

use http::{Uri, uri::PathAndQuery};
use routes::{
    behavior::{RedirectTarget, Rewrite},
    path,
    table::Path,
    variables::Variables,
};

/// Returns the rewritten path and query, or `None` if the path would escape the directory given by `to`.
pub fn rewritten(own: &Variables<'_>, by: &Path, to: &Rewrite) -> Option<PathAndQuery> {
    let new = new_path(own, by, to)?;
    if path::has_parent_segment(&new) {
        return None;
    }
    // As in nginx, a final `?` drops the request's query.
    new.strip_suffix('?').map_or_else(|| with_query(&new, own.uri), str::to_owned).parse().ok()
}

fn with_query(url: &str, of: &Uri) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    of.query().map_or_else(|| url.to_owned(), |query| format!("{url}{separator}{query}"))
}

/// Returns the redirect location, or `None` if it is too long.
pub fn location(own: &Variables<'_>, by: &Path, to: &RedirectTarget) -> Option<String> {
    let uri = own.uri;
    let (scheme, host, port, path) = match to {
        RedirectTarget::Url(url) => return own.expand(url, &[]),
        RedirectTarget::Rewritten(url) => {
            return match url.strip_suffix('?') {
                Some(url) => own.expand_target(url, by),
                None => own.expand_target(url, by).map(|url| with_query(&url, uri)),
            };
        }
        RedirectTarget::Parts { scheme, host, port, path } => {
            (scheme.as_deref(), host.as_deref(), port, path)
        }
    };
    let usual = |scheme: &str| if scheme == "https" { 443 } else { 80 };
    // An explicit scheme implies its default port, unless a port is also set.
    let port = port.or(scheme.map(usual)).unwrap_or(own.port);
    let (scheme, host) = (scheme.unwrap_or(own.scheme), host.unwrap_or(own.host));
    let port = if port == usual(scheme) { String::new() } else { format!(":{port}") };
    let path = path.as_ref().map_or_else(|| Some(uri.path().to_owned()), |to| new_path(own, by, to))?;
    let slash = if path.starts_with('/') { "" } else { "/" };
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some(format!("{scheme}://{host}{port}{slash}{path}{query}"))
}

/// Applies the rewrite `to` to a request that matched `by`. Returns `None` if the result is too long.
fn new_path(own: &Variables<'_>, by: &Path, to: &Rewrite) -> Option<String> {
    let path = own.uri.path();
    let absolute = |path: String| if path.starts_with('/') { path } else { format!("/{path}") };
    Some(match (by, to) {
        (_, Rewrite::Template(to)) => absolute(own.expand_target(to, by)?),
        (Path::Pattern { regex, .. }, Rewrite::Whole(to)) => {
            regex.groups(path).map_or_else(|| to.clone(), |groups| with_groups(to, &groups))
        }
        (Path::Prefix(prefix), Rewrite::Prefix(to)) => {
            let rest = path.strip_prefix(prefix.as_str()).unwrap_or_default();
            absolute(format!("{}{rest}", to.trim_end_matches('/')))
        }
        (_, Rewrite::Whole(to) | Rewrite::Prefix(to)) => to.clone(),
    })
}

/// Substitutes capture groups; `$1x` is the first group followed by `x`. Stops at the maximum URI length,
/// because a template may repeat a group many times.
fn with_groups(text: &str, groups: &[&str]) -> String {
    let mut parts = text.split('$');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        let group = number.parse::<usize>().ok().and_then(|number| groups.get(number).copied());
        out.extend([if number.is_empty() { "$" } else { group.unwrap_or_default() }, rest]);
        if out.len() > usize::from(u16::MAX) {
            break;
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use routes::pattern::Pattern;

    use super::*;

    fn variables(uri: &Uri) -> Variables<'_> {
        static REST: LazyLock<(http::Method, http::HeaderMap, routes::Owner)> =
            LazyLock::new(Default::default);
        let ((method, headers, owner), client) = (&*REST, [192, 0, 2, 1].into());
        Variables {
            scheme: "http",
            host: "x.io",
            port: 8080,
            client,
            method,
            uri,
            headers,
            owner,
            ingress_path: None,
        }
    }

    #[test]
    fn paths_are_rewritten() {
        let pattern = |text: &str| Path::Pattern { regex: Pattern::new(text).unwrap(), length: 0 };
        let (whole, prefix) = (|to: &str| Rewrite::Whole(to.into()), |to: &str| Rewrite::Prefix(to.into()));
        let template = |to: &str| Rewrite::Template(to.into());
        for (path, to, uri, expect) in [
            (pattern("^/app(/|$)(.*)"), whole("/$2"), "/app/a/b?c=d", Some("/a/b?c=d")),
            (pattern("^/app(/|$)(.*)"), whole("/x$2y"), "/app/1", Some("/x1y")),
            (pattern("^/app/(.*)"), whole("/?page=$1"), "/app/1?a", Some("/?page=1&a")),
            (pattern("^/app(.*)"), whole("/static/$1"), "/app../secret", None),
            (Path::prefix("/app"), whole("/"), "/app/a", Some("/")),
            (Path::prefix("/app"), prefix("/new/"), "/app/a?b", Some("/new/a?b")),
            (Path::prefix("/app"), prefix("/"), "/app", Some("/")),
            (Path::prefix("/"), prefix("/new"), "/a", Some("/new/a")),
            (Path::prefix("/"), prefix("/new"), "/..%2fold", None),
            (pattern("^/app(/.*)"), template("$1"), "/app/a?b", Some("/a?b")),
            (pattern("^/app/?(.*)"), template("$1"), "/app", Some("/")),
            (pattern("^/(.*)"), template("/$host/$10"), "/v", Some("/x.io/v0")),
            (pattern("^/(?<id>[0-9]+)/(?P<rest>.*)"), template("/$rest/${id}x$other"), "/7/a", Some("/a/7x")),
            (Path::exact("/a"), template("/b?c=d?"), "/a?e", Some("/b?c=d")),
            (Path::exact("/a"), template("/b$1"), "/a", Some("/b")),
            (pattern("^/app"), template("/static/$arg_f"), "/app?f=../secret", None),
        ] {
            let found = rewritten(&variables(&uri.parse().unwrap()), &path, &to);
            assert_eq!(found.as_ref().map(PathAndQuery::as_str), expect, "{uri}");
        }
        assert_eq!(with_groups("/a$b$12$1x", &["", "one"]), "/a$bonex");
        assert!(with_groups(&"$0".repeat(100_000), &[&"a".repeat(1000)]).len() < 70_000);
    }

    #[test]
    fn redirects_preserve_unspecified_parts() {
        let uri = Uri::from_static("/a/b?c");
        let own = variables(&uri);
        let to = |scheme: Option<&str>, port, path| RedirectTarget::Parts {
            scheme: scheme.map(str::to_owned),
            host: None,
            port,
            path,
        };
        for (capacity_permit, expect) in [
            (to(Some("https"), None, None), "https://x.io/a/b?c"),
            (to(None, None, None), "http://x.io:8080/a/b?c"),
            (to(None, Some(80), Some(Rewrite::Prefix("/z".into()))), "http://x.io/z/b?c"),
            (RedirectTarget::Url("/new".into()), "/new"),
            (RedirectTarget::Url("https://y.io$request_uri".into()), "https://y.io/a/b?c"),
        ] {
            assert_eq!(location(&own, &Path::prefix("/a"), &capacity_permit).unwrap(), expect);
        }
        let by = Path::Pattern { regex: Pattern::new("^/a/(.*)").unwrap(), length: 0 };
        for (url, expect) in
            [("$scheme://y.io/$1", "http://y.io/b?c"), ("https://$host/$1$2?", "https://x.io/b")]
        {
            assert_eq!(location(&own, &by, &RedirectTarget::Rewritten(url.into())).unwrap(), expect);
        }
    }
}
