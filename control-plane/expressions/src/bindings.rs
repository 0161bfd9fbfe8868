//! Variable bindings for one evaluation.

use std::sync::Arc;

use serde_json::Value as Json;

use crate::EvaluationError;
use crate::authorizer::{Authorizer, Check};
use crate::plan::Slot;
use crate::types::Type;
use crate::value::{Failure, Map, Opaque, Value};

#[derive(Clone, Debug)]
enum Binding<'a> {
    Json(&'a Json),
    Value(Value<'a>),
}

/// Variable values for an evaluation. JSON values are borrowed, not copied.
#[derive(Clone, Debug, Default)]
pub struct Bindings<'a> {
    values: Vec<(&'a str, Binding<'a>)>,
}

impl<'a> Bindings<'a> {
    /// Creates an empty set of bindings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Binds a variable to JSON, interpreted according to the variable's declared type.
    #[must_use]
    pub fn json(self, name: &'a str, value: &'a Json) -> Self {
        self.set(name, Binding::Json(value))
    }

    /// Binds a variable to a CEL value, such as the result of another expression.
    #[must_use]
    pub fn value(self, name: &'a str, value: Value<'a>) -> Self {
        self.set(name, Binding::Value(value))
    }

    /// Binds an optional variable, such as `oldSelf` in a rule with `optionalOldSelf`.
    #[must_use]
    pub fn optional(self, name: &'a str, value: Option<Value<'a>>) -> Self {
        let value = value.map_or(Ok(Value::Optional(None)), Value::some);
        self.set(name, Binding::Value(value.unwrap_or(Value::Optional(None))))
    }

    /// Binds a variable whose fields are results of other expressions, such as a policy's `variables`. A
    /// failed field causes an error only if it is read.
    #[must_use]
    pub fn fields(
        self,
        name: &'a str,
        fields: impl IntoIterator<Item = (String, Result<Value<'a>, EvaluationError>)>,
    ) -> Self {
        let fields = fields.into_iter().map(|(name, result)| (name, result.map_err(Failure::from)));
        self.set(name, Binding::Value(Value::Map(Map::Evaluated(Arc::new(fields.collect())))))
    }

    /// Sets a variable of the type [`Type::AUTHORIZER`].
    #[must_use]
    pub fn authorizer(self, name: &'a str, authorizer: &'a dyn Authorizer) -> Self {
        self.check(name, Check::new(authorizer))
    }

    /// Sets a variable of the type [`Type::RESOURCE_CHECK`].
    #[must_use]
    pub fn check(self, name: &'a str, check: Check<'a>) -> Self {
        self.set(name, Binding::Value(Opaque::check(check)))
    }

    fn set(mut self, name: &'a str, binding: Binding<'a>) -> Self {
        self.values.retain(|(known, _)| *known != name);
        self.values.push((name, binding));
        self
    }

    /// Returns the values in the environment's declaration order.
    pub(crate) fn slots(&self, variables: &'a [(String, Type)]) -> Vec<Slot<'a>> {
        let slot = |(name, of): &'a (String, Type)| {
            let schema = if let Type::Schema(schema) = of { Some(&**schema) } else { None };
            match self.values.iter().find(|(known, _)| known == name) {
                None => Slot::Missing(name),
                Some((_, Binding::Json(json))) => Slot::Json(json, schema),
                Some((_, Binding::Value(value))) => Slot::Value(value.clone()),
            }
        };
        variables.iter().map(slot).collect()
    }
}
