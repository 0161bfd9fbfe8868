//! Tests for the schema table.

mod custom;
mod decode;
mod defaulting;
mod facts;
