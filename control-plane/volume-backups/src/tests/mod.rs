//! Tests of the whole volume controller.

mod admin;
mod cluster;
mod fakes;
mod location;
mod moves;
mod repository;
mod restores;
mod uploads;
