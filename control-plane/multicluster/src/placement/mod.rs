//! Workloads that the hub places in members.
