//! The header `Audit-Id`, by which a client finds its request in the log, and in that of an aggregated API server.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::limits;

/// Its name, in requests and answers.
pub const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// The ID that the client has given to its request, or a new one.
pub fn id_of(headers: &HeaderMap) -> HeaderValue {
    let is_usable =
        |id: &&HeaderValue| (1..=limits::AUDIT_ID_BYTES_MAX).contains(&id.len()) && id.to_str().is_ok();
    let given = headers.get(AUDIT_ID).filter(is_usable).cloned();
    let mut id = given.unwrap_or_else(|| HeaderValue::try_from(new_id()).expect("a UUID is printable"));
    // It never comes again, so it must not push the headers that do out of the table by which HTTP/2 compresses them.
    id.set_sensitive(true);
    id
}

pub(super) fn new_id() -> String {
    // `Uuid::new_v4` would ask the kernel each time.
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_taken_unless_it_is_empty_long_or_no_text() {
        let long = [b'x'; limits::AUDIT_ID_BYTES_MAX + 1];
        let table: [(&[u8], bool); 4] = [(b"mine", true), (b"", false), (&long, false), (b"\xff", false)];
        for (given, is_taken) in table {
            let given = HeaderValue::from_bytes(given).unwrap();
            let id = id_of(&HeaderMap::from_iter([(AUDIT_ID, given.clone())]));
            assert_eq!(id == given, is_taken, "{given:?}");
        }
    }
}
