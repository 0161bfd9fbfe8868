//! Converts objects between the requested version and the stored version. A custom resource may be stored in
//! any of its versions.

use std::{ops::Range, sync::Arc};

use api::Status;
use serde_json::Value;

use super::{Core, conversions::ConversionKey};
use crate::{
    Resource,
    catalog::{Conversion, conversion, conversion_review},
    contract::Encoded,
    limits,
    storage::{Change, codec, selection::Selection},
    tree::set,
};

/// Whether the field selectors can be evaluated only after converting objects to the requested API version.
pub(crate) fn is_selected_converted(row: &Resource, selection: &Selection) -> bool {
    matches!(row.conversion, Conversion::Webhook(_) | Conversion::Function(_))
        && selection.names_declared_fields()
}

impl Core {
    /// Parses a stored object for a request handler. Custom resources are converted to the requested API
    /// version; built-in objects are not converted.
    pub(super) async fn parse_in_request_version(
        &self,
        row: &Resource,
        object: &Encoded,
    ) -> Result<Value, Status> {
        let is_other = row.is_custom() && !codec::has_api_version(&object.json.bytes(), &row.api_version());
        match &row.conversion {
            Conversion::Webhook(_) if is_other => {
                let served = self.served(row, vec![Arc::new(object.clone())]).await?;
                served.first().ok_or_else(lost)?.tree()
            }
            _ if is_other => self.as_version(row, object.tree()?, &row.api_version()).await,
            _ => object.tree(),
        }
    }

    /// Converts a custom resource to its storage version.
    pub(super) async fn to_be_stored(&self, row: &Resource, object: Value) -> Result<Value, Status> {
        match &row.location {
            Some(location) if row.is_custom() => {
                self.as_version(row, object, &location.kind.api_version()).await
            }
            _ => Ok(object),
        }
    }

    /// Converts a custom resource to the API version `wanted`.
    pub(super) async fn as_version(
        &self,
        row: &Resource,
        mut object: Value,
        wanted: &str,
    ) -> Result<Value, Status> {
        if object.get("apiVersion").and_then(Value::as_str) == Some(wanted) {
            return Ok(object);
        }
        let mut converted = match &row.conversion {
            Conversion::Builtin => object,
            Conversion::Function(converter) => converter.convert(&object, wanted)?,
            Conversion::Rename => {
                set(&mut object, &["apiVersion"], wanted);
                object
            }
            Conversion::Webhook(webhook) => {
                let webhooks = self.webhooks()?;
                let converted =
                    conversion_review::by_webhook(webhooks, webhook, vec![object], wanted).await?;
                converted.into_iter().next().ok_or_else(lost)?
            }
        };
        prune(row, &mut converted);
        Ok(converted)
    }

    /// Converts cached objects to the requested API version, preserving their order.
    pub(crate) async fn served(
        &self,
        row: &Resource,
        mut objects: Vec<Arc<Encoded>>,
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        if !row.is_converted() {
            return Ok(objects);
        }
        let wanted = row.api_version();
        let is_other =
            |object: &Encoded| !row.is_custom() || !codec::has_api_version(&object.json.bytes(), &wanted);
        let others: Vec<usize> = (0..objects.len()).filter(|at| is_other(&objects[*at])).collect();
        if let Conversion::Webhook(webhook) = &row.conversion {
            self.convert_in_place(row, webhook, &mut objects, others).await?;
            return Ok(objects);
        }
        for at in others {
            let mut tree = objects[at].tree()?;
            match &row.conversion {
                Conversion::Function(converter) => tree = converter.convert(&tree, &wanted)?,
                Conversion::Rename | Conversion::Webhook(_) => {
                    set(&mut tree, &["apiVersion"], wanted.as_str())
                }
                Conversion::Builtin => conversion::to_served(row, &mut tree),
            }
            objects[at] = self.encode_converted(row, &objects[at], tree).await?;
        }
        Ok(objects)
    }

    /// Like [`Self::served`], but calls a conversion webhook even if its result is cached, and replaces that
    /// result. The webhook may have been upgraded since.
    pub(super) async fn served_uncached(
        &self,
        row: &Resource,
        object: Arc<Encoded>,
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let key = ConversionKey::new(row, &object);
        match &row.conversion {
            Conversion::Webhook(webhook) if !codec::has_api_version(&key.json, &key.version) => {
                let converted = self.call_conversion_webhook(row, webhook, &[&object]).await?;
                self.conversions.insert(key, Arc::clone(converted.first().ok_or_else(lost)?));
                Ok(converted)
            }
            _ => self.served(row, vec![object]).await,
        }
    }

    /// Converts the objects at the given indexes in place, using the cache or the webhook.
    async fn convert_in_place(
        &self,
        row: &Resource,
        webhook: &Value,
        objects: &mut [Arc<Encoded>],
        places: Vec<usize>,
    ) -> Result<(), Status> {
        let mut missing = Vec::new();
        for at in places {
            let key = ConversionKey::new(row, &objects[at]);
            match self.conversions.get(&key) {
                Some(known) => objects[at] = known,
                None => missing.push((at, key)),
            }
        }
        if let [(at, key)] = missing.as_slice() {
            // A single object is typically a change delivered to all watchers at once, so share the
            // conversion.
            let convert = async {
                let mut converted = self.call_conversion_webhook(row, webhook, &[&objects[*at]]).await?;
                converted.pop().ok_or_else(lost)
            };
            let converted = self.conversions.convert_once(key, convert).await?;
            objects[*at] = converted;
            return Ok(());
        }
        for part in parts(&missing) {
            let requested: Vec<&Encoded> =
                missing[part.clone()].iter().map(|(at, _)| &*objects[*at]).collect();
            let converted = self.call_conversion_webhook(row, webhook, &requested).await?;
            for ((at, key), object) in missing[part].iter().zip(converted) {
                self.conversions.insert(key.clone(), Arc::clone(&object));
                objects[*at] = object;
            }
        }
        Ok(())
    }

    async fn call_conversion_webhook(
        &self,
        row: &Resource,
        webhook: &Value,
        objects: &[&Encoded],
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let trees: Result<Vec<Value>, Status> = objects.iter().map(|object| object.tree()).collect();
        let converted =
            conversion_review::by_webhook(self.webhooks()?, webhook, trees?, &row.api_version()).await?;
        let mut served = Vec::with_capacity(objects.len());
        for (object, tree) in objects.iter().zip(converted) {
            served.push(self.encode_converted(row, object, tree).await?);
        }
        Ok(served)
    }

    /// Returns a copy of `object` with its JSON replaced by `tree`, its conversion.
    async fn encode_converted(
        &self,
        row: &Resource,
        object: &Encoded,
        mut tree: Value,
    ) -> Result<Arc<Encoded>, Status> {
        if prune(row, &mut tree) {
            Box::pin(self.check_pruning(row, object.revision)).await?;
        }
        Ok(Arc::new(object.with_json(codec::unstored(&tree)?.into())))
    }

    /// Like [`Self::served`], but also extracts the selectable fields from the converted objects.
    pub(crate) async fn served_to_select(
        &self,
        row: &Resource,
        objects: Vec<Arc<Encoded>>,
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let served = self.served(row, objects).await?;
        let read = |object: &Arc<Encoded>| {
            codec::with_facts(object.json.bytes(), object.revision, &row.selectable).map_err(Status::internal)
        };
        served.iter().map(read).collect()
    }

    /// Converts the objects in a watch change to the requested API version.
    pub(super) async fn served_change(&self, row: &Resource, change: &Change) -> Result<Change, Status> {
        // If the object stops matching a watch's selectors, its previous state is sent at the revision of the
        // change.
        let before = change.before.as_ref().map(|before| codec::at_revision(before, change.revision));
        let objects = [Some(Arc::clone(&change.object)), before].into_iter().flatten().collect();
        let mut served = self.served_to_select(row, objects).await?.into_iter();
        let object = served.next().ok_or_else(lost)?;
        Ok(Change { revision: change.revision, object, before: served.next(), deleted: change.deleted })
    }
}

/// Removes the fields that a conversion carried into a version that does not declare them. Returns whether there
/// were any.
fn prune(row: &Resource, object: &mut Value) -> bool {
    row.location.as_ref().is_some_and(|location| location.prune(object))
}

fn lost() -> Status {
    Status::internal("conversion returned no object")
}

/// Splits objects into as few batches as the request size limit allows.
fn parts(missing: &[(usize, ConversionKey)]) -> Vec<Range<usize>> {
    let (mut parts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, (_, key)) in missing.iter().enumerate() {
        if at > start && bytes + key.json.len() > limits::CONVERSION_BYTES_MAX {
            parts.push(start..at);
            (start, bytes) = (at, 0);
        }
        bytes += key.json.len();
    }
    if start < missing.len() {
        parts.push(start..missing.len());
    }
    parts
}
