//! The API and the nodes, as real clients use them.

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
mod software;
mod story;
