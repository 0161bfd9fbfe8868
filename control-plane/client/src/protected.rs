//! Reads the objects of the table of protected data.

use std::sync::Arc;

pub use api::protected::*;

use crate::{Client, Error, Informer, Object, informer::Selection};

impl Client {
    /// Reads the object of a row that names exactly one.
    pub async fn protected<K: Object>(&self, row: &Row) -> Result<Option<Protected<K>>, Error> {
        Ok(self.find::<K>(row.namespace, row.name).await?.and_then(|object| row.accept(Arc::new(object))))
    }

    /// Lists the objects of a row that is confined to one namespace.
    pub async fn list_protected<K: Object>(
        &self,
        row: &Row,
        label_selector: &str,
    ) -> Result<Vec<Protected<K>>, Error> {
        let all = self.list::<K>(row.namespace, label_selector).await?;
        Ok(all.into_iter().filter_map(|object| row.accept(Arc::new(object))).collect())
    }
}

impl<K: Object> Informer<K> {
    /// The cached object of a row that names exactly one.
    pub fn protected(&self, row: &Row) -> Option<Protected<K>> {
        row.accept(self.find(row.namespace, row.name)?)
    }
}

impl Selection {
    /// Selects the object of a row that names exactly one.
    pub fn of_row(row: &Row) -> Self {
        Self {
            namespace: row.namespace.to_owned(),
            ..Self::of_fields(&format!("metadata.name={}", row.name))
        }
    }
}
