//! Compatibility tests against etcd and its clients.

mod etcdctl;
mod members;

mod nightly {
    mod differential;
    mod moving;
    mod python;
    #[cfg(feature = "etcd-client")]
    mod rust;
}
