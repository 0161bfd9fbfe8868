//! The fields of a CRD's schema that accept values of more than one type.

/// Upstream's union types for JSON schemas, with their protobuf field numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Union {
    /// `JSONSchemaPropsOrArray`: field 1 is a schema, and field 2 is a list of schemas.
    Array,
    /// `JSONSchemaPropsOrBool`: field 1 is the `allows` flag, and field 2 is a schema.
    Bool,
    /// `JSONSchemaPropsOrStringArray`: field 1 is a schema, and field 2 is a list of names.
    StringArray,
}

impl Union {
    /// Looks up a union by type name.
    pub(crate) fn of(name: &str) -> Option<Self> {
        match name.rsplit('.').next()? {
            "JSONSchemaPropsOrArray" => Some(Self::Array),
            "JSONSchemaPropsOrBool" => Some(Self::Bool),
            "JSONSchemaPropsOrStringArray" => Some(Self::StringArray),
            _ => None,
        }
    }
}

/// The name of the `JSONSchemaProps` type, which the `JSONSchemaPropsOr*` union types contain.
pub(crate) const JSON_SCHEMA: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
