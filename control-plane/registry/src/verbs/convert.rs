//! Objects in the version that somebody wants: between the store, where a custom resource may lie in any of its versions, and the verbs.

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

/// Whether the fields of a selection are there only once a conversion has made the version of `row` from what is stored.
pub(crate) fn is_selected_converted(row: &Resource, selection: &Selection) -> bool {
    matches!(row.conversion, Conversion::Webhook(_) | Conversion::Function(_))
        && selection.names_declared_fields()
}

impl Core {
    /// A stored object as the verbs work on it: a built-in one as it is, a custom one in the version of `row`.
    pub(super) async fn worked_on(&self, row: &Resource, object: &Encoded) -> Result<Value, Status> {
        let is_other = row.is_custom() && !codec::says_version(&object.json.bytes(), &row.api_version());
        match &row.conversion {
            Conversion::Webhook(_) if is_other => {
                let served = self.served(row, vec![Arc::new(object.clone())]).await?;
                served.first().ok_or_else(lost)?.tree()
            }
            _ if is_other => self.as_version(row, object.tree()?, &row.api_version()).await,
            _ => object.tree(),
        }
    }

    /// The reverse: what is written to the store.
    pub(super) async fn to_be_stored(&self, row: &Resource, object: Value) -> Result<Value, Status> {
        match &row.location {
            Some(location) if row.is_custom() => {
                self.as_version(row, object, &location.kind.api_version()).await
            }
            _ => Ok(object),
        }
    }

    /// An object of a custom resource in one of its versions.
    pub(super) async fn as_version(
        &self,
        row: &Resource,
        mut object: Value,
        wanted: &str,
    ) -> Result<Value, Status> {
        if object.get("apiVersion").and_then(Value::as_str) == Some(wanted) {
            return Ok(object);
        }
        match &row.conversion {
            Conversion::Builtin => Ok(object),
            Conversion::Function(converter) => converter.convert(&object, wanted),
            Conversion::Rename => {
                set(&mut object, &["apiVersion"], wanted);
                Ok(object)
            }
            Conversion::Webhook(webhook) => {
                let webhooks = self.webhooks()?;
                let converted =
                    conversion_review::by_webhook(webhooks, webhook, vec![object], wanted).await?;
                converted.into_iter().next().ok_or_else(lost)
            }
        }
    }

    /// Objects of the cache as `row` serves them, in their order.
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
            |object: &Encoded| !row.is_custom() || !codec::says_version(&object.json.bytes(), &wanted);
        let others: Vec<usize> = (0..objects.len()).filter(|at| is_other(&objects[*at])).collect();
        if let Conversion::Webhook(webhook) = &row.conversion {
            self.converted(row, webhook, &mut objects, others).await?;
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
            objects[at] = encoded(&objects[at], &tree)?;
        }
        Ok(objects)
    }

    /// Replaces the objects at `places` by what the webhook makes of them, or made before.
    async fn converted(
        &self,
        row: &Resource,
        webhook: &Value,
        objects: &mut [Arc<Encoded>],
        places: Vec<usize>,
    ) -> Result<(), Status> {
        let version: Arc<str> = row.api_version().into();
        let declared_at = row.location.as_ref().map_or(0, |location| location.declared_at);
        let mut missing = Vec::new();
        for at in places {
            let wish =
                ConversionKey { version: Arc::clone(&version), declared_at, json: objects[at].json.bytes() };
            match self.conversions.get(&wish) {
                Some(known) => objects[at] = known,
                None => missing.push((at, wish)),
            }
        }
        if let [(at, wish)] = missing.as_slice() {
            // A change that all watchers hear of at once.
            let convert = async {
                let mut converted = self.ask(webhook, &version, &[&objects[*at]]).await?;
                converted.pop().ok_or_else(lost)
            };
            let converted = self.conversions.once(wish, convert).await?;
            objects[*at] = converted;
            return Ok(());
        }
        for part in parts(&missing) {
            let asked: Vec<&Encoded> = missing[part.clone()].iter().map(|(at, _)| &*objects[*at]).collect();
            let converted = self.ask(webhook, &version, &asked).await?;
            for ((at, wish), object) in missing[part].iter().zip(converted) {
                self.conversions.keep(wish.clone(), Arc::clone(&object));
                objects[*at] = object;
            }
        }
        Ok(())
    }

    async fn ask(
        &self,
        webhook: &Value,
        wanted: &str,
        objects: &[&Encoded],
    ) -> Result<Vec<Arc<Encoded>>, Status> {
        let trees: Result<Vec<Value>, Status> = objects.iter().map(|object| object.tree()).collect();
        let converted = conversion_review::by_webhook(self.webhooks()?, webhook, trees?, wanted).await?;
        objects.iter().zip(&converted).map(|(object, tree)| encoded(object, tree)).collect()
    }

    /// As [`Self::served`], with the facts that selections ask for read from what is served.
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

    /// A change as those see it who watch `row`.
    pub(super) async fn served_change(&self, row: &Resource, change: &Change) -> Result<Change, Status> {
        // Should it cease to match, then the state before is told at the revision of the change.
        let before = change.before.as_ref().map(|before| codec::at_revision(before, change.revision));
        let objects = [Some(Arc::clone(&change.object)), before].into_iter().flatten().collect();
        let mut served = self.served_to_select(row, objects).await?.into_iter();
        let object = served.next().ok_or_else(|| Status::internal("a conversion lost its object"))?;
        Ok(Change { revision: change.revision, object, before: served.next(), deleted: change.deleted })
    }
}

fn lost() -> Status {
    Status::internal("a conversion lost its object")
}

/// The same object with another text.
fn encoded(object: &Encoded, tree: &Value) -> Result<Arc<Encoded>, Status> {
    Ok(Arc::new(object.with_json(codec::unstored(tree)?.into())))
}

/// As few calls as the size of a request allows.
fn parts(missing: &[(usize, ConversionKey)]) -> Vec<Range<usize>> {
    let (mut parts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, (_, wish)) in missing.iter().enumerate() {
        if at > start && bytes + wish.json.len() > limits::CONVERSION_BYTES_MAX {
            parts.push(start..at);
            (start, bytes) = (at, 0);
        }
        bytes += wish.json.len();
    }
    if start < missing.len() {
        parts.push(start..missing.len());
    }
    parts
}
