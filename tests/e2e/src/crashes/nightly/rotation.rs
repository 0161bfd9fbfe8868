//! After a crash during a key rotation, the cluster serves, and the same command completes the rotation.

use std::fs;

use anyhow::{Context as _, ensure};
use harness::process::{output, run};
use http::Method;
use http_client::tls::Trust;
use k8s_openapi::api::core::v1::Secret;
use operations::http::Client;
use serde_json::json;

use crate::crashes::{
    fixture::{FIRST, FIRST_DIR, Fixture, SECOND, SECOND_DIR, administrator, pki},
    round::{Round, at_every_step},
    steps::Scope,
};

const SERVER: Scope = Scope { victims: &[FIRST], ignored: &[] };

#[test]
fn a_server_crashes_during_a_ca_rotation() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    at_every_step(fixture, SERVER, |round| {
        let (old, old_client) = (pki()?, administrator()?);
        rotate(fixture, round, "ca")?;
        let new = pki()?;
        ensure!(new.ca() == new.signer() && !new.store_ca().contains(old.store_ca()), "an old CA is trusted");
        ensure!(fixture.request(&old_client, Method::GET, FIRST, "/api").is_err(), "the old CA is accepted");
        fixture.wait_for("pods are given the new CA", || {
            let published = fixture.get(FIRST, "/api/v1/namespaces/default/configmaps/kube-root-ca.crt")?;
            ensure!(published["data"]["ca.crt"] == new.ca());
            Ok(())
        })
    })
}

#[test]
fn one_of_two_servers_crashes_during_a_ca_rotation() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    fixture.join_server(&fixture.join_flags(true)?)?;
    fixture.steps.settle()?;
    let without_token = format!("--data-dir {SECOND_DIR}");
    // A round takes over 30 seconds, so count only the keys with which the members authenticate.
    let ignored = &[FIRST_DIR, " commit ", "/tls/", "/store/", "/backup"];
    at_every_step(fixture, Scope { victims: &[SECOND], ignored }, |round| {
        round.interrupt(|_| {
            fixture.join_server(&without_token)?;
            rotate_ca_with_second(fixture)
        })?;
        fixture.join_server(&without_token)?;
        run(&format!("diff -rq {FIRST_DIR}/pki {SECOND_DIR}/pki")).map(drop)
    })
}

#[test]
fn a_node_crashes_during_a_ca_rotation() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    fixture.join_node(SECOND, &fixture.join_flags(false)?)?;
    let without_token = format!("--data-dir {SECOND_DIR}");
    let ignored = &[FIRST_DIR, "/kontiki/rotation/", "/configmaps/", "/clustertrustbundles/"];
    at_every_step(fixture, Scope { victims: &[SECOND], ignored }, |round| {
        round.interrupt(|_| {
            fixture.join_node(SECOND, &without_token)?;
            rotate_ca_with_second(fixture)
        })?;
        fixture.join_node(SECOND, &without_token)?;
        run(&format!("cmp {FIRST_DIR}/pki/ca.crt {SECOND_DIR}/pki/ca.crt"))?;
        round.check_files(&format!("{SECOND_DIR}/pki"))
    })
}

#[test]
fn a_server_crashes_during_a_service_account_key_rotation() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    let annotations = json!({"kubernetes.io/service-account.name": "default"});
    let metadata = json!({"namespace": "default", "name": "token", "annotations": annotations});
    fixture.create::<Secret>(json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"}))?;
    let log_in = || {
        let secret: Secret =
            serde_json::from_value(fixture.get(FIRST, "/api/v1/namespaces/default/secrets/token")?)?;
        let token = secret.data.unwrap_or_default().remove("token").context("no token")?;
        let client = Client::with_token(String::from_utf8(token.0)?, Trust::bundle(pki()?.ca().as_bytes())?);
        fixture.request(&client, Method::GET, FIRST, "/api").map(|_| client)
    };
    at_every_step(fixture, SERVER, |round| {
        let old = fixture.wait_for("the token is accepted", log_in)?;
        rotate(fixture, round, "service-account-key")?;
        ensure!(pki()?.service_account_keys().len() == 1, "an old key remains");
        ensure!(fixture.request(&old, Method::GET, FIRST, "/api").is_err(), "the old token is accepted");
        fixture.wait_for("the reissued token is accepted", log_in).map(drop)
    })
}

#[test]
fn a_server_crashes_during_an_encryption_key_rotation() -> anyhow::Result<()> {
    let Some(fixture) = &Fixture::with_server()? else { return Ok(()) };
    let keys = || -> anyhow::Result<Vec<String>> {
        let file = fs::read_to_string(format!("{FIRST_DIR}/pki/encryption.yaml"))?;
        Ok(file
            .lines()
            .filter_map(|line| Some(line.trim().strip_prefix("secret:")?.replace('"', "")))
            .collect())
    };
    at_every_step(fixture, SERVER, |round| {
        let old = keys()?;
        rotate(fixture, round, "encryption-key")?;
        let new = keys()?;
        ensure!(!old.contains(&new[0]), "an old key still encrypts");
        ensure!(old.iter().all(|key| new.contains(key)), "a key for the history is lost");
        let overview = fixture.get(FIRST, "/kontiki/encryption")?;
        ensure!(overview["outdated"] == 0, "{overview}");
        Ok(())
    })
}

/// The command is killed with the second host, because it would wait for that host indefinitely.
fn rotate_ca_with_second(fixture: &Fixture) -> anyhow::Result<()> {
    let mut command = fixture.command(FIRST, &format!("rotate ca --data-dir {FIRST_DIR}"));
    fixture.steps.observe(&mut command, SECOND);
    output(&mut command).map(drop)
}

fn rotate(fixture: &Fixture, round: &mut Round<'_>, key: &str) -> anyhow::Result<()> {
    round.interrupt(|_| {
        fixture.start_server()?;
        fixture.check_data(FIRST)?;
        fixture.run(&format!("rotate {key} --data-dir {FIRST_DIR}")).map(drop)
    })?;
    fixture.check_data(FIRST)?;
    round.check_files(&format!("{FIRST_DIR}/pki {FIRST_DIR}/tls"))
}
