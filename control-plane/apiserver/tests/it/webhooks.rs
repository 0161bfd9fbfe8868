//! Admission webhook integration tests: TLS, CA bundles and timeouts.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use kontiki_apiserver::pki;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};

use crate::harness::{Cluster, https, named, wait_for};

/// Starts a webhook that denies ConfigMaps named `bad` and hangs on those named `slow`. Reports the
/// connection number of each call.
async fn serve(authority: &pki::Authority) -> (SocketAddr, mpsc::UnboundedReceiver<usize>) {
    let issued =
        authority.issue_server("webhook", &[], &["localhost".into()], &[[127, 0, 0, 1].into()]).unwrap();
    let (calls, seen) = mpsc::unbounded_channel();
    let response = move |request: Request<Incoming>, connection: usize| {
        _ = calls.send(connection);
        judge(request)
    };
    (https::serve(&issued, None, response).await, seen)
}

async fn judge(request: Request<Incoming>) -> https::Reply {
    let body = request.into_body().collect().await?.to_bytes();
    let review: Value = serde_json::from_slice(&body).unwrap();
    let name = review["request"]["name"].as_str().unwrap_or_default();
    if name == "slow" {
        std::future::pending::<()>().await;
    }
    let response = json!({"uid": review["request"]["uid"], "allowed": name != "bad", "warnings": ["seen"],
        "status": {"message": "not this one"}});
    let result =
        json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
    Ok(Response::new(Full::new(Bytes::from(result.to_string()))))
}

fn configuration(name: &str, address: SocketAddr, bundle: Option<&str>) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": name}, "webhooks": [{"name": "v.x.io", "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "timeoutSeconds": 1,
            // The server creates ConfigMaps in kube-system in the background, which would add calls.
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
            "clientConfig": {"url": format!("https://{address}/judge"), "caBundle": bundle.map(|pem| STANDARD.encode(pem))},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}]}]})
}

const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn a_webhook_is_called_over_tls_with_a_timeout() {
    let cluster = Cluster::start().await;
    let (address, mut calls) = serve(&cluster.authority).await;
    let mut admin = cluster.admin().await;
    let bundle = cluster.authority.certificate();
    admin.create(CONFIGURATIONS, &configuration("a", address, Some(bundle))).await;
    wait_for("the webhook to refuse", async || {
        admin.post(MAPS, &named("ConfigMap", "bad")).await.code == 400
    })
    .await;
    let refused = admin.post(MAPS, &named("ConfigMap", "bad")).await.message();
    assert_eq!(refused, "admission webhook \"v.x.io\" denied the request: not this one");
    assert_eq!(admin.post(MAPS, &named("ConfigMap", "good")).await.code, 201);
    let (mut count, mut last) = (0, 0);
    while let Ok(connection) = calls.try_recv() {
        (count, last) = (count + 1, connection);
    }
    assert!(count >= 3 && last == 0, "{count} calls, the last by connection {last}");
    let late = admin.post(MAPS, &named("ConfigMap", "slow")).await;
    assert_eq!(late.code, 500);
    let why = format!(
        "failed to call webhook: Post \"https://{address}/judge?timeout=1s\": context deadline exceeded"
    );
    assert!(late.message().ends_with(&why), "{}", late.message());
}

#[tokio::test]
async fn a_webhook_must_present_a_trusted_certificate() {
    let cluster = Cluster::start().await;
    let (address, _calls) = serve(&cluster.authority).await;
    let mut admin = cluster.admin().await;
    admin.post(CONFIGURATIONS, &configuration("a", address, None)).await;
    wait_for("the webhook to be called", async || {
        admin.post(MAPS, &named("ConfigMap", "a")).await.code == 500
    })
    .await;
    let why = admin.post(MAPS, &named("ConfigMap", "b")).await.message();
    let expected = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    assert!(why.ends_with(expected), "{why}");
}

#[tokio::test]
async fn discovery_names_a_custom_resource_only_once_it_is_established() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin().await;
    // An unresponsive webhook delays the CRD's status conditions by one second.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut slow = configuration("a", silent.local_addr().unwrap(), None);
    slow["webhooks"][0]["failurePolicy"] = json!("Ignore");
    slow["webhooks"][0]["rules"] = json!([{"operations": ["UPDATE"], "apiGroups": ["*"], "apiVersions": ["v1"],
        "resources": ["customresourcedefinitions/status"]}]);
    assert_eq!(admin.post(CONFIGURATIONS, &slow).await.code, 201);
    admin.get(CONFIGURATIONS).await;
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "boats", "kind": "Boat"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    assert_eq!(admin.post(DEFINITIONS, &definition).await.code, 201);
    wait_for("discovery", async || admin.get("/apis/example.com/v1").await.code == 200).await;
    let found = admin.get(&format!("{DEFINITIONS}/boats.example.com")).await.json();
    let mut conditions = found["status"]["conditions"].as_array().into_iter().flatten();
    assert!(conditions.any(|has| has["type"] == "Established" && has["status"] == "True"), "{found}");
}

#[tokio::test]
async fn a_webhook_is_told_the_shorter_of_its_own_timeout_and_the_timeout_of_the_request() {
    let cluster = Cluster::start().await;
    let issued = cluster.authority.issue_server("webhook", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
    let (sender, mut queries) = mpsc::unbounded_channel();
    let respond = move |request: Request<Incoming>, _| {
        _ = sender.send(request.uri().query().unwrap_or_default().to_owned());
        judge(request)
    };
    let address = https::serve(&issued, None, respond).await;
    let mut patient = configuration("a", address, Some(cluster.authority.certificate()));
    patient["webhooks"][0]["timeoutSeconds"] = 30.into();
    let mut admin = cluster.admin().await;
    admin.create(CONFIGURATIONS, &patient).await;
    admin.get(CONFIGURATIONS).await;
    for (timeout, expected) in [("50s", 30..=30), ("20s", 10..=20)] {
        admin.post(&format!("{MAPS}?timeout={timeout}"), &named("ConfigMap", "bad")).await;
        let query = queries.try_recv().unwrap();
        let seconds: u64 = query.trim_start_matches("timeout=").trim_end_matches('s').parse().unwrap();
        assert!(expected.contains(&seconds), "{timeout}: {query}");
    }
    let late = admin.post(&format!("{MAPS}?timeout=100ms"), &named("ConfigMap", "slow")).await;
    assert!(late.code == 504 && late.message().contains("in the time allotted"), "{}", late.message());
}

#[tokio::test]
async fn a_webhook_that_sends_retry_after_is_called_again() {
    let cluster = Cluster::start().await;
    let issued = cluster.authority.issue_server("webhook", &[], &[], &[[127, 0, 0, 1].into()]).unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    let respond = move |request: Request<Incoming>, _: usize| {
        let is_busy = calls.fetch_add(1, Ordering::Relaxed) < 2;
        async move {
            let busy = Response::builder().status(429).header("retry-after", "0").body(Full::default());
            judge(request).await.map(|verdict| if is_busy { busy.unwrap() } else { verdict })
        }
    };
    let address = https::serve(&issued, None, respond).await;
    let mut patient = configuration("a", address, Some(cluster.authority.certificate()));
    patient["webhooks"][0]["timeoutSeconds"] = 30.into();
    let mut admin = cluster.admin().await;
    admin.create(CONFIGURATIONS, &patient).await;
    admin.get(CONFIGURATIONS).await;
    assert_eq!(admin.post(MAPS, &named("ConfigMap", "bad")).await.code, 400);
}
