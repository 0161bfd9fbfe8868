//! Path normalization.
//!
//! Gives each path a canonical form, so that the matching rule and the backend interpret it the same way.

use std::borrow::Cow;

/// The path prefix of ACME HTTP-01 challenges (RFC 8555, section 8.3).
pub const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";

/// Normalizes a path for matching (RFC 3986, section 6.2.2). Decodes unreserved characters, encodes spaces
/// and non-ASCII bytes, uppercases escapes, resolves `.` and `..`, and merges repeated slashes. Returns
/// `None` for an invalid path.
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%');
    if is_plain && !path.contains("//") && !path.contains("/.") {
        return Some(Cow::Borrowed(path));
    }
    Some(Cow::Owned(resolve(normalize_escapes(path, b"-._~")?.split('/'))))
}

/// Normalizes a path but keeps repeated slashes, which object store keys and embedded URLs need. Returns
/// `None` if the path has no repeated slashes or if they are ambiguous. They are ambiguous in a path with `.`
/// or `..` segments, and at the start of a path, where URL parsers expect a host.
pub fn normalize_keeping_slashes(path: &str) -> Option<String> {
    if !path.contains("//") || path.starts_with("//") {
        return None;
    }
    let path = normalize_escapes(path, b"-._~")?;
    (!has_parent_segment(&path) && !path.split('/').any(|segment| segment == ".")).then_some(path)
}

/// Returns the other ways that backends may interpret a normalized path: treating `%2F` and backslashes as
/// slashes, decoding `%3A` as a colon, or dropping `;` parameters. A request is rejected if any of these
/// matches a different rule.
pub fn alternative_interpretations(path: &str) -> Vec<String> {
    if !path.contains(['%', '\\', ';']) {
        return Vec::new();
    }
    let decoded = with_slashes(&normalize_escapes(path, b"!$&'()*+,;=:@[]^|{}<>`").unwrap_or_default());
    let bare = |path: &str| resolve(path.split('/').map(without_parameters));
    let mut readings = vec![resolve(decoded.split('/')), bare(path), bare(&decoded)];
    readings.retain(|reading| reading != path);
    readings
}

/// Decodes escaped letters, digits and `plain` characters, and canonicalizes all other escapes.
fn normalize_escapes(path: &str, plain: &[u8]) -> Option<String> {
    let (mut text, mut bytes) = (String::with_capacity(path.len()), path.bytes());
    while let Some(first) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        let byte = if first == b'%' { u8::try_from(digit()? * 16 + digit()?).ok()? } else { first };
        match byte {
            0 => return None,
            _ if byte.is_ascii_alphanumeric() || plain.contains(&byte) => text.push(char::from(byte)),
            _ if first != b'%' && byte.is_ascii_graphic() => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    Some(text)
}

/// Returns whether a backend could find a `..` segment in the path. A rewritten path would then escape the
/// rule's directory.
pub fn has_parent_segment(path: &str) -> bool {
    with_slashes(path).split('/').any(|segment| without_parameters(segment) == "..")
}

fn with_slashes(path: &str) -> String {
    ["%2f", "%2F", "%5c", "%5C", "\\"].iter().fold(path.to_owned(), |path, slash| path.replace(slash, "/"))
}

fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

fn resolve<'a>(segments: impl Iterator<Item = &'a str>) -> String {
    let (mut kept, mut is_directory) = (Vec::new(), true);
    for segment in segments {
        is_directory = matches!(segment, "" | "." | "..");
        if segment == ".." {
            kept.pop();
        } else if !is_directory {
            kept.push(segment);
        }
    }
    let end = if is_directory && !kept.is_empty() { "/" } else { "" };
    format!("/{}{end}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (path, expect) in [
            ("/", Some("/")),
            ("/a/b/", Some("/a/b/")),
            ("/.well-known/x", Some("/.well-known/x")),
            ("//a///b", Some("/a/b")),
            ("/a/./b/../c", Some("/a/c")),
            ("/a/b/..", Some("/a/")),
            ("/../../a", Some("/a")),
            ("/a/%2e%2E/%61dmin", Some("/admin")),
            ("/a%2Fb%20c%252e", Some("/a%2Fb%20c%252e")),
            ("/caf\u{e9} %c3%a9", Some("/caf%C3%A9%20%C3%A9")),
            ("/%%32e", None),
            ("/%+1", None),
            ("/a%", None),
            ("/a%00", None),
            ("*", None),
        ] {
            assert_eq!(normalize(path).as_deref(), expect, "{path}");
        }
    }

    #[test]
    fn repeated_slashes_are_preserved_when_unambiguous() {
        assert_eq!(normalize_keeping_slashes("/%61/https://b.io//").as_deref(), Some("/a/https://b.io//"));
        for path in ["/a/b", "//b.io/admin", "/a//../b", "/a//%2e/b", "/a//..%2fb", "/a//%"] {
            assert_eq!(normalize_keeping_slashes(path), None, "{path}");
        }
    }

    #[test]
    fn alternative_path_interpretations_are_listed() {
        for path in ["/open/..%2fadmin", "/open/..\\admin", "/open/..;/admin", "/admin;x", "/%5Cadmin"] {
            assert!(alternative_interpretations(path).contains(&"/admin".to_owned()), "{path}");
        }
        assert!(alternative_interpretations("/jobs%3Acancel").contains(&"/jobs:cancel".to_owned()));
        assert!(alternative_interpretations("/%3C%60%3E").contains(&"/<`>".to_owned()));
        assert!(alternative_interpretations("/a%20b").is_empty());
        assert_eq!(
            ["/a/../b", "/a/..%2Fb", "/a/..;x/b", "/a..b/..c"].map(has_parent_segment),
            [true, true, true, false]
        );
    }
}
