//! Compatibility tests against etcd and its clients.

mod differential;
mod etcdctl;
mod members;
mod moving;
mod python;
#[cfg(feature = "etcd-client")]
mod rust;
