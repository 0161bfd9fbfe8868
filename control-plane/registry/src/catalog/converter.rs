//! Conversion of custom resources by a function in this process.

use std::{
    collections::BTreeSet,
    error::Error,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use api::{Status, meta};
use serde_json::Value;

use super::conversion_review::accept;
use crate::{strategy::rules::text, tree::set};

/// Converts an object in place. The string arguments are the source and target versions, such as `v1` and
/// `v2`.
pub type ConversionFn =
    dyn Fn(&mut Value, &str, &str) -> Result<(), Box<dyn Error + Send + Sync>> + Send + Sync;

/// The versions of a custom resource that this server was built with, and the conversion between them.
#[derive(Clone, Default)]
pub struct Converter {
    /// Version names, such as `v1`.
    pub versions: BTreeSet<String>,
    /// The conversion function, or `None` if the versions differ only in name.
    pub function: Option<Arc<ConversionFn>>,
}

impl Converter {
    /// Marks a CustomResourceDefinition that is converted in process. Each server serves only the versions
    /// that it can convert.
    pub const ANNOTATION: &str = "kontiki.io/conversion-function";

    /// Whether a CRD's objects are converted by an in-process function. A conversion webhook takes
    /// precedence.
    pub fn is_required_by(definition: &Value) -> bool {
        meta::annotation(definition, Self::ANNOTATION).is_some()
            && definition["spec"]["conversion"]["strategy"] != "Webhook"
    }

    /// Converts an object to an API version such as `example.com/v2`. The result is checked like a webhook's
    /// response.
    pub(crate) fn convert(&self, original: &Value, wanted: &str) -> Result<Value, Status> {
        let [from, to] = [text(original, "/apiVersion"), wanted]
            .map(|api_version| api_version.rsplit('/').next().unwrap_or_default());
        let failed = |why: String| {
            let (kind, name) = (text(original, "/kind"), meta::name(original));
            Status::internal(format!("cannot convert {kind} {name:?} from {from} to {to}: {why}"))
        };
        if let Some(unknown) = [from, to].into_iter().find(|version| !self.versions.contains(*version)) {
            return Err(failed(format!("this server was built without {unknown}")));
        }
        let mut object = original.clone();
        if let Some(function) = &self.function {
            catch_unwind(AssertUnwindSafe(|| function(&mut object, from, to)))
                .map_err(|_| failed("the conversion function panicked".to_owned()))?
                .map_err(|why| failed(why.to_string()))?;
        }
        set(&mut object, &["apiVersion"], wanted);
        accept(original, object, wanted).map_err(failed)
    }
}

impl fmt::Debug for Converter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Converter").field("versions", &self.versions).finish_non_exhaustive()
    }
}
