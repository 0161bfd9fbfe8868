//! Fuzzes Ingress and Gateway request paths.

use routes::path::{alternative_interpretations, normalize, normalize_keeping_slashes};

/// Checks that path normalization is idempotent and complete, and that the path sent to the backend
/// normalizes to the same result.
pub fn run(input: &[u8]) {
    let path = String::from_utf8_lossy(input);
    let Some(normal) = normalize(&path) else { return };
    assert_eq!(normalize(&normal).as_deref(), Some(&*normal));
    assert!(normal.bytes().all(|byte| byte.is_ascii_graphic()), "{normal}");
    for reading in alternative_interpretations(&normal).into_iter().chain([normal.to_string()]) {
        assert!(reading.starts_with('/') && !reading.contains("//"), "{reading}");
        assert!(reading.split('/').all(|segment| !matches!(segment, "." | "..")), "{reading}");
    }
    if let Some(sent) = normalize_keeping_slashes(&path) {
        assert_eq!(normalize(&sent).as_deref(), Some(&*normal));
    }
}

/// Seeds with path encodings that have bypassed other proxies.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "/public/../admin/./x/",
        "/a/%2e%2E/%252e/b%2fc",
        "/a/..;x=1/b\\..%5Cc",
        "/bucket//key/https://host/%7e",
        "/caf\u{e9} %41%3a",
    ])
}
