//! Derives the default pull policy from an image reference, using the OCI distribution grammar.

/// Returns the default pull policy: `Always` for the tag `latest`, otherwise `IfNotPresent`. A valid
/// reference with neither tag nor digest implies `latest`. An invalid reference gets `IfNotPresent`.
pub(super) fn pull_policy(reference: &str) -> &'static str {
    let (tagged, digest) = reference.split_once('@').map_or((reference, None), |(a, b)| (a, Some(b)));
    let (name, tag) = match tagged.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (tagged, None),
    };
    let is_latest = tag.map_or(digest.is_none(), |tag| tag == "latest");
    // 64 hexadecimal digits are the ID of an image, not a name.
    let is_valid = is_name(name) && digest.is_none_or(is_digest) && !is_hex(reference, 64);
    if is_latest && is_valid { "Always" } else { "IfNotPresent" }
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_digest(digest: &str) -> bool {
    let algorithms = [("sha256:", 64), ("sha384:", 96), ("sha512:", 128)];
    algorithms.iter().any(|(name, length)| digest.strip_prefix(name).is_some_and(|hex| is_hex(hex, *length)))
}

fn is_name(name: &str) -> bool {
    const PATH_BYTES_MAX: usize = 255;
    let is_host = |host: &str| {
        let is_edge = |c: char| c.is_ascii_alphanumeric() || "[]".contains(c);
        host.starts_with(is_edge)
            && host.ends_with(is_edge)
            && host.chars().all(|c| is_edge(c) || ".:-".contains(c))
    };
    let (path, implied) = match name.split_once('/') {
        Some((host, path)) if is_host(host) => (path, ""),
        Some(_) => (name, ""),
        None => (name, "library/"),
    };
    implied.len() + path.len() <= PATH_BYTES_MAX && path.split('/').all(is_component)
}

fn is_component(component: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|b| b == b'-');
    component.starts_with(is_plain)
        && component.ends_with(is_plain)
        && component.split(is_plain).all(is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_reference_to_the_latest_image_is_always_pulled() {
        let id = "0".repeat(64);
        let (pinned, both) = (format!("a@sha256:{id}"), format!("a:latest@sha256:{id}"));
        for reference in ["a", "a:latest", "host:5000/a", "Host/a__b/c--d", "a_b/c", "[::1]:5000/a", &both] {
            assert_eq!(pull_policy(reference), "Always", "{reference}");
        }
        for reference in ["", "a:1", "host:5000/a:1", "A:latest", "a b", "../a", "/a", "a..b", &pinned, &id] {
            assert_eq!(pull_policy(reference), "IfNotPresent", "{reference}");
        }
    }
}
