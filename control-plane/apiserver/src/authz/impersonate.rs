//! Impersonation through `Impersonate-*` headers, each of which must be authorized.

use std::collections::BTreeMap;

use api::{Status, identity};
use http::{HeaderMap, HeaderValue};
use registry::Caller;

use super::Authorizer;
use crate::{
    authn::{AUTHENTICATED, Identity, UNAUTHENTICATED},
    query,
    request::Attributes,
};

const ANY: &str = "impersonate-";
const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";

/// Whether a request has any impersonation header.
pub fn is_requested(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with(ANY))
}

/// Returns the impersonated identity, or the sender's identity if the request has no impersonation headers.
/// Fails if the impersonation is invalid or not authorized.
pub async fn apply(
    authorizer: &Authorizer,
    sender: Identity,
    headers: &HeaderMap,
) -> Result<Identity, Status> {
    let Some(mut wanted) = parse_headers(headers)? else { return Ok(sender) };
    for what in permissions(&wanted) {
        authorizer.require(&sender, &what).await?;
    }
    wanted.caller.impersonator = sender.caller.user;
    Ok(with_implied_groups(wanted))
}

/// Parses the impersonation headers. An invalid header is an error: ignoring it would run the request with
/// permissions that the sender intended to drop.
fn parse_headers(headers: &HeaderMap) -> Result<Option<Identity>, Status> {
    let groups =
        headers.get_all(GROUP).iter().map(|value| text(GROUP, value)).collect::<Result<Vec<_>, _>>()?;
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(EXTRA) {
            extra.entry(query::decode(key, false)).or_default().push(text(name.as_str(), value)?);
        }
    }
    let (user, uid) = (single_header(headers, USER)?, single_header(headers, UID)?);
    let Some(user) = user else {
        if groups.is_empty() && uid.is_none() && extra.is_empty() {
            return Ok(None);
        }
        let mut requested: Vec<&str> =
            headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with(ANY)).collect();
        requested.sort_unstable();
        let requested = requested.join(", ");
        return Err(Status::bad_request(format!("requested {requested} without impersonating a user")));
    };
    Ok(Some(Identity {
        caller: Caller { user, uid: uid.unwrap_or_default(), groups, extra, ..Caller::default() },
    }))
}

/// Returns the value of a header that must not be repeated.
fn single_header(headers: &HeaderMap, name: &'static str) -> Result<Option<String>, Status> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Status::bad_request(format!("the header {name} is specified more than once")));
    }
    text(name, value).map(Some)
}

/// Decodes a header value. Accepts any UTF-8, as Go does, not just visible ASCII.
fn text(name: &str, value: &HeaderValue) -> Result<String, Status> {
    match std::str::from_utf8(value.as_bytes()) {
        Ok("") if name == USER => Err(Status::bad_request(format!("the header {name} is empty"))),
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(Status::bad_request(format!("the header {name} is not UTF-8"))),
    }
}

fn permissions(wanted: &Identity) -> Vec<Attributes> {
    let attributes =
        |group: &str, resource: &str, subresource: &str, namespace: &str, name: &str| Attributes {
            verb: "impersonate".into(),
            group: group.into(),
            version: "v1".into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Attributes::default()
        };
    let mut all = Vec::new();
    match identity::service_account_of(&wanted.caller.user) {
        Some((namespace, name)) => all.push(attributes("", "serviceaccounts", "", namespace, name)),
        None => all.push(attributes("", "users", "", "", &wanted.caller.user)),
    }
    all.extend(wanted.caller.groups.iter().map(|g| attributes("", "groups", "", "", g)));
    if !wanted.caller.uid.is_empty() {
        all.push(attributes("authentication.k8s.io", "uids", "", "", &wanted.caller.uid));
    }
    for (key, values) in &wanted.caller.extra {
        all.extend(values.iter().map(|v| attributes("authentication.k8s.io", "userextras", key, "", v)));
    }
    all
}

fn with_implied_groups(mut impersonated: Identity) -> Identity {
    let account = identity::service_account_of(&impersonated.caller.user);
    if let (Some((namespace, _)), true) = (account, impersonated.caller.groups.is_empty()) {
        impersonated.caller.groups = identity::service_account_groups(namespace);
    }
    if impersonated.is_anonymous() {
        if !impersonated.is_in(UNAUTHENTICATED) {
            impersonated.caller.groups.push(UNAUTHENTICATED.into());
        }
        return impersonated;
    }
    if !impersonated.is_in(AUTHENTICATED) && !impersonated.is_in(UNAUTHENTICATED) {
        impersonated.caller.groups.push(AUTHENTICATED.into());
    }
    impersonated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_right_to_impersonate_accounts_covers_no_other_users() {
        let resource = |user: &str| permissions(&Identity::new(user, &[]))[0].resource.clone();
        assert_eq!(resource("system:serviceaccount:a:b"), "serviceaccounts");
        assert_eq!(resource("system:serviceaccount:a:b:c"), "users");
    }

    #[test]
    fn impersonating_groups_requires_a_user() {
        let mut headers = HeaderMap::new();
        headers.insert(GROUP, HeaderValue::from_static("x"));
        headers.insert(UID, HeaderValue::from_static("1"));
        let expect = "requested impersonate-group, impersonate-uid without impersonating a user";
        assert_eq!(parse_headers(&headers).unwrap_err().message, expect);
    }

    #[test]
    fn no_header_is_ignored() {
        let read = |lines: &[(&'static str, &[u8])]| {
            let mut headers = HeaderMap::new();
            for (name, value) in lines {
                headers.append(*name, HeaderValue::from_bytes(value).unwrap());
            }
            parse_headers(&headers)
                .map(|found| found.map(|identity| identity.caller.user))
                .map_err(|status| status.code)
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

    #[test]
    fn an_unauthenticated_user_is_not_also_authenticated() {
        let mut headers = HeaderMap::new();
        for (name, value) in [(USER, "lea"), (GROUP, UNAUTHENTICATED), ("impersonate-extra-a", "")] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let wanted = parse_headers(&headers).unwrap().unwrap();
        assert_eq!(with_implied_groups(wanted).caller.groups, [UNAUTHENTICATED]);
    }
}
