//! Percent-encoding (RFC 3986).

/// Decodes `%xx` escapes, and `+` if `plus_is_space` is set. Invalid UTF-8 becomes replacement characters.
pub fn decode(text: &str, plus_is_space: bool) -> String {
    if plus_is_space && text.contains('+') {
        return decode(&text.replace('+', " "), false);
    }
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Percent-encodes all but the unreserved characters in a path segment or query value.
pub fn encode(text: &str) -> String {
    encode_except(text, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
}

/// Encodes every byte except the ASCII characters that `is_plain` accepts.
pub fn encode_except(text: &str, is_plain: impl Fn(u8) -> bool) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if is_plain(byte) { out.push(char::from(byte)) } else { out.push_str(&format!("%{byte:02X}")) }
    }
    out
}
