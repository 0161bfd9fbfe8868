//! What every writing verb is given.

use api::objects::Target;

use super::{Core, commit::Write, facet::Facet, modify::Modify};
use crate::{Caller, Resource, WriteOptions, admission::Warnings};

/// Who writes to which object, and with which options.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) core: &'a Core,
    pub(crate) caller: &'a Caller,
    pub(crate) target: &'a Target,
    pub(crate) options: &'a WriteOptions,
}

impl<'a> Call<'a> {
    /// A change of one facet of the existing object.
    pub(super) fn modify(self, row: &'a Resource, facet: Facet) -> Modify<'a> {
        Modify { call: self, row, facet }
    }

    /// One attempt to write the whole object.
    pub(super) fn write(self, row: &'a Resource, now: &'a str, warnings: &'a Warnings) -> Write<'a> {
        let Self { core, caller, target, options } = self;
        Write {
            core,
            caller,
            row,
            target,
            options,
            facet: Facet::Main,
            now,
            applied: false,
            has_partial_spec: false,
            warnings,
        }
    }
}
