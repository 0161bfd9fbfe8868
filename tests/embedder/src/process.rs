//! Checks that the library leaves process-wide settings to the embedding binary.

use std::{alloc::System, collections::BTreeMap, sync::Mutex};

use jsonwebtoken::{EncodingKey, Header};
use k8s_openapi::api::{
    authentication::v1::{TokenRequest, TokenReview},
    core::v1::ServiceAccount,
};
use kube::{Api, Client, api::PostParams};
use serde_json::{from_value, json};
use tracing::{
    Event, Level, Subscriber,
    level_filters::{LevelFilter, STATIC_MAX_LEVEL},
};
use tracing_subscriber::{Layer, layer::Context, prelude::*};

use crate::Result;

/// Declaring a global allocator here fails to compile if the Kontiki library also declares one.
#[global_allocator]
static ALLOCATOR: System = System;

/// Log targets that escape Kontiki's filter because they log outside openraft's tasks: when a replication
/// stream ends.
const UNFILTERED: [&str; 1] = ["openraft::replication::stream_state"];

/// The number of `INFO` and `WARN` events per log target.
static TARGETS: Mutex<BTreeMap<&str, usize>> = Mutex::new(BTreeMap::new());

struct RecordTargets;

impl<S: Subscriber> Layer<S> for RecordTargets {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() != Level::ERROR {
            *TARGETS.lock().unwrap().entry(event.metadata().target()).or_default() += 1;
        }
    }
}

pub fn record_logs() {
    tracing_subscriber::registry().with(RecordTargets).with(LevelFilter::INFO).init();
}

pub fn the_log_has_no_routine_messages_of_openraft() -> Result {
    let targets = TARGETS.lock().unwrap();
    let count = |prefix: &str| -> usize {
        targets.iter().filter(|(target, _)| target.starts_with(prefix)).map(|(_, count)| count).sum()
    };
    println!("Kontiki logged {} lines, and openraft {}", count("kontiki"), count("openraft"));
    assert_eq!(count("openraft"), UNFILTERED.into_iter().map(count).sum::<usize>(), "{targets:?}");
    assert!(count("openraft") < count("kontiki"), "{targets:?}");
    Ok(())
}

pub fn trace_events_are_compiled() -> Result {
    assert_eq!(STATIC_MAX_LEVEL, LevelFilter::TRACE);
    Ok(())
}

/// Checks that the library never uses the default rustls provider, which would install it process-wide.
pub fn no_rustls_provider_is_installed() -> Result {
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    Ok(())
}

pub fn no_signal_handler_is_installed() -> Result {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).ok_or("no SigCgt")?;
    let mask = u64::from_str_radix(mask.trim(), 16)?;
    let caught: Vec<u32> = (1..32).filter(|signal| (mask >> (signal - 1)) & 1 == 1).collect();
    // The standard library catches SIGBUS and SIGSEGV to report stack overflows.
    assert_eq!(caught, [7, 11]);
    Ok(())
}

pub async fn the_binary_and_the_library_both_sign_tokens(client: Client) -> Result {
    jsonwebtoken::encode(&Header::default(), &json!({}), &EncodingKey::from_secret(b"secret")?)?;

    let (accounts, post) = (Api::<ServiceAccount>::default_namespaced(client.clone()), PostParams::default());
    accounts.create(&post, &from_value(json!({"metadata": {"name": "robot"}}))?).await?;
    let request: TokenRequest = from_value(json!({"spec": {}}))?;
    let issued = json!(accounts.create_token_request("robot", &post, &request).await?);
    let review = from_value(json!({"spec": {"token": issued["status"]["token"]}}))?;
    let reviewed = json!(Api::<TokenReview>::all(client).create(&post, &review).await?);
    assert_eq!(reviewed["status"]["user"]["username"], "system:serviceaccount:default:robot");
    Ok(())
}
