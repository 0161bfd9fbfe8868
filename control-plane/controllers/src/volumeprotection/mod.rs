//! PVC and PV protection.
//!
//! Blocks the deletion of claims that pods use and of bound volumes.
//!
//! Owns the finalizers `kubernetes.io/pvc-protection`, `pv-protection` and `vac-protection`. Admission adds
//! them. These controllers remove them from unused terminating objects, and add them to objects that predate
//! the admission plugin.

pub(crate) mod attributes;
pub(crate) mod claims;
pub(crate) mod volumes;

use client::{
    Client, Error, Object,
    driver::After,
    finalizer::{self, Cleanup},
};

/// Keeps a finalizer on the object until the object is terminating and no longer in use.
async fn protect<K: Object>(
    client: &Client,
    object: &K,
    name: &str,
    is_used: impl Future<Output = Result<bool, Error>>,
) -> Result<After, Error> {
    let cleanup = async {
        is_used.await.map(|is_used| if is_used { Cleanup::Pending(After::Change) } else { Cleanup::Done })
    };
    finalizer::run(client, object, name, async { Ok(After::Change) }, cleanup).await
}
