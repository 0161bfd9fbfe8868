//! Limits the size to which a pod's fields may expand (invariant C5). A four-byte reference can expand to a
//! megabyte, and chained variable references grow exponentially.

use std::cell::Cell;

use k8s_openapi::api::core::v1::Pod;

use crate::{limits, spec};

/// A size budget was exceeded.
#[derive(Debug, thiserror::Error)]
#[error("{0} would take more than {1} bytes")]
pub struct Exceeded(&'static str, usize);

/// Tracks bytes used against a maximum.
#[derive(Debug)]
pub struct Budget {
    what: &'static str,
    max: usize,
    spent: Cell<usize>,
}

impl Budget {
    /// Creates a budget of `max` bytes. `what` describes it in errors, for example
    /// `the files of the pod's volumes`.
    pub fn new(what: &'static str, max: usize) -> Self {
        Self { what, max, spent: Cell::new(0) }
    }

    /// Creates the budget for one container's environment or command line.
    pub fn of_container(what: &'static str, pod: &Pod) -> Self {
        let containers = spec::init(pod).len() + spec::regular(pod).len();
        Self::new(what, limits::CONTAINER_ENV_BYTES_MAX.min(limits::POD_ENV_BYTES_MAX / containers.max(1)))
    }

    /// Charges `bytes` to the budget. Fails if the maximum is exceeded.
    pub fn spend(&self, bytes: usize) -> Result<(), Exceeded> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        if self.spent.get() > self.max {
            return Err(Exceeded(self.what, self.max));
        }
        Ok(())
    }
}
