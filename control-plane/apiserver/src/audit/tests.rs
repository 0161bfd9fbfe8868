use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

use super::*;
use crate::{query::Query, request};

/// Returns the events recorded for a request by user `ann`, whose entry is completed by `end`.
async fn recorded(options: Options, method: Method, uri: &str, end: impl FnOnce(Entry<'_>)) -> Vec<Value> {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("audit.log");
    let (auditor, _) =
        Auditor::open(&Options { log_path: Some(log_path.clone()), ..options }, &Metrics::new()).unwrap();
    let (auditor, ann) = (Arc::new(auditor), Identity::new("ann", &["dev"]));
    let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
    let what = request::parse(&method, path, &Query::parse(query)).unwrap();
    let origin = Origin::new(&uri.parse().unwrap(), &HeaderMap::new(), Some(([10, 0, 0, 1], 1).into()));
    end(auditor.begin(&ann, None, &what, &origin));
    auditor.flush().await;
    let text = std::fs::read_to_string(log_path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

const PODS: &str = "/api/v1/namespaces/a/pods";

#[tokio::test]
async fn a_write_is_audited_once_for_every_outcome() {
    let conflict = Status::failure(api::Reason::Conflict, "not so");
    for (failure, code) in [(None, 201), (Some(&conflict), 409)] {
        let events =
            recorded(Options::default(), Method::POST, PODS, |entry| _ = entry.complete(code, failure)).await;
        assert_eq!(events.len(), 1, "{events:?}");
        assert_eq!(events[0]["responseStatus"]["code"], code);
    }
    let events = recorded(Options::default(), Method::POST, PODS, |entry| drop(entry)).await;
    assert_eq!((events.len(), &events[0]["responseStatus"]["code"]), (1, &json!(CLIENT_CLOSED_REQUEST)));
    let event = &events[0];
    assert_eq!(event["user"], json!({"username": "ann", "groups": ["dev", "system:authenticated"]}));
    assert_eq!(event["objectRef"], json!({"resource": "pods", "namespace": "a", "apiVersion": "v1"}));
    assert_eq!(
        (&event["verb"], &event["stage"], &event["level"]),
        (&json!("create"), &json!("ResponseComplete"), &json!("Metadata"))
    );
    assert_eq!((&event["requestURI"], &event["sourceIPs"]), (&json!(PODS), &json!(["10.0.0.1"])));
}

#[tokio::test]
async fn ordinary_reads_are_recorded_only_if_denied() {
    let get =
        |code| recorded(Options::default(), Method::GET, PODS, move |entry| _ = entry.complete(code, None));
    assert!(get(200).await.is_empty());
    assert_eq!(get(403).await[0]["user"]["username"], "ann");
    assert!(recorded(Options::default(), Method::GET, PODS, |entry| drop(entry)).await.is_empty());
}

#[tokio::test]
async fn objects_are_recorded_only_when_the_policy_wants_them() {
    let dir = tempfile::tempdir().unwrap();
    let secret = json!({"metadata": {"name": "s", "managedFields": [1]}, "data": {"k": "aGVsbG8="}});
    for (resource, level, sent, has_response) in [
        ("configmaps", "Metadata", false, false),
        ("configmaps", "Request", true, false),
        ("configmaps", "RequestResponse", true, true),
        ("secrets", "RequestResponse", false, false),
    ] {
        let policy = dir.path().join(level);
        let text = format!(
            "{{apiVersion: audit.k8s.io/v1, kind: Policy, omitManagedFields: true, rules: [{{level: {level}}}]}}"
        );
        std::fs::write(&policy, text).unwrap();
        let options = Options { policy_file: Some(policy), ..Options::default() };
        let events = recorded(options, Method::POST, &format!("/api/v1/namespaces/a/{resource}"), |entry| {
            let objects = entry.objects();
            objects.record_request(&secret);
            objects.record_response(&Bytes::from(secret.to_string()));
            entry.complete(201, None);
        })
        .await;
        let stages: Vec<_> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
        assert_eq!(stages, ["RequestReceived", "ResponseComplete"]);
        let event = &events[1];
        assert_eq!(event["objectRef"]["name"], "s");
        assert_eq!(
            (event.get("requestObject").is_some(), event.get("responseObject").is_some()),
            (sent, has_response)
        );
        assert_eq!(event.to_string().contains("aGVsbG8="), sent);
        assert!(!event.to_string().contains("managedFields"));
    }
}

#[tokio::test]
async fn a_watch_is_audited_at_start_and_completion() {
    let events = recorded(Options::default(), Method::GET, "/api/v1/secrets?watch=1", |entry| {
        let (guard, _) = entry.response_started(200);
        drop(guard);
    })
    .await;
    let stages: Vec<_> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
    assert_eq!(stages, ["ResponseStarted", "ResponseComplete"]);
    assert_eq!(events[0]["auditID"], events[1]["auditID"]);
}

#[tokio::test]
async fn events_for_anonymous_writes_are_rate_limited() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("audit.log");
    let options = Options { log_path: Some(log_path.clone()), ..Options::default() };
    let auditor = Arc::new(Auditor::open(&options, &Metrics::new()).unwrap().0);
    let what = request::parse(&Method::POST, PODS, &Query::default()).unwrap();
    let origin = Origin::new(&http::Uri::from_static(PODS), &HeaderMap::new(), None);
    let ann = Identity::new("ann", &[]);
    for requester in [Identity::anonymous(), Identity::default(), ann.clone()] {
        for _ in 0..100 {
            auditor.begin(&requester, None, &what, &origin).complete(401, None);
        }
    }
    auditor.flush().await;
    let text = std::fs::read_to_string(log_path).unwrap();
    let of_ann = text.lines().filter(|line| line.contains("\"ann\"")).count();
    // The requests may span two of the rate limiter's one-second windows.
    let anonymous_count = text.lines().count() - of_ann;
    assert!(
        of_ann == 100 && anonymous_count <= 2 * limits::AUDIT_ANONYMOUS_PER_S,
        "{of_ann}, {anonymous_count}"
    );
    assert_eq!(auditor.unrecorded.get(), 200 - anonymous_count as u64);
}

#[test]
fn anonymous_requests_cannot_flood_the_log() {
    let mut anonymous_limit = AnonymousRateLimit::default();
    let recorded = |anonymous_limit: &mut AnonymousRateLimit, second| {
        (0..1000).filter(|_| anonymous_limit.may_be_recorded(second)).count()
    };
    assert_eq!(recorded(&mut anonymous_limit, 1), limits::AUDIT_ANONYMOUS_PER_S);
    assert_eq!(recorded(&mut anonymous_limit, 2), limits::AUDIT_ANONYMOUS_PER_S);
}

#[test]
fn the_last_address_is_the_real_one() {
    let mut headers = HeaderMap::new();
    headers.insert("x-forwarded-for", "1.1.1.1, nonsense, 2.2.2.2".parse().unwrap());
    headers.insert("x-real-ip", "3.3.3.3".parse().unwrap());
    let origin = Origin::new(&http::Uri::from_static("/"), &headers, Some(([4, 4, 4, 4], 1).into()));
    assert_eq!(origin.source_ips(), ["1.1.1.1", "2.2.2.2", "3.3.3.3", "4.4.4.4"]);
    let mapped = Some("[::ffff:4.4.4.4]:1".parse().unwrap());
    assert_eq!(
        Origin::new(&http::Uri::from_static("/"), &HeaderMap::new(), mapped).source_ips(),
        ["4.4.4.4"]
    );
}

#[test]
fn the_first_entry_counts_from_the_arrival_of_the_request() {
    let (auditor, ann) = (Arc::new(Auditor::default()), Identity::new("ann", &[]));
    let what = request::parse(&Method::POST, PODS, &Query::default()).unwrap();
    let origin = Origin::new(&http::Uri::from_static(PODS), &HeaderMap::new(), None);
    *origin.arrival.lock() = Some(jiff::Timestamp::UNIX_EPOCH);
    let first = auditor.begin(&ann, None, &what, &origin);
    assert_eq!(first.received, jiff::Timestamp::UNIX_EPOCH);
    assert!(first.waited > limits::AUDIT_SLOW_REQUEST);
    assert_eq!(auditor.begin(&ann, None, &what, &origin).waited, Duration::ZERO);
}

#[tokio::test]
async fn a_denied_exec_has_both_response_stages() {
    let path = format!("{PODS}/p/exec");
    let events =
        recorded(Options::default(), Method::POST, &path, |entry| _ = entry.complete(403, None)).await;
    let stages: Vec<_> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
    assert_eq!(stages, ["ResponseStarted", "ResponseComplete"]);
}

#[tokio::test]
async fn a_status_is_recorded_with_its_details_and_latency() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy");
    std::fs::write(&policy, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}")
        .unwrap();
    let options = Options { policy_file: Some(policy), ..Options::default() };
    let pods = api::GroupResource { group: String::new(), resource: "pods".into() };
    let failed = recorded(options.clone(), Method::POST, PODS, |mut entry| {
        entry.started -= Duration::from_secs(1);
        entry.complete(404, Some(&Status::not_found(&pods, "p")));
    })
    .await;
    assert_eq!(failed[1]["responseStatus"]["details"]["name"], "p");
    assert_eq!(failed[1]["responseObject"]["kind"], "Status");
    assert!(failed[1]["annotations"][TOTAL_LATENCY].is_string());
    let deleted = recorded(options, Method::DELETE, &format!("{PODS}/p"), |entry| {
        entry.objects().record_success(&Status::success(&pods, "p", "u"));
        entry.complete(200, None);
    })
    .await;
    let status = &deleted[1]["responseStatus"];
    assert_eq!(
        json!([status["status"], status["code"], status["details"]["uid"]]),
        json!(["Success", 200, "u"])
    );
}

#[tokio::test]
async fn the_latency_includes_sending_the_response() {
    let events = recorded(Options::default(), Method::POST, PODS, |entry| {
        let auditor = Arc::clone(entry.auditor);
        entry.origin.impersonation_latency.get_or_init(|| Duration::from_millis(2));
        let mut guard = entry.complete_later(201).0.unwrap();
        assert_eq!(auditor.events.get(), 0);
        guard.timing.as_mut().unwrap().started -= Duration::from_secs(1);
    })
    .await;
    assert!(events[0]["annotations"][TOTAL_LATENCY].is_string());
    assert_eq!(events[0]["annotations"][IMPERSONATION_LATENCY], "2ms");
}
