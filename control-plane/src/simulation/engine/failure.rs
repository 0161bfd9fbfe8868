//! Simulation failures.

use std::sync::OnceLock;

pub use chaos::Failure;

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

pub(crate) fn panicked() -> Failure {
    Failure::new("panic", PANIC.get().map_or("see standard error", String::as_str))
}
