//! Tests that the service proxy never leaves the node's loopback listeners open to the network.

use std::sync::Arc;

use client::{Informers, fake};
use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use super::{DEADLINE, READ_TIMEOUT, block_on, inside, namespace};
use crate::proxy::{Options, Proxy};

const SYSCTL: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";

#[test]
fn localhost_is_routed_only_while_the_rules_protect_it() {
    let Some(node) = namespace("kontiki-localnet") else { return };
    let is_routed = || std::fs::read_to_string(SYSCTL).unwrap().trim() == "1";
    let proxy = || {
        Proxy::new(Options {
            table: "test".into(),
            node_name: "n".into(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            has_ingress: true,
        })
    };
    let scenario = async || {
        std::fs::write(SYSCTL, "0").unwrap();
        let stop = CancellationToken::new();
        let informers = Informers::new(Arc::new(fake::Objects::new()), stop.clone());
        let mut running = Box::pin(proxy().run(informers, stop));
        assert!((&mut running).now_or_never().is_none() && !is_routed(), "the API has not responded yet");
        let routed = async {
            while !is_routed() {
                tokio::time::sleep(READ_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = running => panic!("the proxy has stopped"),
            waited = tokio::time::timeout(DEADLINE, routed) => waited.unwrap(),
        }
        proxy().remove().await.unwrap();
        assert!(!is_routed());

        std::fs::write(SYSCTL, "1").unwrap();
        proxy().remove().await.unwrap();
        assert!(is_routed(), "another service proxy keeps its setting");
    };
    inside(&node, || block_on(scenario()));
}
