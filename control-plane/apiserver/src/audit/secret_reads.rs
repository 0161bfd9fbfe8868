//! Audits the secret data that an in-process service (a handler under `/kontiki/v1/`) reads on behalf of its
//! caller (invariant C9).
//!
//! The audit policy cannot tell from an in-process service's URL which objects the service reads. However,
//! these services must authorize every read, so this module collects the successful authorizations and audits
//! them like direct reads. New services are covered automatically.

use std::cell::RefCell;

use crate::{limits, request::Attributes};

tokio::task_local! {
    static READS: RefCell<Vec<Attributes>>;
}

/// Runs a service and returns the Secret reads recorded in its task.
pub async fn collect<T>(service: impl Future<Output = T>) -> (T, Vec<Attributes>) {
    READS.scope(RefCell::default(), async { (service.await, READS.with(RefCell::take)) }).await
}

/// Records an authorized action if it reads secret data.
pub fn record_read(what: Attributes) {
    if what.is_secret() && what.is_read_only() {
        _ = READS.try_with(|reads| add(&mut reads.borrow_mut(), what));
    }
}

fn add(reads: &mut Vec<Attributes>, mut what: Attributes) {
    if reads.len() >= limits::AUDIT_SECRET_READS_MAX {
        what.namespace.clear();
        what.name.clear();
    } else if reads.iter().any(|read| Attributes { namespace: String::new(), ..read.clone() } == what) {
        // Skip a read that has already been recorded with its namespace. The history service authorizes each
        // read a second time without a namespace, only to learn whether the permission is cluster-wide.
        return;
    }
    if !reads.contains(&what) {
        reads.push(what);
    }
}
