//! REST requests while the store has no quorum (invariants C7 and C12).

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::*;
use crate::{authn::review::token_review, authz::policy::tests::Link, pki::Authority};

const NAMESPACES: &str = "/api/v1/namespaces";

/// Starts a server, and returns the switch that takes the quorum from its store.
async fn start() -> (Handle, Arc<AtomicBool>) {
    let (is_cut, shutdown) = (Arc::new(AtomicBool::new(false)), CancellationToken::new());
    let link = Arc::new(Link { kv: Default::default(), is_cut: is_cut.clone() });
    let registry = Registry::start(link, registry::Options::default(), shutdown.clone()).await.unwrap();
    let authority = Authority::create("test").unwrap();
    let issued = authority.issue_server("server", &[], &["localhost".into()], &[]).unwrap();
    let options = Options {
        certificate: Pem::Inline(issued.certificate),
        key: Pem::Inline(issued.key),
        client_ca: Pem::Inline(authority.certificate().into()),
        service_account_keys: vec![Pem::Inline(crate::pki::signing_key().unwrap())],
        ..Options::default()
    };
    let server = Server::without_listener(options, registry).unwrap();
    let handle = server.handle();
    tokio::spawn(server.run(shutdown));
    handle.ready().await.unwrap();
    (handle, is_cut)
}

/// Returns the status code, whether the response has `Retry-After`, and the latency in seconds.
async fn get(server: &Handle, path: &str) -> (u16, bool, u64) {
    let mut from = Connection::local(Identity::new("admin", &["system:masters"]));
    from.remote = Some(([192, 0, 2, 1], 1).into());
    let (request, started) = (http::Request::get(path).body(Default::default()).unwrap(), Instant::now());
    let response = Box::pin(server.chain.handle(&from, request)).await;
    (response.status().as_u16(), response.headers().contains_key("retry-after"), started.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn c12_reads_wait_for_a_stalled_store() {
    let (server, is_cut) = start().await;
    is_cut.store(true, Ordering::SeqCst);
    let (list, object, resource, impatient, late, ()) = tokio::join!(
        get(&server, NAMESPACES),
        get(&server, "/api/v1/namespaces/absent"),
        get(&server, "/apis/absent.io/v1/things"),
        get(&server, "/apis/absent.io/v1/things?timeout=3s"),
        async {
            sleep(Duration::from_secs(7)).await;
            get(&server, NAMESPACES).await
        },
        async {
            sleep(Duration::from_secs(8)).await;
            is_cut.store(false, Ordering::SeqCst);
        },
    );
    assert_eq!([list, object, resource], [(200, false, 8), (404, false, 8), (404, false, 8)]);
    assert_eq!((impatient, late.0), ((504, false, 3), 200));
}

#[tokio::test(start_paused = true)]
async fn only_a_read_at_a_future_resource_version_invites_a_retry() {
    let (server, _) = start().await;
    for (rest, may_retry) in [("?", true), ("/a?", true), ("?watch=1&", false)] {
        let path = format!("{NAMESPACES}{rest}resourceVersion=99999");
        assert_eq!(get(&server, &path).await, (504, may_retry, 3), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn c12_an_unknown_token_is_rejected_only_with_a_quorum() {
    let (server, is_cut) = start().await;
    let authenticator = &server.chain.authenticator;
    let issuer = authenticator.issuer().unwrap();
    let (iss, aud) = (issuer.name().to_owned(), issuer.audiences().to_vec());
    let account = issuer.sign(&token::Claims { iss, aud, exp: i64::MAX, ..Default::default() }).unwrap();
    let from = Connection::local(Identity::anonymous());
    for (token, needs_store) in [(account.as_str(), true), ("abcdef.0123456789abcdef", true), ("x", false)] {
        for is_stalled in [true, false] {
            is_cut.store(is_stalled, Ordering::SeqCst);
            let request = http::Request::get(NAMESPACES).header("authorization", format!("Bearer {token}"));
            let request = request.body(Default::default()).unwrap();
            let response = Box::pin(server.chain.handle(&from, request)).await;
            let review =
                Box::pin(token_review(authenticator, json!({"spec": {"token": token}}), &Default::default()))
                    .await;
            assert_eq!(
                (response.status().as_u16(), response.headers().contains_key("retry-after"), review.is_err()),
                if is_stalled && needs_store { (503, true, true) } else { (401, false, false) },
                "{token}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c7_a_server_without_a_quorum_serves_discovery_but_no_objects() {
    let (server, is_cut) = start().await;
    is_cut.store(true, Ordering::SeqCst);
    for (path, expected) in [
        ("/apis/apps", (200, false, 0)),
        ("/apis/absent.io/v1", (429, true, 0)),
        (NAMESPACES, (503, true, 10)),
        // The server is stale from here on.
        ("/readyz", (500, false, 0)),
        ("/api/v1/namespaces?resourceVersion=1", (503, true, 5)),
        ("/api/v1/namespaces?watch=1", (429, true, 0)),
        ("/api/v1", (200, false, 0)),
        ("/apis", (200, false, 0)),
        ("/apis/absent.io/v1", (429, true, 0)),
    ] {
        assert_eq!(get(&server, path).await, expected, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn c12_discovery_with_a_valid_token_needs_no_quorum() {
    let (server, is_cut) = start().await;
    let registry = &server.chain.registry;
    registry::bootstrap::ensure(registry).await.unwrap();
    let accounts = api::GroupVersionResource::new("", "v1", "serviceaccounts");
    let (target, account) =
        (api::objects::Target::new(accounts, "default", ""), json!({"metadata": {"name": "a"}}));
    let admin = Identity::new("admin", &["system:masters"]);
    registry.create(&admin.caller, &target, account, &Default::default()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let uid = token::bound::find(registry, "serviceaccounts", "default", "a").unwrap().uid.to_string();
    let serviceaccount = token::Reference { name: "a".into(), uid };
    let kubernetes = token::Kubernetes { namespace: "default".into(), serviceaccount, ..Default::default() };
    let issuer = server.chain.authenticator.issuer().unwrap();
    let (iss, aud) = (issuer.name().to_owned(), issuer.audiences().to_vec());
    let token =
        issuer.sign(&token::Claims { iss, aud, exp: i64::MAX, kubernetes, ..Default::default() }).unwrap();
    let mut from = Connection::local(Identity::anonymous());
    from.remote = Some(([192, 0, 2, 1], 1).into());
    is_cut.store(true, Ordering::SeqCst);
    for second in 0..40 {
        let request = http::Request::get("/apis").header("authorization", format!("Bearer {token}"));
        let (request, started) = (request.body(Default::default()).unwrap(), Instant::now());
        let response = Box::pin(server.chain.handle(&from, request)).await;
        assert_eq!((response.status().as_u16(), started.elapsed().as_secs()), (200, 0), "after {second} s");
        sleep(Duration::from_secs(1)).await;
    }
    assert!(registry.readiness().is_stale);
}

#[tokio::test(start_paused = true)]
async fn only_an_authenticated_client_may_leave_many_responses_unread() {
    let (server, _) = start().await;
    for (requester, count, window, is_closed) in [
        (Identity::anonymous(), 200, 0, false),
        (Identity::anonymous(), 500, 0, true),
        (Identity::anonymous(), 500, 1, true),
        (Identity::anonymous(), 500, 255, false),
        (Identity::new("admin", &["system:masters"]), 500, 0, false),
    ] {
        let [_client, stream] = throttle::tests::flood(count, 10, false, window).await;
        let mut from = Connection::local(requester);
        from.throttle = throttle::Throttle::unauthenticated();
        let serving = Box::pin(connection::serve(server.chain.clone(), stream, from));
        let has_ended = tokio::time::timeout(Duration::from_secs(5), serving).await.is_ok();
        assert_eq!(has_ended, is_closed, "{count} requests with a window of {window}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_http1_connection_stays_open_for_90_seconds() {
    use tokio::io::AsyncWriteExt as _;
    let (server, _) = start().await;
    let (mut client, stream) = tokio::io::duplex(4096);
    client.write_all(b"GET /livez HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let (from, started) = (Connection::local(Identity::anonymous()), Instant::now());
    Box::pin(connection::serve(server.chain.clone(), stream, from)).await;
    assert!((80..100).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_request_includes_its_authentication() {
    struct Slow;
    #[async_trait::async_trait]
    impl Authenticator for Slow {
        async fn authenticate(
            &self,
            _: &str,
        ) -> Result<Option<registry::Caller>, Box<dyn std::error::Error + Send + Sync>> {
            sleep(Duration::from_secs(2)).await;
            Ok(Some(registry::Caller::new("admin", &["system:masters"])))
        }
    }
    let (server, _) = start().await;
    server.chain.authenticator.custom.get_or_init(|| Arc::new(Slow));
    let mut from = Connection::local(Identity::anonymous());
    from.peer = crate::authn::Peer::Unknown;
    for timeout_s in [1, 3] {
        let request = http::Request::get(format!("{NAMESPACES}?resourceVersion=99999&timeout={timeout_s}s"));
        let request = request.header("authorization", "Bearer x").body(Default::default()).unwrap();
        let started = Instant::now();
        let response = Box::pin(server.chain.handle(&from, request)).await;
        assert_eq!((response.status().as_u16(), started.elapsed().as_secs()), (504, timeout_s));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_certificate_expires_on_an_open_connection() {
    let (server, _) = start().await;
    for (valid_for_s, code) in [(3600, 200), (-1, 401)] {
        let mut from = Connection::local(Identity::new("admin", &["system:masters"]));
        from.not_after = Some(jiff::Timestamp::now() + jiff::SignedDuration::from_secs(valid_for_s));
        let request = http::Request::get("/apis").body(Default::default()).unwrap();
        assert_eq!(Box::pin(server.chain.handle(&from, request)).await.status(), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_grpc_client_with_an_untrusted_certificate_is_sent_to_another_server() {
    let (server, _) = start().await;
    let mut from = Connection::local(Identity::anonymous());
    from.peer = crate::authn::Peer::Untrusted;
    for (media, fails_over) in [("application/grpc", true), ("application/json", false)] {
        let request = http::Request::post("/kontiki.objects.v1.Objects/Get").header("content-type", media);
        let response = Box::pin(server.chain.handle(&from, request.body(Default::default()).unwrap())).await;
        assert_eq!(response.headers().contains_key("kontiki-not-ready"), fails_over, "{media}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_is_alive_but_not_ready_until_the_default_objects_exist() {
    let (server, _) = start().await;
    for (lacks_defaults, expected) in [(true, 500), (false, 200)] {
        server.set_lacks_defaults(lacks_defaults);
        for path in ["/readyz", "/healthz/poststarthook/rbac/bootstrap-roles"] {
            assert_eq!(get(&server, path).await.0, expected, "{path}");
        }
        assert_eq!(get(&server, "/livez?verbose").await.0, 200);
        assert_eq!(get(&server, "/livez/poststarthook/priority-and-fairness-filter").await.0, 200);
        for (endpoint, status) in [("healthz", 200), ("livez", 200), ("readyz", 404)] {
            assert_eq!(get(&server, &format!("/{endpoint}/loopback-serving-certificate")).await.0, status);
        }
    }
}

#[test]
fn issuers_are_audiences_only_by_default() {
    let mut options = Options { service_account_issuer: "a".into(), ..Options::default() };
    options.accepted_service_account_issuers = vec!["b".into(), "a".into()];
    assert_eq!(options.audiences(), ["a", "b"]);
    options.api_audiences = vec!["c".into()];
    assert_eq!(options.audiences(), ["c"]);
}
