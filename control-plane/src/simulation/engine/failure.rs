//! Simulation failures.

use std::fmt;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// The first panic of this process. A panic in a task would otherwise go unnoticed.
pub static PANIC: OnceLock<String> = OnceLock::new();

/// Installs the panic hook that sets [`PANIC`].
pub fn record_first_panic() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANIC.get_or_init(|| panic.to_string());
        usual(panic);
    }));
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The name of the invariant.
    pub check: String,
    /// What was observed.
    pub detail: String,
}

impl Failure {
    /// A violation of the invariant `check`.
    pub fn new(check: &str, detail: impl fmt::Display) -> Self {
        Self { check: check.to_owned(), detail: detail.to_string() }
    }

    pub(crate) fn panicked() -> Self {
        Self::new("panic", PANIC.get().map_or("see standard error", String::as_str))
    }

    /// The simulation could not be set up.
    pub fn setup(detail: impl fmt::Display) -> Self {
        Self::new("setup", detail)
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.detail)
    }
}
