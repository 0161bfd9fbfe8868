//! Other people's clients, and etcd itself, beside our store.

mod differential;
mod etcdctl;
mod members;
mod moving;
mod python;
#[cfg(feature = "etcd-client")]
mod rust;
