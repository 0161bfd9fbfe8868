//! Tests that exercise the API and the nodes through real clients.

mod attacks;
mod benchmark;
mod charts;
mod clients;
mod history;
mod kubectl;
mod listeners;
mod logs;
mod network;
mod past;
mod registry;
mod requests;
mod story;

mod nightly {
    mod software;
}
