//! Tests of the whole volume controller.

mod admin;
mod cluster;
mod fakes;
pub(super) mod forgery;
mod location;
mod moves;
mod repository;
mod restores;
mod uploads;
