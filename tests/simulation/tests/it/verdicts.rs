//! Tests that each kind of fault and each automatic check separates a buggy controller from a correct one.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use futures::StreamExt as _;
use kontiki::{
    k8s_openapi::api::core::v1::{ConfigMap, Secret},
    kube::{
        Api, Client, ResourceExt as _,
        api::{Patch, PatchParams},
        runtime::{WatchStreamExt as _, watcher, watcher::Event},
    },
    simulation::{Faults, Report, Simulation},
};
use serde_json::{Value, from_value, json};

use crate::builder::{assert_fails, create_map};

fn simulation<F>(faults: Faults, main: impl Fn(Client) -> F + Send + Sync + 'static) -> Simulation
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    Simulation::new()
        .configure(|server| server.generic().without_controllers())
        .controller("app", move |client| futures::FutureExt::map(main(client), drop))
        .faults(faults.per_run(1))
        .seeds(1..2)
}

/// Runs a controller while a ConfigMap is created and deleted.
fn run<F>(faults: Faults, main: impl Fn(Client) -> F + Send + Sync + 'static) -> Result<(), Report>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    simulation(faults, main).convergence_timeout(Duration::from_secs(15)).try_run(|client| async move {
        create_map(client.clone()).await?;
        sleep_s(1).await;
        Api::<ConfigMap>::default_namespaced(client).delete("a", &Default::default()).await?;
        anyhow::Ok(())
    })
}

async fn sleep_s(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

async fn idle() -> Result<()> {
    std::future::pending().await
}

fn secrets(client: &Client) -> Api<Secret> {
    Api::default_namespaced(client.clone())
}

async fn put(client: &Client, name: &str, metadata: Value) -> Result<()> {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
    secrets(client).patch(name, &PatchParams::apply("app"), &Patch::Apply(secret)).await?;
    Ok(())
}

/// Keeps a Secret for each ConfigMap. `prunes` handles deletions that a new list reveals.
async fn mirror(client: Client, config: watcher::Config, prunes: bool) -> Result<()> {
    let mut events =
        watcher(Api::<ConfigMap>::default_namespaced(client.clone()), config).default_backoff().boxed();
    let mut names = BTreeSet::new();
    while let Some(event) = events.next().await {
        match &event {
            Ok(Event::Init) if prunes => names.clear(),
            Ok(Event::Apply(map) | Event::InitApply(map)) => _ = names.insert(map.name_any()),
            Ok(Event::Delete(map)) => _ = names.remove(&map.name_any()),
            _ => {}
        }
        match event {
            Ok(Event::Init | Event::InitApply(_)) | Err(_) => {}
            _ if names.contains("a") => put(&client, "a", json!({})).await?,
            _ => _ = secrets(&client).delete("a", &Default::default()).await,
        }
    }
    Ok(())
}

#[test]
fn an_expired_watch_hides_a_deletion() {
    let run = |prunes| {
        run(Faults::none().expired_watches(), move |client| mirror(client, Default::default(), prunes))
    };
    assert_fails(run(false), "final state", "Secret default/a is left over");
    assert_eq!(run(true), Ok(()));
}

#[test]
fn only_a_list_that_accepts_any_revision_is_stale() {
    let run = |config: watcher::Config| {
        run(Faults::none().crashes().stale_lists(), move |client| mirror(client, config.clone(), true))
    };
    let config = watcher::Config { page_size: None, ..Default::default() };
    assert_fails(run(config.clone().any_semantic()), "creations and deletions", "lags at revision");
    assert_eq!(run(config), Ok(()));
}

#[test]
fn a_read_can_be_rejected() {
    let main = |client: Client| async move {
        if secrets(&client).list(&Default::default()).await.is_ok() {
            put(&client, "a", json!({})).await?;
        }
        idle().await
    };
    assert_fails(run(Faults::none().rejections(), main), "final state", "`list secrets` is rejected");
}

#[test]
fn a_delayed_write_overwrites_a_later_one() {
    let main = |client: Client| async move {
        let second = async {
            sleep_s(1).await;
            put(&client, "a", json!({"labels": {"age": "new"}})).await
        };
        tokio::try_join!(put(&client, "a", json!({"labels": {"age": "old"}})), second)?;
        idle().await
    };
    assert_fails(run(Faults::none().delays(), main), "final state", r#"age is "old", but "new""#);
}

#[test]
fn a_retry_after_five_minutes_is_awaited() {
    let run = |field: &'static str| {
        let main = move |client: Client| async move {
            let secret: Secret = from_value(json!({"metadata": {field: "a"}}))?;
            if secrets(&client).create(&Default::default(), &secret).await.is_err() {
                sleep_s(300).await;
                _ = secrets(&client).create(&Default::default(), &secret).await;
            }
            idle().await
        };
        let faults =
            if field == "name" { Faults::none().rejections() } else { Faults::none().lost_responses() };
        simulation(faults.single_max(0), main).try_run(create_map)
    };
    assert_fails(run("generateName"), "creations and deletions", "created 2 times");
    assert_eq!(run("name"), Ok(()));
}

#[test]
fn a_write_loop_fails_but_periodic_work_does_not() {
    let run = |period_s| {
        run(Faults::none().delays().single_max(1), move |client| async move {
            for count in 0_u64.. {
                put(&client, "a", json!({"labels": {"count": count.to_string()}})).await?;
                sleep_s(period_s).await;
            }
            Ok(())
        })
    };
    assert_fails(run(1), "writes stop", "Secret default/a keeps changing");
    assert_eq!(run(10), Ok(()));
}

#[test]
fn a_stuck_finalizer_fails() {
    let main = |client: Client| async move {
        put(&client, "a", json!({"finalizers": ["example.com/a"]})).await?;
        secrets(&client).delete("a", &Default::default()).await?;
        idle().await
    };
    assert_fails(run(Faults::none(), main), "finalizers", "example.com/a");
}

#[test]
fn a_controller_restarts_after_an_error_but_must_not_crash_loop() {
    let apply = |client: Client| async move {
        put(&client, "a", json!({})).await?;
        Ok(tokio::signal::ctrl_c().await?)
    };
    assert_eq!(run(Faults::none().rejections(), apply), Ok(()));
    let create = |client: Client| async move {
        secrets(&client)
            .create(&Default::default(), &from_value(json!({"metadata": {"name": "a"}}))?)
            .await?;
        idle().await
    };
    assert_fails(run(Faults::none().crashes(), create), "crash loop", "app returned");
}

#[test]
fn unsupported_calls_are_explained() {
    assert_fails(run(Faults::none(), |_| async { std::process::exit(1) }), "unsupported", "process::exit");
    let connect = |_| async { Ok(tokio::net::TcpStream::connect("127.0.0.1:1").await.map(drop)?) };
    assert_fails(run(Faults::none(), connect), "unsupported", "TCP socket");
    let subscribe = |client: Client| async move {
        tracing_subscriber::fmt().with_env_filter("off").init();
        put(&client, "a", json!({})).await?;
        idle().await
    };
    assert_fails(run(Faults::none().crashes(), subscribe), "unsupported", "try_init");
}
