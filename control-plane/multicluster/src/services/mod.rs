//! The Multi-Cluster Services API (KEP-1645).
