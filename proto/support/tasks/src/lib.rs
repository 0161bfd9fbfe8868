//! A set of named tasks that stop with their owner.
