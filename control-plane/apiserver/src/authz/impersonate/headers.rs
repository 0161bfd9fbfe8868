//! The `Impersonate-*` request headers.

use std::collections::BTreeMap;

use api::Status;
use http::{HeaderMap, HeaderValue};
use registry::Caller;

use crate::query;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";

/// Parses the impersonation headers. An invalid header is an error: ignoring it would run the request with
/// permissions that the sender intended to drop.
pub fn parse_headers(headers: &HeaderMap) -> Result<Option<Caller>, Status> {
    let groups =
        headers.get_all(GROUP).iter().map(|value| text(GROUP, value)).collect::<Result<Vec<_>, _>>()?;
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(EXTRA) {
            extra.entry(query::decode(key, false)).or_default().push(text(name.as_str(), value)?);
        }
    }
    let (user, uid) = (single_header(headers, USER)?, single_header(headers, UID)?);
    if user.is_none() && uid.is_none() && groups.is_empty() && extra.is_empty() {
        return Ok(None);
    }
    let (user, uid) = (user.unwrap_or_default(), uid.unwrap_or_default());
    let wanted = Caller { user, uid, groups, extra, ..Caller::default() };
    if wanted.user.is_empty() { Err(nameless(&wanted)) } else { Ok(Some(wanted)) }
}

/// Returns upstream's error for headers without a user name, which shows them in Go's syntax.
fn nameless(Caller { uid, groups, extra, .. }: &Caller) -> Status {
    let literal = |kind: &str, items: Vec<String>| match items.is_empty() {
        true => format!("{kind}(nil)"),
        false => format!("{kind}{{{}}}", items.join(", ")),
    };
    let list = |items: &[String]| literal("[]string", items.iter().map(|item| format!("{item:?}")).collect());
    let extra = extra.iter().map(|(key, values)| format!("{key:?}:{}", list(values))).collect();
    let (groups, extra) = (list(groups), literal("map[string][]string", extra));
    let fields = format!("Name:\"\", UID:{uid:?}, Groups:{groups}, Extra:{extra}");
    Status::bad_request(format!("requested &user.DefaultInfo{{{fields}}} without impersonating a user name"))
}

/// Returns the value of a header that must not be repeated.
fn single_header(headers: &HeaderMap, name: &'static str) -> Result<Option<String>, Status> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Status::bad_request(format!("the header {name} is specified more than once")));
    }
    // client-go sends an empty user with the other headers. It is rejected with upstream's message.
    if name == USER && value.is_empty() { Ok(Some(String::new())) } else { text(name, value).map(Some) }
}

/// Decodes a header value. Accepts any UTF-8, as Go does, not just visible ASCII.
fn text(name: &str, value: &HeaderValue) -> Result<String, Status> {
    match std::str::from_utf8(value.as_bytes()) {
        Ok("") if name == USER => Err(Status::bad_request(format!("the header {name} is empty"))),
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(Status::bad_request(format!("the header {name} is not UTF-8"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impersonating_groups_requires_a_user() {
        let mut headers = HeaderMap::new();
        headers.insert(GROUP, HeaderValue::from_static("x"));
        headers.insert(UID, HeaderValue::from_static("1"));
        let expect = r#"requested &user.DefaultInfo{Name:"", UID:"1", Groups:[]string{"x"}, Extra:map[string][]string(nil)} without impersonating a user name"#;
        assert_eq!(parse_headers(&headers).unwrap_err().message, expect);
        headers.insert(USER, HeaderValue::from_static(""));
        assert_eq!(parse_headers(&headers).unwrap_err().message, expect);
    }

    #[test]
    fn no_header_is_ignored() {
        let read = |lines: &[(&'static str, &[u8])]| {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, HeaderValue::from_bytes(value).unwrap());
            }
            parse_headers(&headers).map(|found| found.map(|wanted| wanted.user)).map_err(|status| status.code)
        };
        assert_eq!(read(&[]), Ok(None));
        assert_eq!(read(&[(USER, b"lea")]), Ok(Some("lea".into())));
        assert_eq!(read(&[(USER, "jörg".as_bytes())]), Ok(Some("jörg".into())));
        let refused: [&[(&'static str, &[u8])]; 6] = [
            &[(USER, b"j\xf6rg")],
            &[(USER, b"")],
            &[(USER, b"lea"), (USER, b"root")],
            &[(GROUP, b"x")],
            &[(USER, b"lea"), (GROUP, b"\xff")],
            &[(USER, b"lea"), ("impersonate-extra-a", b"\xff")],
        ];
        for lines in refused {
            assert_eq!(read(lines), Err(400), "{lines:?}");
        }
    }
}
