//! The reads of secret data that a service makes on behalf of its caller (invariant C9).
//!
//! The URL of a service does not tell the audit policy what it reads. But a service must authorize every read, so the granted
//! authorizations are collected here and audited like direct reads. A new service needs no code for that.

use std::cell::RefCell;

use crate::{limits, request::Attributes};

tokio::task_local! {
    static READS: RefCell<Vec<Attributes>>;
}

/// Runs a service, and returns the reads that were noted in its task.
pub async fn collect<T>(service: impl Future<Output = T>) -> (T, Vec<Attributes>) {
    READS.scope(RefCell::default(), async { (service.await, READS.with(RefCell::take)) }).await
}

/// Notes an authorized action, if it reads secret data.
pub fn note(what: Attributes) {
    if what.is_secret() && what.is_read_only() {
        _ = READS.try_with(|reads| add(&mut reads.borrow_mut(), what));
    }
}

fn add(reads: &mut Vec<Attributes>, mut what: Attributes) {
    if reads.len() >= limits::AUDIT_SECRET_READS_MAX {
        what.namespace.clear();
        what.name.clear();
    } else if reads.iter().any(|read| Attributes { namespace: String::new(), ..read.clone() } == what) {
        // Readers of the past ask again, to learn whether a permission holds cluster-wide.
        return;
    }
    if !reads.contains(&what) {
        reads.push(what);
    }
}
