//! Converts objects to and from the version and subresource kind that admission plugins and webhooks see.

use api::Status;
use serde_json::Value;

use super::{Core, facet::Facet, metadata};
use crate::{
    Resource,
    admission::Request,
    catalog::{Schema, conversion, decode},
    contract::FieldValidation,
    tree::copy,
};

impl Core {
    /// See [`crate::admission::Lookup::view`].
    pub(super) async fn view_of(
        &self,
        request: &Request<'_>,
        through: &Resource,
        object: &Value,
    ) -> Result<Value, Status> {
        let mut object = object.clone();
        // A body posted to a subresource is not converted.
        let Ok(facet) = Facet::of(request.row, request.subresource) else { return Ok(object) };
        if request.row.is_custom() {
            object = self.as_version(request.row, object, &through.api_version()).await?;
        } else {
            conversion::to_served(through, &mut object);
        }
        Ok(facet.view(through, object))
    }

    /// See [`crate::admission::Lookup::merge_view`]. The result is decoded as if the client had sent it.
    pub(super) async fn merged_view(
        &self,
        request: &Request<'_>,
        through: &Resource,
        before: &Value,
        mut viewed: Value,
    ) -> Result<Value, Status> {
        let Request { row, subresource, old, .. } = request;
        let check = |viewed: &mut Value| {
            let kind = row.subresource(subresource).map_or_else(|| row.gvk(), |sub| sub.kind.clone());
            decode::check(&kind, Schema::builtin(&kind).as_ref(), viewed, FieldValidation::Ignore).map(drop)
        };
        let facet = match Facet::of(row, subresource) {
            Ok(Facet::Scale) => {
                check(&mut viewed)?;
                return Facet::Scale.merge(row, before, viewed);
            }
            Ok(facet) => facet,
            Err(_) => {
                check(&mut viewed)?;
                return Ok(viewed);
            }
        };
        decode::after_mutation(through, &mut viewed)?;
        if let Some(warning) = metadata::restore_invalid_managers(before, &mut viewed) {
            request.warn(&warning);
        }
        if row.is_custom() && through.version != row.version {
            viewed = self.as_version(row, viewed, &row.api_version()).await?;
            decode::after_mutation(row, &mut viewed)?;
        }
        let mut after = match (facet, old) {
            (Facet::Main, _) | (_, None) => viewed,
            (facet, Some(old)) => {
                let mut merged = facet.merge(row, old, viewed)?;
                // A server-side apply has already recorded its ownership.
                copy(before, &mut merged, &["metadata", "managedFields"]);
                merged
            }
        };
        // The status can be changed only through its subresource.
        if facet == Facet::Main && row.has_status() && (old.is_some() || !row.strategy.creates_with_status())
        {
            copy(before, &mut after, &["status"]);
        }
        metadata::keep_identity(before, &mut after);
        Ok(after)
    }
}
