//! The arguments shared by all write verbs.

use api::objects::Target;

use super::{Core, commit::Write, facet::Facet, modify::Modify};
use crate::{Caller, Resource, WriteOptions, admission::Warnings};

/// The caller, target and options of a write.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) core: &'a Core,
    pub(crate) caller: &'a Caller,
    pub(crate) target: &'a Target,
    pub(crate) options: &'a WriteOptions,
}

impl<'a> Call<'a> {
    /// Prepares a modification of one part (facet) of the existing object.
    pub(super) fn modify(self, row: &'a Resource, facet: Facet) -> Modify<'a> {
        Modify { call: self, row, facet }
    }

    /// Prepares one attempt to write the whole object.
    pub(super) fn write(self, row: &'a Resource, now: &'a str, warnings: &'a Warnings) -> Write<'a> {
        let Self { core, caller, target, options } = self;
        Write {
            core,
            caller,
            row,
            target,
            submitted_name: &target.name,
            options,
            facet: Facet::Main,
            now,
            applied: false,
            has_partial_spec: false,
            warnings,
        }
    }
}
