//! Converts objects to the API versions of their other field managers.
//!
//! Field management is synchronous, but a conversion webhook is not. A conversion that needs one therefore fails
//! at first. The caller then [performs it](OtherVersions::call_webhook), and repeats its work.

use std::sync::{Arc, OnceLock};

use api::{
    Status,
    apply::{Version, Versions},
};
use parking_lot::Mutex;
use serde_json::Value;

use super::Core;
use crate::{
    Resource,
    admission::Lookup,
    catalog::{Conversion, conversion},
    limits,
};

/// An object, and the API version to convert it to.
type Input = (Value, String);

/// The API versions of the resource that one request writes.
pub(super) struct OtherVersions<'a> {
    core: &'a Core,
    row: &'a Resource,
    /// The other versions of a built-in resource.
    equivalents: OnceLock<Vec<Arc<Resource>>>,
    pending: Mutex<Option<Input>>,
    converted: Mutex<Vec<(Input, Value)>>,
}

impl<'a> OtherVersions<'a> {
    pub(super) fn new(core: &'a Core, row: &'a Resource) -> Self {
        Self {
            core,
            row,
            equivalents: OnceLock::new(),
            pending: Mutex::default(),
            converted: Mutex::default(),
        }
    }

    /// Performs the pending conversion, if there is one. Returns whether the caller should try again.
    pub(super) async fn call_webhook(&self) -> Result<bool, Status> {
        let Some(input) = self.pending.lock().take() else { return Ok(false) };
        let earlier = self.converted.lock().iter().filter(|((_, version), _)| *version == input.1).count();
        if earlier >= limits::OWNERSHIP_CONVERSIONS_MAX {
            return Err(Status::too_many_requests("the object keeps changing while it is converted", 1));
        }
        let output = Box::pin(self.core.as_version(self.row, input.0.clone(), &input.1)).await?;
        self.converted.lock().push((input, output));
        Ok(true)
    }

    fn built_in(&self, api_version: &str) -> Option<&Resource> {
        let others = self.equivalents.get_or_init(|| Lookup::equivalents(self.core, self.row, ""));
        others.iter().map(|row| &**row).chain([self.row]).find(|row| row.api_version() == api_version)
    }
}

impl Versions for OtherVersions<'_> {
    fn find(&self, api_version: &str) -> Version<'_> {
        let schema = match self.row.location.as_ref().filter(|_| self.row.is_custom()) {
            Some(location) => {
                let Some(schema) = location.declared.get(api_version) else { return Version::Removed };
                Some(schema).filter(|_| !matches!(self.row.conversion, Conversion::Rename))
            }
            None => {
                let Some(row) = self.built_in(api_version) else { return Version::Removed };
                row.schema.as_ref()
            }
        };
        schema.map_or(Version::Same, |schema| Version::Other(schema.table(), schema.ty))
    }

    fn convert(&self, mut object: Value, api_version: &str) -> Result<Value, Status> {
        match &self.row.conversion {
            Conversion::Builtin | Conversion::Rename => {
                let from = self.built_in(object["apiVersion"].as_str().unwrap_or_default());
                if let (Some(from), Some(to)) = (from, self.built_in(api_version)) {
                    conversion::to_stored(from, &mut object);
                    conversion::to_served(to, &mut object);
                }
                Ok(object)
            }
            Conversion::Function(converter) => converter.convert(&object, api_version),
            Conversion::Webhook(_) => {
                let input = (object, api_version.to_owned());
                if let Some((_, output)) = self.converted.lock().iter().find(|(known, _)| *known == input) {
                    return Ok(output.clone());
                }
                *self.pending.lock() = Some(input);
                Err(Status::internal("the object could not be converted for its other field managers"))
            }
        }
    }
}
