//! PVC and PV protection.
//!
//! Claims that pods use, and volumes that are bound, stay until they are free.
//!
//! Owns the finalizers `kubernetes.io/pvc-protection`, `pv-protection` and `vac-protection`. Admission sets them; this
//! controller removes them from what ends and is free, and adds them to objects that are older than that admission.

pub(crate) mod attributes;
pub(crate) mod claims;
pub(crate) mod volumes;
