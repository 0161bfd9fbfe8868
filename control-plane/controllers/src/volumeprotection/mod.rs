//! PVC and PV protection.
//!
//! Claims that pods use, and volumes that are bound, stay until they are free.
//!
//! Owns the finalizers `kubernetes.io/pvc-protection`, `pv-protection` and `vac-protection`. Admission sets them; this
//! controller removes them from what ends and is free, and adds them to objects that are older than that admission.

pub(crate) mod attributes;
pub(crate) mod claims;
pub(crate) mod volumes;

use client::{
    Client, Error, Object,
    driver::After,
    finalizer::{self, Cleanup},
};

/// Keeps a finalizer on the object until it is deleted and no longer in use.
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
