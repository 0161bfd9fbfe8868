//! Integration tests that exercise a complete API server through its client interfaces.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on panics")]

mod admission;
mod aggregation;
mod authorization;
mod budgets;
mod connect;
mod delegation;
mod escalation;
mod every_resource;
mod flow_control;
mod grpc;
mod harness;
mod impersonation;
mod kubectl;
mod metrics;
mod plugins;
mod protection;
mod records;
mod remote;
mod representations;
mod rest;
mod tokens;
mod type_checking;
mod watches;
mod webhooks;
