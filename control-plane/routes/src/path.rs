//! Path normalization.
//!
//! One spelling for each path, so that the rule that checks a request and the pod that serves it mean the same.

use std::borrow::Cow;

/// Where a certificate authority looks for the answers to its HTTP-01 challenges (RFC 8555, section 8.3).
pub const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";

/// The path that rules are compared with (RFC 3986, section 6.2.2): letters and digits are not escaped,
/// blanks and what is not ASCII are, escapes are in upper case, `.` and `..` are resolved, and no slash follows another.
/// Nothing if it is no valid path.
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%');
    if is_plain && !path.contains("//") && !path.contains("/.") {
        return Some(Cow::Borrowed(path));
    }
    Some(Cow::Owned(resolve(respelled(path, b"-._~")?.split('/'))))
}

/// The normalized path with its repeated slashes left in, which the keys of object stores and URLs inside paths need.
/// Nothing if it has none, or if they could change what it means: beside `.` and `..`, or at the start, where parsers
/// of URLs take what follows for a host.
pub fn unmerged(path: &str) -> Option<String> {
    if !path.contains("//") || path.starts_with("//") {
        return None;
    }
    let path = respelled(path, b"-._~")?;
    (!climbs(&path) && !path.split('/').any(|segment| segment == ".")).then_some(path)
}

/// How some servers read a normalized path: they take `%2F` and backslashes for slashes and `%3A` for a colon, or drop what
/// follows a `;` in a segment. A request is refused when one of these readings would belong to another rule.
pub fn other_readings(path: &str) -> Vec<String> {
    if !path.contains(['%', '\\', ';']) {
        return Vec::new();
    }
    let decoded = with_slashes(&respelled(path, b"!$&'()*+,;=:@[]^|{}<>`").unwrap_or_default());
    let bare = |path: &str| resolve(path.split('/').map(without_parameters));
    let mut readings = vec![resolve(decoded.split('/')), bare(path), bare(&decoded)];
    readings.retain(|reading| reading != path);
    readings
}

/// Decodes the escapes of letters, digits and `plain`, and writes all others in one way.
fn respelled(path: &str, plain: &[u8]) -> Option<String> {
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

/// Whether some server may find `..` in a path. A rewritten path with it would leave the directory that the rule names.
pub fn climbs(path: &str) -> bool {
    with_slashes(path).split('/').any(|segment| without_parameters(segment) == "..")
}

fn with_slashes(path: &str) -> String {
    ["%2f", "%2F", "%5c", "%5C", "\\"].iter().fold(path.to_owned(), |path, slash| path.replace(slash, "/"))
}

fn without_parameters(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

fn resolve<'a>(segments: impl Iterator<Item = &'a str>) -> String {
    let (mut kept, mut is_folder) = (Vec::new(), true);
    for segment in segments {
        is_folder = matches!(segment, "" | "." | "..");
        if segment == ".." {
            kept.pop();
        } else if !is_folder {
            kept.push(segment);
        }
    }
    let end = if is_folder && !kept.is_empty() { "/" } else { "" };
    format!("/{}{end}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_one_spelling() {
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
    fn repeated_slashes_stay_where_they_mean_nothing_else() {
        assert_eq!(unmerged("/%61/https://b.io//").as_deref(), Some("/a/https://b.io//"));
        for path in ["/a/b", "//b.io/admin", "/a//../b", "/a//%2e/b", "/a//..%2fb", "/a//%"] {
            assert_eq!(unmerged(path), None, "{path}");
        }
    }

    #[test]
    fn what_other_servers_make_of_a_path_is_known() {
        for path in ["/open/..%2fadmin", "/open/..\\admin", "/open/..;/admin", "/admin;x", "/%5Cadmin"] {
            assert!(other_readings(path).contains(&"/admin".to_owned()), "{path}");
        }
        assert!(other_readings("/jobs%3Acancel").contains(&"/jobs:cancel".to_owned()));
        assert!(other_readings("/%3C%60%3E").contains(&"/<`>".to_owned()));
        assert!(other_readings("/a%20b").is_empty());
        assert_eq!(["/a/../b", "/a/..%2Fb", "/a/..;x/b", "/a..b/..c"].map(climbs), [true, true, true, false]);
    }
}
