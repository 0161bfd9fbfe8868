//! Access control annotations: source CIDRs, rate limits, basic and external authentication.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use http::{HeaderName, HeaderValue, Method, Uri};

use super::annotations::{Annotations, list, networks};
use crate::{
    access::{Access, BasicAuthentication, ClientLimits, ExternalAuthentication, Rate},
    backends::Backends,
    limits::AUTHENTICATION_HEADERS_MAX,
    material::{self, Lookup, Source},
    variables,
};

/// The default burst size as a multiple of the rate limit, as in ingress-nginx.
const BURST_MULTIPLIER: u32 = 5;

pub(super) fn read(
    of: &mut Annotations<'_>,
    namespace: &str,
    backends: &mut Backends<'_>,
    lookup: Lookup<'_>,
) -> Access {
    let old_name = of.read("whitelist-source-range", networks);
    Access {
        allowed: of.read("allowlist-source-range", networks).or(old_name).unwrap_or_default(),
        denied: of.read("denylist-source-range", networks).unwrap_or_default(),
        limits: limits(of),
        basic: basic(of, namespace, lookup).map(Arc::new),
        external: external(of, namespace, backends).map(Arc::new),
    }
}

fn limits(of: &mut Annotations<'_>) -> ClientLimits {
    let mut count = |name: &str| of.parse::<u32>(name).filter(|count| *count > 0);
    let multiplier = count("limit-burst-multiplier").unwrap_or(BURST_MULTIPLIER);
    let rates = [("limit-rps", 1), ("limit-rpm", 60)].map(|(name, seconds)| {
        let count = count(name)?;
        Some(Rate { interval: Duration::from_secs(seconds) / count, burst: count.saturating_mul(multiplier) })
    });
    let open_max = count("limit-connections");
    let old_name = of.read("limit-whitelist", networks);
    ClientLimits {
        rates,
        open_max,
        exempt: of.read("limit-allowlist", networks).or(old_name).unwrap_or_default(),
    }
}

fn basic(of: &mut Annotations<'_>, namespace: &str, lookup: Lookup<'_>) -> Option<BasicAuthentication> {
    of.read("auth-type", |kind| (kind == "basic").then_some(()))?;
    let realm = of.parse::<String>("auth-realm").unwrap_or_default().replace(['"', '\\'], "");
    let is_map = of.read("auth-secret-type", |kind| {
        ["auth-file", "auth-map"].contains(&kind).then(|| kind == "auth-map")
    });
    let secret = of.parse::<String>("auth-secret");
    let read = || -> Result<BasicAuthentication, String> {
        let secret = secret.ok_or("auth-type needs auth-secret")?;
        let name = match secret.split_once('/') {
            None => secret.as_str(),
            Some((of, name)) if of == namespace => name,
            Some(_) => return Err(format!("auth-secret: {secret:?} is in another namespace")),
        };
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        {
            return Err(format!("auth-secret: {secret:?} is not a valid Secret name"));
        }
        let source = Source::Secret((namespace.to_owned(), name.to_owned()));
        let (material, is_map) = (material::read(lookup, &source)?, is_map == Some(true));
        let parse = || Arc::new(users(&material.data, is_map));
        let users = Arc::clone(material.users[usize::from(is_map)].get_or_init(parse));
        if users.is_empty() {
            return Err(format!("{source} has no users"));
        }
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{realm}\""));
        Ok(BasicAuthentication {
            challenge: challenge.map_err(|_| "auth-realm is not a valid header value")?,
            users,
        })
    };
    read().map_err(|why| of.broken.push(why)).ok()
}

/// Reads users from an `htpasswd` file in the `auth` key or, if `is_map` is set, from one key per user.
fn users(data: &BTreeMap<String, Vec<u8>>, is_map: bool) -> BTreeMap<String, String> {
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).trim().to_owned();
    if is_map {
        return data.iter().map(|(user, hash)| (user.clone(), text(hash))).collect();
    }
    let file = data.get("auth").map(text).unwrap_or_default();
    let lines = file.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let user = |line: &str| {
        let mut fields = line.split(':').map(str::to_owned);
        fields.next().zip(fields.next())
    };
    // The first line for a user wins.
    lines.rev().filter_map(user).collect()
}

fn external(
    of: &mut Annotations<'_>,
    namespace: &str,
    backends: &mut Backends<'_>,
) -> Option<ExternalAuthentication> {
    let (is_secure, host, port, path) = of.read("auth-url", url)?;
    let method = of.parse("auth-method").unwrap_or(Method::GET);
    // Headers copied from the authentication response are first stripped from each request. Stripping
    // `CDN-Loop` would allow endless proxy loops.
    let header = |name: &str| {
        name.parse::<HeaderName>().ok().filter(|name| !matches!(name.as_str(), "cdn-loop" | "cdn_loop"))
    };
    let names = |value: &str| {
        let mut names = list(value).map(header).collect::<Option<Vec<_>>>()?;
        // A repeated name would multiply the headers that are copied into the request.
        names.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        names.dedup();
        (names.len() <= AUTHENTICATION_HEADERS_MAX).then_some(names)
    };
    let response_headers = of.read("auth-response-headers", names).unwrap_or_default();
    let parameter = of.parse::<String>("auth-signin-redirect-param").unwrap_or_else(|| "rd".into());
    let sign_in = of.read("auth-signin", |url| {
        let has_parameter = ['?', '&'].iter().any(|before| url.contains(&format!("{before}{parameter}=")));
        let url = match (has_parameter, url.contains('?')) {
            (true, _) => url.to_owned(),
            (false, has_query) => {
                format!(
                    "{url}{}{parameter}=$scheme://$http_host$escaped_request_uri",
                    if has_query { '&' } else { '?' }
                )
            }
        };
        (variables::are_known(&url) && HeaderValue::from_str(&url).is_ok()).then_some(url)
    });
    let found = backends.find_by_host(namespace, &host, port).transpose();
    let service = found.map_err(|why| of.broken.push(format!("auth-url: {why}"))).ok()?.map(Into::into);
    Some(ExternalAuthentication { is_secure, host, port, service, path, method, response_headers, sign_in })
}

/// Parses an `auth-url` into an HTTPS flag, host, port and path. The only variable allowed as the host is
/// `$host`.
fn url(text: &str) -> Option<(bool, String, u16, String)> {
    if !variables::are_known(text) {
        return None;
    }
    let (scheme, rest) = text.split_once("://")?;
    // Replace these variables with `$host`, because their values may include a client-controlled port.
    let mut spellings = ["$http_host", "$best_http_host", "$server_name", "${host}"].into_iter();
    let rest = spellings
        .find_map(|name| rest.strip_prefix(name))
        .map_or_else(|| rest.to_owned(), |rest| format!("$host{rest}"));
    let uri: Uri = format!("{scheme}://{rest}").parse().ok()?;
    let is_secure = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))? == "https";
    let host = uri.host().filter(|host| *host == "$host" || !host.contains('$'))?;
    let port = match uri.authority()?.as_str().strip_prefix(host)? {
        "" if is_secure => 443,
        "" => 80,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some((is_secure, host.to_ascii_lowercase(), port, format!("{}{query}", uri.path())))
}
