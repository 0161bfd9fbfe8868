//! How many bytes the fields of a pod may grow to (invariant C5). A reference of four bytes can stand for a megabyte, and
//! variables that refer to each other double with each line.

use std::cell::Cell;

use k8s_openapi::api::core::v1::Pod;

use crate::{limits, spec};

/// A budget is used up.
#[derive(Debug, thiserror::Error)]
#[error("{0} would take more than {1} bytes")]
pub struct Exceeded(&'static str, usize);

/// Bytes that are left for something.
#[derive(Debug)]
pub struct Budget {
    what: &'static str,
    max: usize,
    spent: Cell<usize>,
}

impl Budget {
    /// `what` names it in the error, such as `the files of the pod's volumes`.
    pub fn new(what: &'static str, max: usize) -> Self {
        Self { what, max, spent: Cell::new(0) }
    }

    /// For the variables, or for the command line, of one container of a pod.
    pub fn of_container(what: &'static str, pod: &Pod) -> Self {
        let containers = spec::init(pod).len() + spec::regular(pod).len();
        Self::new(what, limits::CONTAINER_ENV_BYTES_MAX.min(limits::POD_ENV_BYTES_MAX / containers.max(1)))
    }

    /// Takes bytes, or says that there are too many.
    pub fn spend(&self, bytes: usize) -> Result<(), Exceeded> {
        self.spent.set(self.spent.get().saturating_add(bytes));
        if self.spent.get() > self.max {
            return Err(Exceeded(self.what, self.max));
        }
        Ok(())
    }
}
