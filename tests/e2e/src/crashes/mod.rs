//! Crashes an operation after each of its side effects in turn.
//!
//! A test first runs its operation undisturbed, to count the [`steps`] and to list the resulting files.
//! It then runs one round per step: real processes are killed after that step, and the operation is repeated
//! as an operator or a service manager would. Every round must end with the same data and the same files.
//!
//! `CRASH_STEPS=7` or `CRASH_STEPS=7-12` selects rounds.

mod fixture;
mod round;
mod steps;

mod nightly {
    mod join;
    mod restore;
    mod rotation;
    mod upgrade;
}
