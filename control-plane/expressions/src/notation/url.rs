//! URL parsing compatible with Go's `url.ParseRequestURI`.

use std::collections::BTreeMap;

/// The parts of a URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    pub scheme: String,
    user: String,
    /// The host, including any port.
    pub host: String,
    /// The percent-encoded path.
    pub path: String,
    query: String,
    fragment: String,
}

impl Url {
    /// Returns the query values by key. As in Go, undecodable pairs are skipped.
    pub fn query(&self) -> BTreeMap<String, Vec<String>> {
        let mut values: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pair in self.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |text: &str| unescape(&text.replace('+', " "));
            if let (Some(key), Some(value)) = (decode(key), decode(value)) {
                values.entry(key).or_default().push(value);
            }
        }
        values
    }

    /// Returns the host name, without IPv6 brackets, and the port.
    pub fn split_host(&self) -> (String, String) {
        let colon = self.host.rfind(':').filter(|at| !self.host[*at..].contains(']'));
        let (name, port) = colon.map_or((&self.host[..], ""), |at| (&self.host[..at], &self.host[at + 1..]));
        let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
        (name.to_owned(), port.to_owned())
    }
}

/// Validates a request URI, which must be an absolute URL or an absolute path.
pub(crate) fn check(text: &str) -> Result<Url, String> {
    split(text, text).map_err(|what| format!("parse {text:?}: {what}"))
}

pub(crate) fn parse(text: &str) -> Result<Url, String> {
    check(text)?;
    let (whole, fragment) = text.split_once('#').unwrap_or((text, ""));
    let url = split(whole, text).map_err(|what| format!("parse {text:?}: {what}"))?;
    Ok(Url { fragment: fragment.to_owned(), ..url })
}

fn split(text: &str, original: &str) -> Result<Url, String> {
    if original.bytes().any(|b| b < 0x20 || b == 0x7f) {
        return Err("net/url: invalid control character in URL".to_owned());
    }
    if text.is_empty() {
        return Err("empty url".to_owned());
    }
    let (scheme, rest) = scheme(text)?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut url = Url { scheme: scheme.to_lowercase(), query: query.to_owned(), ..Url::default() };
    if !rest.starts_with('/') {
        // An opaque URL, such as `mailto:someone`, has no host or path.
        return if scheme.is_empty() { Err("invalid URI for request".to_owned()) } else { Ok(url) };
    }
    let mut path = rest;
    if !scheme.is_empty()
        && let Some(after) = rest.strip_prefix("//")
    {
        let end = after.find('/').unwrap_or(after.len());
        path = &after[end..];
        let (user, host) = after[..end].rsplit_once('@').unwrap_or(("", &after[..end]));
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&b);
        if !user.bytes().all(allowed) {
            return Err("net/url: invalid userinfo".to_owned());
        }
        check_host(host)?;
        (url.user, url.host) = (user.to_owned(), host.to_owned());
    }
    if unescape(path).is_none() {
        let at = path.find('%').unwrap_or(0);
        let wrong: String = path[at..].chars().take(3).collect();
        return Err(format!("invalid URL escape {wrong:?}"));
    }
    url.path = escape_path(path);
    Ok(url)
}

fn scheme(text: &str) -> Result<(&str, &str), String> {
    for (at, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => return Err("missing protocol scheme".to_owned()),
            ':' => return Ok((&text[..at], &text[at + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

fn check_host(host: &str) -> Result<(), String> {
    let port = if host.starts_with('[') {
        let end = host.rfind(']').ok_or("missing ']' in host")?;
        &host[end + 1..]
    } else {
        host.rfind(':').map_or("", |at| &host[at..])
    };
    let valid = port.is_empty()
        || port.strip_prefix(':').is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit()));
    if !valid {
        return Err(format!("invalid port {port:?} after host"));
    }
    let wrong = host
        .chars()
        .find(|c| c.is_ascii() && !c.is_ascii_alphanumeric() && !"-_.~!$&'()*+,;=:[]<>\"%".contains(*c));
    wrong.map_or(Ok(()), |c| Err(format!("invalid character {:?} in host name", c.to_string())))
}

fn unescape(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(is_escape).then(|| api::percent::decode(text, false))
}

/// Returns the path unchanged if it is validly encoded, and re-encodes it otherwise.
fn escape_path(path: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&b);
    if path.bytes().all(|b| plain(b) || b"!'()*[]%".contains(&b)) {
        return path.to_owned();
    }
    api::percent::encode_except(&unescape(path).unwrap_or_default(), plain)
}
