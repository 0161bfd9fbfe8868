//! Parses request options from query parameters.

use api::{Status, objects::Fence, status::Cause};
use http::{HeaderMap, header};
use registry::{FieldValidation, ListOptions, WatchOptions, WriteOptions};
use serde_json::{Value, json};

use crate::query::Query;

/// Maximum length of a field manager name, as upstream.
const FIELD_MANAGER_BYTES_MAX: usize = 128;

/// Parses and validates list options.
pub fn list(query: &Query) -> Result<ListOptions, Status> {
    let limit = usize::try_from(number(query, "limit")?).unwrap_or(0);
    number(query, "timeoutSeconds")?;
    let options = ListOptions {
        label_selector: query.text("labelSelector"),
        field_selector: query.text("fieldSelector"),
        // As upstream's watch cache, return everything to a client that accepts any version.
        limit: if query.text("resourceVersion") == "0" { 0 } else { limit },
        continue_token: query.text("continue"),
        resource_version: query.text("resourceVersion"),
        resource_version_match: query.text("resourceVersionMatch"),
    };
    check_match(query, &options)?;
    Ok(options)
}

/// Parses a numeric parameter, which is 0 if absent. Lists and watches also check the one that they ignore.
fn number(query: &Query, field: &str) -> Result<i64, Status> {
    let text = query.get(field).filter(|text| !text.is_empty()).unwrap_or("0");
    text.parse().map_err(|_| bad_number(field, text))
}

fn bad_number(field: &str, text: &str) -> Status {
    Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax in parameter {field}"))
}

const MATCH: &str = "resourceVersionMatch";
const INITIAL_EVENTS: &str = "sendInitialEvents";

fn check_match(query: &Query, options: &ListOptions) -> Result<(), Status> {
    let mut causes = Vec::new();
    let matching = options.resource_version_match.as_str();
    if !matching.is_empty() {
        if options.resource_version.is_empty() {
            causes.push(Cause::forbidden(
                MATCH,
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            ));
        }
        if !options.continue_token.is_empty() {
            causes
                .push(Cause::forbidden(MATCH, "resourceVersionMatch is forbidden when continue is provided"));
        }
        if !matches!(matching, "Exact" | "NotOlderThan") {
            causes.push(Cause::not_supported(MATCH, &matching.into(), &["Exact", "NotOlderThan", ""]));
        }
        if matching == "Exact" && options.resource_version == "0" {
            let why = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            causes.push(Cause::forbidden(MATCH, why));
        }
    }
    if query.get(INITIAL_EVENTS).is_some() {
        causes.push(Cause::forbidden(INITIAL_EVENTS, "sendInitialEvents is forbidden for list"));
    }
    into_result(causes)
}

fn into_result(causes: Vec<Cause>) -> Result<(), Status> {
    if causes.is_empty() { Ok(()) } else { Err(Status::invalid("meta.k8s.io", "ListOptions", "", causes)) }
}

/// Parsed watch options.
#[derive(Debug)]
pub struct Watch {
    /// The options passed to the registry.
    pub options: WatchOptions,
    /// Start at the current state, without initial events. The resource version then only bounds how stale
    /// that state may be.
    pub from_now: bool,
}

/// Parses and validates watch options.
pub fn watch(query: &Query) -> Result<Watch, Status> {
    number(query, "limit")?;
    let resource_version = query.text("resourceVersion");
    let names_no_moment = matches!(resource_version.as_str(), "" | "0");
    let mut causes = Vec::new();
    let matching = query.get(MATCH).unwrap_or_default();
    let requested = query.get(INITIAL_EVENTS).map(|_| query.flag(INITIAL_EVENTS));
    if requested.is_some() && matching != "NotOlderThan" {
        let why = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        causes.push(Cause::forbidden(MATCH, why));
    }
    if !matching.is_empty() {
        if requested.is_none() {
            let why = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            causes.push(Cause::forbidden(MATCH, why));
        }
        if matching != "NotOlderThan" {
            causes.push(Cause::not_supported(MATCH, &matching.into(), &["NotOlderThan"]));
        }
    }
    // Without a resource version, the match defaults to `NotOlderThan`.
    let has_match = !matching.is_empty() || names_no_moment && requested.is_none();
    if has_match && query.get("continue").is_some_and(|token| !token.is_empty()) {
        causes.push(Cause::forbidden(MATCH, "resourceVersionMatch is forbidden when continue is provided"));
    }
    into_result(causes)?;
    let options = WatchOptions {
        label_selector: query.text("labelSelector"),
        field_selector: query.text("fieldSelector"),
        resource_version,
        bookmarks: query.flag("allowWatchBookmarks"),
        // Legacy behavior: a watch without a specific resource version starts with the existing objects.
        send_initial_events: requested.unwrap_or(names_no_moment),
        starts_with_bookmark: false,
        bookmark_phase: None,
        timeout: None,
    };
    Ok(Watch { options, from_now: names_no_moment && requested == Some(false) })
}

/// Returns the 422 status for options of this `kind`.
pub(super) fn invalid(kind: &str, cause: Cause) -> Status {
    Status::invalid("meta.k8s.io", kind, "", vec![cause])
}

/// Parses and validates write options. The field manager defaults to the user agent up to the first slash.
pub fn write(query: &Query, headers: &HeaderMap, kind: &str) -> Result<WriteOptions, Status> {
    let dry_run = match query.all("dryRun").collect::<Vec<_>>().as_slice() {
        [] => false,
        all if all.iter().all(|v| *v == "All") => true,
        all => return Err(invalid(kind, Cause::not_supported("dryRun", &json!(all), &["All"]))),
    };
    // A deletion has no field options, so it ignores even invalid ones.
    let field_option = |name| query.get(name).filter(|_| kind != "DeleteOptions").unwrap_or_default();
    let field_validation = match field_option("fieldValidation") {
        "" | "Warn" => FieldValidation::Warn,
        "Strict" => FieldValidation::Strict,
        "Ignore" => FieldValidation::Ignore,
        other => {
            let known = ["", "Ignore", "Strict", "Warn"];
            return Err(invalid(kind, Cause::not_supported("fieldValidation", &other.into(), &known)));
        }
    };
    let field_manager = match field_option("fieldManager") {
        "" => manager_of_agent(headers),
        given => check_field_manager(given, kind).map(|()| given.to_owned())?,
    };
    let fence = fence(headers)?;
    Ok(WriteOptions { dry_run, field_manager, field_validation, fence, ..WriteOptions::default() })
}

/// Validates a field manager that a client has named in options of this `kind`.
pub fn check_field_manager(name: &str, kind: &str) -> Result<(), Status> {
    if name.len() > FIELD_MANAGER_BYTES_MAX {
        return Err(invalid(kind, Cause::too_long("fieldManager", FIELD_MANAGER_BYTES_MAX)));
    }
    if name.chars().any(char::is_control) {
        let why = "should only contain printable characters";
        return Err(invalid(kind, Cause::invalid("fieldManager", &name.into(), why)));
    }
    Ok(())
}

/// Parses the header that carries a leader's fencing token. An invalid token fails the write, because
/// ignoring it would let a former leader write (invariant C4).
pub fn fence(headers: &HeaderMap) -> Result<Option<Fence>, Status> {
    let mut values = headers.get_all(Fence::HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (Fence::from_header(value.as_bytes()), values.next()) {
        (Some(fence), None) => Ok(Some(fence)),
        _ => Err(Status::bad_request(
            "the header Kontiki-Fence must be given once, as NAMESPACE/NAME/TRANSITIONS/HOLDER",
        )),
    }
}

fn manager_of_agent(headers: &HeaderMap) -> String {
    let agent =
        headers.get(header::USER_AGENT).map(|v| String::from_utf8_lossy(v.as_bytes())).unwrap_or_default();
    let mut name: String = agent.chars().take_while(|c| *c != '/').filter(|c| !c.is_control()).collect();
    name.truncate(name.floor_char_boundary(FIELD_MANAGER_BYTES_MAX));
    name
}

/// Returns the `DeleteOptions` from the body, or from the query parameters if the body is empty.
pub fn delete(query: &Query, body: Option<Value>) -> Result<Value, Status> {
    if let Some(body) = body.filter(|b| b.as_object().is_some_and(|o| !o.is_empty())) {
        return Ok(body);
    }
    let mut options = serde_json::Map::new();
    if let Some(policy) = query.get("propagationPolicy").filter(|p| !p.is_empty()) {
        options.insert("propagationPolicy".into(), policy.into());
    }
    if let Some(text) = query.get("gracePeriodSeconds").filter(|p| !p.is_empty()) {
        let seconds: i64 = text.parse().map_err(|_| bad_number("gracePeriodSeconds", text))?;
        options.insert("gracePeriodSeconds".into(), seconds.into());
    }
    for name in ["resourceVersion", "uid"] {
        if let Some(value) = query.get(name).filter(|value| !value.is_empty()) {
            options.entry("preconditions").or_insert(Value::Null)[name] = value.into();
        }
    }
    for flag in ["orphanDependents", "ignoreStoreReadErrorWithClusterBreakingPotential"] {
        if query.get(flag).is_some() {
            options.insert(flag.into(), query.flag(flag).into());
        }
    }
    Ok(if options.is_empty() { Value::Null } else { Value::Object(options) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(agent: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::USER_AGENT, http::HeaderValue::from_bytes(agent.as_bytes()).unwrap())])
    }

    #[test]
    fn the_user_agent_names_the_field_manager() {
        let agent = headers("kubectl/v1.32 (linux/amd64)");
        assert_eq!(write(&Query::default(), &agent, "CreateOptions").unwrap().field_manager, "kubectl");
        assert_eq!(manager_of_agent(&headers("my\ttool/1 (Zürich)")), "mytool");
        assert_eq!(manager_of_agent(&headers(&"ü".repeat(100))), "ü".repeat(64));
        let named = Query::parse("fieldManager=me");
        assert_eq!(write(&named, &agent, "CreateOptions").unwrap().field_manager, "me");
    }

    #[test]
    fn a_fence_is_read_from_its_header_or_refuses_the_write() {
        let read = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(Fence::HEADER, value.parse().unwrap());
            }
            write(&Query::default(), &headers, "CreateOptions").map(|options| options.fence)
        };
        let fence = Fence { namespace: "n".into(), name: "l".into(), holder: "a/b".into(), transitions: 3 };
        assert_eq!(read(&[fence.to_header().as_str()]).unwrap(), Some(fence));
        assert_eq!(read(&[]).unwrap(), None);
        for bad in [&[""][..], &["n/l/3"], &["n/l/x/a"], &["n/l/3/a", "n/l/4/a"]] {
            assert_eq!(read(bad).unwrap_err().code, 400, "{bad:?}");
        }
    }

    #[test]
    fn values_outside_the_enumerations_are_invalid() {
        for bad in ["dryRun=Some", "dryRun", "fieldValidation=Maybe", "fieldManager=a%07b"] {
            assert_eq!(
                write(&Query::parse(bad), &HeaderMap::new(), "CreateOptions").unwrap_err().code,
                422,
                "{bad}"
            );
        }
        for bad in ["resourceVersionMatch=Exact", "resourceVersion=1&resourceVersionMatch=X"] {
            assert_eq!(list(&Query::parse(bad)).unwrap_err().code, 422, "{bad}");
        }
        write(&Query::parse("fieldValidation=Maybe&fieldManager=%07"), &HeaderMap::new(), "DeleteOptions")
            .unwrap();
        assert_eq!(list(&Query::parse("limit=x")).unwrap_err().code, 400);
        assert_eq!(list(&Query::parse("sendInitialEvents=false")).unwrap_err().code, 422);
        for bad in [
            "continue=x",
            "sendInitialEvents=true",
            "sendInitialEvents=false",
            "resourceVersionMatch=NotOlderThan",
            "sendInitialEvents=true&resourceVersionMatch=Exact",
            "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&continue=x",
        ] {
            assert_eq!(watch(&Query::parse(bad)).unwrap_err().code, 422, "{bad}");
        }
    }

    #[test]
    fn three_parameters_determine_where_a_watch_starts() {
        let table = [
            ("", true, false),
            ("resourceVersion=0", true, false),
            ("resourceVersion=7", false, false),
            ("resourceVersion=7&resourceVersionMatch=NotOlderThan&sendInitialEvents=true", true, false),
            ("resourceVersion=7&resourceVersionMatch=NotOlderThan&sendInitialEvents=false", false, false),
            ("resourceVersionMatch=NotOlderThan&sendInitialEvents=false", false, true),
            ("resourceVersion=0&resourceVersionMatch=NotOlderThan&sendInitialEvents=false", false, true),
        ];
        for (query, initial, from_now) in table {
            let read = watch(&Query::parse(query)).unwrap();
            assert_eq!((read.options.send_initial_events, read.from_now), (initial, from_now), "{query}");
        }
    }

    #[test]
    fn a_body_of_delete_options_wins_over_the_query() {
        let query = Query::parse("propagationPolicy=Orphan&gracePeriodSeconds=3");
        assert_eq!(
            delete(&query, None).unwrap(),
            json!({"propagationPolicy": "Orphan", "gracePeriodSeconds": 3})
        );
        let body = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
        assert_eq!(delete(&query, Some(body.clone())).unwrap(), body);
    }

    #[test]
    fn the_query_of_a_deletion_can_have_preconditions() {
        let options = delete(&Query::parse("uid=a&resourceVersion=1"), None).unwrap();
        assert_eq!(options, json!({"preconditions": {"resourceVersion": "1", "uid": "a"}}));
    }

    #[test]
    fn a_list_at_any_version_is_not_paginated() {
        for (query, limit) in
            [("limit=5", 5), ("limit=5&resourceVersion=7", 5), ("limit=5&resourceVersion=0", 0)]
        {
            assert_eq!(list(&Query::parse(query)).unwrap().limit, limit, "{query}");
        }
    }
}
