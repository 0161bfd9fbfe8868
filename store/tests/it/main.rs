//! Tests of the store as a whole, from one state machine to a cluster.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is how a test fails")]

extern crate kontiki_store as store;

mod alarms;
mod auth;
mod backup;
mod certificates;
mod cluster;
mod damage;
mod embedded;
mod engines;
mod etcd;
mod flood;
mod gateway;
mod history;
mod local;
mod metrics;
mod model;
mod plain;
mod progress;
mod queues;
mod readiness;
mod replicas;
mod retention;
mod rotation;
mod scripts;
mod single;
mod states;
mod suite;
mod typed;
mod upgrades;
mod watches;
