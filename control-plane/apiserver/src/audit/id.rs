//! The `Audit-Id` header, which lets a client find its request in the audit logs of this server and of
//! extension servers.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::limits;

/// The header name, used in both requests and responses.
pub const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Returns the client-supplied audit ID if it is valid, or generates one.
pub fn id_of(headers: &HeaderMap) -> HeaderValue {
    let is_usable =
        |id: &&HeaderValue| (1..=limits::AUDIT_ID_BYTES_MAX).contains(&id.len()) && id.to_str().is_ok();
    let given = headers.get(AUDIT_ID).filter(is_usable).cloned();
    let mut id = given.unwrap_or_else(|| HeaderValue::try_from(new_id()).expect("a UUID is printable"));
    // Mark the header as sensitive to keep it out of the HTTP/2 header compression table. Audit IDs never
    // repeat, so they would only evict useful entries.
    id.set_sensitive(true);
    id
}

pub(super) fn new_id() -> String {
    // Use the user-space random number generator, because `Uuid::new_v4` would make a system call for each
    // ID.
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_id_is_used_unless_empty_too_long_or_not_ascii() {
        let long = [b'x'; limits::AUDIT_ID_BYTES_MAX + 1];
        let table: [(&[u8], bool); 4] = [(b"mine", true), (b"", false), (&long, false), (b"\xff", false)];
        for (given, is_taken) in table {
            let given = HeaderValue::from_bytes(given).unwrap();
            let id = id_of(&HeaderMap::from_iter([(AUDIT_ID, given.clone())]));
            assert_eq!(id == given, is_taken, "{given:?}");
        }
    }
}
