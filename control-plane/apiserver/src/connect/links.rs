//! Link rewriting for proxied HTML pages. `<a href="/x">` is relative to the application's root, which the
//! client sees under `/api/v1/namespaces/.../proxy`, so that prefix is added.

use std::io::Read;

use api::Status;
use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::{StreamExt, stream};
use http::{HeaderMap, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use http_client::full;

use crate::{
    limits,
    reply::{Reply, Response},
};

/// HTML elements and their URL attributes.
const ADDRESSES: [(&str, &[&str]); 24] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];

/// Elements whose content is raw text, even if it looks like markup.
const TEXT: [&str; 4] = ["script", "style", "textarea", "title"];

/// Where a backend's URLs point, and where clients see them.
pub(super) struct Mount<'a> {
    /// The path of the proxy, without a trailing slash.
    pub(super) prefix: &'a str,
    /// The host and port that the client requested.
    pub(super) client_host: &'a str,
    /// The address and port of the backend.
    pub(super) backend_host: &'a str,
}

impl Mount<'_> {
    /// Returns the URL through the proxy, or `None` if `url` is relative or names another host.
    pub(super) fn rewrite(&self, url: &[u8]) -> Option<String> {
        let url = std::str::from_utf8(url).ok()?;
        let (origin, path) = match url.split_once("//") {
            Some((scheme @ ("" | "http:" | "https:"), rest)) => {
                let (host, path) = rest.split_at(rest.find(['/', '?', '#'])?);
                let default_port = if scheme == "https:" { ":443" } else { ":80" };
                if host == self.client_host {
                    url.split_at(url.len() - path.len())
                } else if host == self.backend_host
                    || self.backend_host.strip_suffix(default_port) == Some(host)
                {
                    ("", path)
                } else {
                    return None;
                }
            }
            _ => ("", url),
        };
        let prefix = if path.starts_with(self.prefix) { "" } else { self.prefix };
        path.starts_with('/').then(|| format!("{origin}{prefix}{path}"))
    }
}

/// Whether a response is HTML with a supported content encoding.
pub(super) fn is_page(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let encoding = headers.get(header::CONTENT_ENCODING).and_then(|v| v.to_str().ok()).unwrap_or_default();
    media.split(';').next().unwrap_or_default().trim() == "text/html" && matches!(encoding, "" | "gzip")
}

/// Points the links of a page through the proxy. An oversized page is passed through unchanged.
pub(super) async fn rewritten(response: Response, mount: &Mount<'_>) -> Reply {
    let (mut parts, body) = response.into_parts();
    let mut body = body.into_data_stream();
    let mut page = BytesMut::new();
    while let Some(piece) = body.next().await {
        page.extend_from_slice(&piece.map_err(|e| Status::internal(format!("reading the page: {e}")))?);
        if page.len() > limits::PAGE_BYTES_MAX {
            let all = stream::iter([Ok(page.freeze())]).chain(body).map(|piece| piece.map(Frame::data));
            return Ok(Response::from_parts(parts, StreamBody::new(all).boxed_unsync()));
        }
    }
    let page = page.freeze();
    let is_compressed = parts.headers.contains_key(header::CONTENT_ENCODING);
    let plain = if is_compressed { decompress(&page) } else { Some(page.clone()) };
    let Some(rewritten) = plain.and_then(|plain| rewrite(&plain, mount)) else {
        return Ok(Response::from_parts(parts, full(page)));
    };
    parts.headers.remove(header::CONTENT_ENCODING);
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(parts, full(rewritten.into())))
}

/// Decompresses a gzip body. Returns `None` if it is corrupt or too large.
fn decompress(page: &[u8]) -> Option<Bytes> {
    let mut plain = Vec::new();
    let bound = limits::PAGE_BYTES_MAX as u64;
    GzDecoder::new(page).take(bound + 1).read_to_end(&mut plain).ok()?;
    (plain.len() <= limits::PAGE_BYTES_MAX).then(|| plain.into())
}

/// Rewrites every URL of the backend. Returns `None` if that makes the page too large.
fn rewrite(page: &[u8], mount: &Mount<'_>) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(page.len() + 256);
    let mut rest = page;
    while let Some(at) = rest.iter().position(|byte| *byte == b'<') {
        let (before, tag) = rest.split_at(at);
        out.extend_from_slice(before);
        let passed = if tag.starts_with(b"<!--") {
            end_of(tag, b"-->")
        } else if tag.get(1).is_some_and(u8::is_ascii_alphabetic) {
            let (length, name) = element(tag, mount, &mut out)?;
            rest = &tag[length..];
            if let Some(name) = TEXT.iter().find(|text| name.eq_ignore_ascii_case(text.as_bytes())) {
                let text = rest.len() - after_text(rest, name).len();
                out.extend_from_slice(&rest[..text]);
                rest = &rest[text..];
            }
            continue;
        } else {
            1
        };
        out.extend_from_slice(&tag[..passed]);
        rest = &tag[passed..];
    }
    out.extend_from_slice(rest);
    Some(out)
}

fn end_of(text: &[u8], end: &[u8]) -> usize {
    text.windows(end.len()).position(|window| window == end).map_or(text.len(), |at| at + end.len())
}

/// Skips the content of a raw text element and returns the input from its closing tag on.
fn after_text<'a>(text: &'a [u8], name: &str) -> &'a [u8] {
    let closes = |at: &usize| {
        let tag = &text[*at..];
        tag.starts_with(b"</")
            && tag.get(2..2 + name.len()).is_some_and(|found| found.eq_ignore_ascii_case(name.as_bytes()))
    };
    (0..text.len()).find(closes).map_or(&[], |at| &text[at..])
}

/// Copies an opening tag to `out`, rewriting its URLs. Returns the tag's input length and the element name.
fn element<'a>(tag: &'a [u8], mount: &Mount<'_>, out: &mut Vec<u8>) -> Option<(usize, &'a [u8])> {
    let ends = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b'>' | b'/');
    let name_end = tag.iter().skip(1).position(ends).map_or(tag.len(), |at| at + 1);
    let name = &tag[1..name_end];
    let known = ADDRESSES.iter().find(|(element, _)| name.eq_ignore_ascii_case(element.as_bytes()));
    let addresses = known.map_or(&[][..], |(_, attributes)| attributes);
    out.extend_from_slice(&tag[..name_end]);
    let mut at = name_end;
    while at < tag.len() && tag[at] != b'>' {
        let start = at;
        while at < tag.len() && !matches!(tag[at], b'=' | b'>') && !tag[at].is_ascii_whitespace() {
            at += 1;
        }
        let attribute = &tag[start..at];
        while at < tag.len() && tag[at].is_ascii_whitespace() {
            at += 1;
        }
        if attribute.is_empty() || tag.get(at) != Some(&b'=') {
            // Whitespace, or an attribute without a value. Always advance by at least one byte.
            at = at.max(start + 1);
            out.extend_from_slice(&tag[start..at]);
            continue;
        }
        at += 1;
        while at < tag.len() && tag[at].is_ascii_whitespace() {
            at += 1;
        }
        let quote = tag.get(at).copied().filter(|byte| matches!(byte, b'"' | b'\''));
        at += usize::from(quote.is_some());
        let value = at;
        while at < tag.len()
            && quote.map_or(!tag[at].is_ascii_whitespace() && tag[at] != b'>', |q| tag[at] != q)
        {
            at += 1;
        }
        out.extend_from_slice(&tag[start..value]);
        let is_address = addresses.iter().any(|known| attribute.eq_ignore_ascii_case(known.as_bytes()));
        let url = &tag[value..at];
        match is_address.then(|| mount.rewrite(url)).flatten() {
            // The client chooses the length of the prefix, and the backend the number of links.
            Some(url) if out.len() + url.len() > limits::PAGE_BYTES_MAX => return None,
            Some(url) => out.extend_from_slice(url.as_bytes()),
            None => out.extend_from_slice(url),
        }
        if quote.is_some() && at < tag.len() {
            out.push(tag[at]);
            at += 1;
        }
    }
    if at < tag.len() {
        out.push(b'>');
        at += 1;
    }
    Some((at, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(prefix: &str) -> Mount<'_> {
        Mount { prefix, client_host: "localhost:8001", backend_host: "10.0.0.1:80" }
    }

    #[test]
    fn absolute_urls_of_the_backend_lead_through_the_proxy() {
        for (url, expected) in [
            ("http://10.0.0.1:80/x?a", Some("/p/x?a")),
            ("http://10.0.0.1/x", Some("/p/x")),
            ("http://localhost:8001/x", Some("http://localhost:8001/p/x")),
            ("/p/x", Some("/p/x")),
            ("/x?to=http://other/", Some("/p/x?to=http://other/")),
            ("http://10.0.0.1:81/x", None),
            ("x", None),
        ] {
            assert_eq!(mount("/p").rewrite(url.as_bytes()).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn root_relative_links_get_the_proxy_prefix() {
        let table = [
            (r#"<a href="/rewriteme">test</a>"#, r#"<a href="/p/rewriteme">test</a>"#),
            (r#"<A class=x HREF=/x>"#, r#"<A class=x HREF=/p/x>"#),
            (r#"<img alt='/a' src = '/x' /><br>"#, r#"<img alt='/a' src = '/p/x' /><br>"#),
            (
                r#"<a href="//other/x"><a href="x"><a href="/p/x">"#,
                r#"<a href="//other/x"><a href="x"><a href="/p/x">"#,
            ),
            (r#"<!-- <a href="/x"> --><p title="/x">"#, r#"<!-- <a href="/x"> --><p title="/x">"#),
            (
                r#"<script src="/x">"<a href='/y'>"</script><a href="/z">"#,
                r#"<script src="/p/x">"<a href='/y'>"</script><a href="/p/z">"#,
            ),
            ("a < b <a href=\"/x", "a < b <a href=\"/p/x"),
            ("<", "<"),
            ("<a", "<a"),
            ("<script>", "<script>"),
        ];
        for (page, expect) in table {
            let got = rewrite(page.as_bytes(), &mount("/p")).unwrap();
            assert_eq!(std::str::from_utf8(&got).unwrap(), expect);
        }
    }

    #[test]
    fn truncated_pages_are_preserved() {
        let page = br#"<a href="/x" b = 'c' d><!-- x --><script>1</script></a>"#;
        for end in 0..page.len() {
            assert!(rewrite(&page[..end], &mount("")).unwrap().len() == end, "only prefixes are added");
        }
    }

    #[test]
    fn prefixes_cannot_inflate_a_page() {
        let page = format!("<a {}>", "href=/ ".repeat(1_000));
        assert!(rewrite(page.as_bytes(), &mount(&"/0".repeat(10_000))).is_none());
    }
}
