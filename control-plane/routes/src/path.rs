//! One spelling for each path, so that the rule that checks a request and the pod that serves it mean the same.

use std::borrow::Cow;

/// The path that rules are compared with and that pods get: letters and digits are not escaped, `.` and `..` are
/// resolved (RFC 3986, section 6.2.2), and no slash follows another. Nothing if it is no valid path.
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }
    if !path.contains('%') && !path.contains("//") && !path.contains("/.") {
        return Some(Cow::Borrowed(path));
    }
    let mut pieces = path.split('%');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
        match u8::from_str_radix(digits, 16).ok()? {
            0 => return None,
            byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => text.push(char::from(byte)),
            _ => text.extend(["%", digits]),
        }
        text.push_str(&piece[2..]);
    }
    Some(Cow::Owned(resolve(text.split('/'))))
}

/// How some servers read a normalized path: they take `%2f` and backslashes for slashes, or drop what follows a `;` in
/// a segment. A request is refused when one of these readings would belong to another rule.
pub fn other_readings(path: &str) -> Vec<String> {
    if !path.contains(['%', '\\', ';']) {
        return Vec::new();
    }
    let slashed = with_slashes(path);
    let bare = |path: &str| resolve(path.split('/').map(without_parameters));
    let mut readings = vec![resolve(slashed.split('/')), bare(path), bare(&slashed)];
    readings.retain(|reading| reading != path);
    readings
}

/// Whether some server may find `..` in a path. A rewritten path with it would leave the folder that the rule names.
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
    fn what_other_servers_make_of_a_path_is_known() {
        for path in ["/open/..%2fadmin", "/open/..\\admin", "/open/..;/admin", "/admin;x", "/%5Cadmin"] {
            assert!(other_readings(path).contains(&"/admin".to_owned()), "{path}");
        }
        assert!(other_readings("/a%20b").is_empty());
        assert_eq!(["/a/../b", "/a/..%2Fb", "/a/..;x/b", "/a..b/..c"].map(climbs), [true, true, true, false]);
    }
}
