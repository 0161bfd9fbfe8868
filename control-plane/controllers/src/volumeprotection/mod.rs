//! Claims that pods use, and volumes that are bound, stay until they are free.
//!
//! Owns the finalizers `kubernetes.io/pvc-protection`, `pv-protection` and `vac-protection`. Admission sets them; this
//! controller removes them from what ends and is free, and adds them to objects that are older than that admission.

mod attributes;
mod claims;
mod volumes;

use crate::environment::Environment;

pub(crate) fn start(env: &Environment) {
    claims::start(env);
    attributes::start(env);
    volumes::start(env);
}
