//! Tests the registry's client-visible behavior through its public API, using an in-memory store.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on stops")]

extern crate kontiki_registry as registry;

mod admission;
mod certificates;
mod conversions;
mod custom;
mod definitions;
mod deletion;
mod devices;
mod emulation;
mod encryption;
mod errors;
mod extensions;
mod guard;
mod lists;
mod nested_json;
mod nulls;
mod ownership;
mod past;
mod patches;
mod plugins;
mod pod_security;
mod pods;
mod policies;
mod protected;
mod quotas;
mod services;
mod staleness;
mod storage;
mod support;
mod unparsed;
mod validation;
mod verbs;
mod watches;
mod webhooks;
