//! The settings parsed from Ingress annotations. docs/networking.md lists them.

use std::sync::Arc;

use http::{HeaderName, HeaderValue};

use super::{
    aliases,
    annotations::{Annotations, bytes, list, seconds},
};
use crate::{
    access::Access,
    affinity::Affinity,
    backends::{Backend, Fraction, Target},
    behavior::{Behavior, Redirect, RedirectTarget, Rewrite, Timeouts},
    canary::Canary,
    cors::Cors,
    pattern::Budget,
    table::Text,
    tls::{BackendTls, Trust},
    variables,
};

/// The ingress-nginx defaults for `enable-cors`.
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_SECONDS: u64 = 1_728_000;

pub(super) struct Settings {
    pub behavior: Behavior,
    /// Paths are regular expressions.
    pub is_pattern: bool,
    speaks_http2: bool,
    backend_tls: Option<Arc<BackendTls>>,
    /// The path that `/` redirects to, from `app-root`.
    pub root: Option<String>,
    /// Whether TLS is passed through to the backends.
    pub passes_through: bool,
    /// The canary settings, if this Ingress is a canary.
    pub canary: Option<Canary>,
    /// Additional hostnames for the first host of the Ingress, from `server-alias`.
    pub aliases: Vec<String>,
    /// Whether each host's `www.` or non-`www.` counterpart redirects to it.
    pub redirects_www: bool,
    /// Other namespaces that may use the hosts. `*` allows all.
    pub shares_hosts_with: Vec<String>,
}

impl Settings {
    /// Applies `backend-protocol` to a backend.
    pub fn target(&self, backend: Arc<Backend>) -> Target {
        let mut target = Target::from(backend);
        target.speaks_http2 |= self.speaks_http2;
        target.tls = self.backend_tls.clone();
        if let (Some((name, _)), Some(tls)) = (&target.backend.name, &mut target.tls) {
            // Most external servers require SNI.
            *tls = Arc::new(BackendTls::new(name.clone().try_into().ok(), Trust::Insecure));
        }
        target
    }
}

/// Reads the settings of an Ingress with these `paths`.
pub(super) fn read(
    of: &mut Annotations<'_>,
    paths: &[&str],
    access: Access,
    budget: &mut Budget<'_>,
) -> Settings {
    // As in nginx, a rewrite with capture groups implies regex paths.
    let has_groups = of.peek("rewrite-target").is_some_and(|to| to.contains('$'));
    let behavior = Behavior { access, ..behavior(of, paths) };
    let protocol = of.read("backend-protocol", |name| match name.to_ascii_uppercase().as_str() {
        "HTTP" => Some((false, false)),
        "HTTPS" => Some((false, true)),
        "GRPC" => Some((true, false)),
        "GRPCS" => Some((true, true)),
        _ => None,
    });
    let (speaks_http2, speaks_tls) = protocol.unwrap_or_default();
    let passes_through = of.flag("ssl-passthrough").unwrap_or_default();
    if passes_through && (behavior.access.basic.is_some() || behavior.access.external.is_some()) {
        of.broken
            .push("requests cannot be authenticated with ssl-passthrough, which does not read them".into());
    }
    Settings {
        behavior,
        is_pattern: of.flag("use-regex").unwrap_or_default() || has_groups,
        speaks_http2,
        backend_tls: speaks_tls.then(|| Arc::new(BackendTls::new(None, Trust::Insecure))),
        root: of.read("app-root", |path| (path.starts_with('/') && is_url(path)).then(|| path.to_owned())),
        passes_through,
        canary: canary(of, budget),
        aliases: of.read("server-alias", aliases::parse).unwrap_or_default(),
        redirects_www: of.flag("from-to-www-redirect").unwrap_or_default(),
        shares_hosts_with: of.read("share-hosts-with", parse_list).unwrap_or_default(),
    }
}

fn behavior(of: &mut Annotations<'_>, paths: &[&str]) -> Behavior {
    let (usual, read_timeout) = (Timeouts::default(), of.read("proxy-read-timeout", seconds));
    let rewrites = of.peek("rewrite-target").is_some();
    let mut template = |name: &str, header: &'static str| {
        of.read(name, |value| is_url(value).then(|| (HeaderName::from_static(header), value.to_owned())))
    };
    let templates = [
        template("upstream-vhost", "host"),
        rewrites.then(|| template("x-forwarded-prefix", "x-forwarded-prefix")).flatten(),
    ];
    let (rewrite, moved) = of.read("rewrite-target", |to| rewrite_target(to, paths)).unwrap_or_default();
    Behavior {
        redirects_to_tls: of.flag("ssl-redirect").unwrap_or(true),
        always_redirects_to_tls: of.flag("force-ssl-redirect").unwrap_or_default(),
        rewrite,
        request_templates: templates.into_iter().flatten().collect(),
        redirect: redirect(of, "temporal-redirect", 302, 307)
            .or_else(|| redirect(of, "permanent-redirect", 301, 308))
            .or(moved),
        cors: cors(of),
        affinity: affinity(of),
        body_max: of.read("proxy-body-size", bytes).filter(|bytes| *bytes > 0),
        buffers_requests: of.read("proxy-request-buffering", is_on).unwrap_or(true),
        timeouts: Timeouts {
            connect: of.read("proxy-connect-timeout", seconds).unwrap_or(usual.connect),
            response: read_timeout.or(usual.response),
            upload: of.read("proxy-send-timeout", seconds).or(usual.response),
            response_idle: read_timeout,
            ..usual
        },
        follows_nginx: true,
        adds_hsts: of.flag("hsts").unwrap_or(true),
        logs_access: of.flag("enable-access-log").unwrap_or_default(),
        ..Behavior::default()
    }
}

fn is_on(value: &str) -> Option<bool> {
    matches!(value, "on" | "off").then_some(value == "on")
}

/// Parses `rewrite-target` as a path rewrite or, as in nginx, as a redirect if it is a URL.
fn rewrite_target(to: &str, paths: &[&str]) -> Option<(Option<Rewrite>, Option<Redirect>)> {
    if !is_header(to) || !variables::are_known_with(to, paths) {
        return None;
    }
    if ["http://", "https://", "$scheme"].iter().any(|start| to.starts_with(start)) {
        return Some((None, Some(Redirect { code: 302, to: RedirectTarget::Rewritten(to.to_owned()) })));
    }
    to.starts_with(['/', '$']).then(|| (Some(Rewrite::Template(to.to_owned())), None))
}

fn redirect(of: &mut Annotations<'_>, name: &str, usual_code: u16, code_max: u16) -> Option<Redirect> {
    let to = of.read(name, |url| is_url(url).then(|| RedirectTarget::Url(url.to_owned())))?;
    let code = of.read(&format!("{name}-code"), |code| {
        code.parse().ok().filter(|code| (300..=code_max).contains(code))
    });
    Some(Redirect { code: code.unwrap_or(usual_code), to })
}

fn cors(of: &mut Annotations<'_>) -> Option<Cors> {
    of.flag("enable-cors").filter(|is_enabled| *is_enabled)?;
    let mut words_or =
        |name: &str, usual: &str| of.read(name, parse_list).or_else(|| parse_list(usual)).unwrap_or_default();
    let mut origins = words_or("cors-allow-origin", "*");
    origins.retain(|origin| origin == "*" || origin == "null" || origin.contains("://"));
    // When all origins are allowed, the response has `*`, for which browsers disallow credentials.
    let is_for_all = origins.iter().any(|origin| origin == "*");
    Some(Cors {
        origins,
        methods: joined(&words_or("cors-allow-methods", CORS_METHODS)),
        headers: joined(&words_or("cors-allow-headers", CORS_HEADERS)),
        exposed: joined(&words_or("cors-expose-headers", "")),
        allows_credentials: of.flag("cors-allow-credentials").unwrap_or(true) && !is_for_all,
        max_age_seconds: of
            .parse::<i64>("cors-max-age")
            .map_or(CORS_MAX_AGE_SECONDS, |age| u64::try_from(age).unwrap_or(0)),
        follows_nginx: true,
    })
}

/// Joins a list of a CORS header, because short words take many times their length in memory. `*` stays a
/// word of its own.
fn joined(words: &[String]) -> Vec<String> {
    let (any, named): (Vec<&str>, Vec<&str>) =
        words.iter().map(String::as_str).partition(|word| *word == "*");
    let named = (!named.is_empty()).then(|| named.join(", "));
    named.into_iter().chain((!any.is_empty()).then(|| "*".to_owned())).collect()
}

fn affinity(of: &mut Annotations<'_>) -> Option<Affinity> {
    of.read("affinity", |kind| (kind == "cookie").then_some(()))?;
    // Sessions are never rebalanced, which corresponds to the `persistent` mode.
    of.read("affinity-mode", |mode| (mode == "persistent").then_some(()));
    let plain =
        |value: &str| (is_header(value) && !value.contains([';', '=', ' '])).then(|| value.to_owned());
    let mut attributes = "; HttpOnly".to_owned();
    let expires = of.parse::<i64>("session-cookie-expires");
    attributes.extend(of.parse("session-cookie-max-age").or(expires).map(|age| format!("; Max-Age={age}")));
    attributes.extend(of.read("session-cookie-domain", plain).map(|domain| format!("; Domain={domain}")));
    attributes.extend(of.read("session-cookie-samesite", plain).map(|mode| format!("; SameSite={mode}")));
    Some(Affinity {
        name: of.read("session-cookie-name", plain).unwrap_or_else(|| "INGRESSCOOKIE".into()),
        path: of.read("session-cookie-path", plain),
        attributes,
        is_always_secure: of.flag("session-cookie-secure").unwrap_or_default(),
    })
}

/// Treats an invalid value as true, so that an intended canary does not receive all requests.
pub(super) fn is_canary(of: &mut Annotations<'_>) -> bool {
    of.peek("canary").is_some() && of.flag("canary") != Some(false)
}

fn canary(of: &mut Annotations<'_>, budget: &mut Budget<'_>) -> Option<Canary> {
    if !is_canary(of) {
        return None;
    }
    let pattern = of.read("canary-by-header-pattern", |text| budget.compile(text).ok()).map(Text::Pattern);
    let value = of.parse::<String>("canary-by-header-value");
    Some(Canary {
        header: of.parse("canary-by-header"),
        header_value: value.map(Text::Exact).or(pattern),
        cookie: of.parse("canary-by-cookie"),
        weight: Fraction {
            numerator: of.parse("canary-weight").unwrap_or_default(),
            denominator: of.parse::<u32>("canary-weight-total").unwrap_or_default().max(100),
        },
    })
}

fn parse_list(value: &str) -> Option<Vec<String>> {
    Some(list(value).map(str::to_owned).collect())
}

fn is_url(value: &str) -> bool {
    is_header(value) && variables::are_known(value)
}

fn is_header(value: &str) -> bool {
    !value.is_empty() && HeaderValue::from_str(value).is_ok()
}
