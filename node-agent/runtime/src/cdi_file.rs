//! Decodes a CDI spec file as leniently as Go does. Only typed values leave this module.

use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Reads a file in JSON or YAML.
pub fn parse<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let bytes = fs::read(path)?;
    // The extension does not decide the format. It only selects the more helpful error.
    let document = api::json::from_slice::<Value>(&bytes).or_else(|as_json| {
        let options = serde_saphyr::options! { legacy_octal_numbers: true };
        api::yaml::document(&bytes, options).map_err(|as_yaml| match path.extension() {
            Some(end) if end == "json" => io::Error::other(as_json),
            _ => io::Error::other(as_yaml),
        })
    })?;
    api::json::from_value(normalized(document)).map_err(io::Error::other)
}

/// Accepts what Go's parser does: keys in any case, and unquoted scalars such as `name: 0` for strings.
fn normalized(value: Value) -> Value {
    const NOT_TEXT: &str = "major minor fileMode uid gid timeout additionalGids intelRdt";
    const OTHERS: &str = "kind devices name containerEdits env deviceNodes netDevices hooks mounts path \
                          hostPath containerPath type permissions options hookName args hostInterfaceName";
    let field = |(key, value): (String, Value)| {
        let find = |keys: &'static str| keys.split(' ').find(|known| known.eq_ignore_ascii_case(&key));
        match find(NOT_TEXT) {
            Some(known) => (known.to_owned(), value),
            None => (find(OTHERS).unwrap_or(&key).to_owned(), normalized(value)),
        }
    };
    match value {
        Value::Object(fields) => Value::Object(fields.into_iter().map(field).collect()),
        Value::Array(items) => items.into_iter().map(normalized).collect(),
        Value::Bool(_) | Value::Number(_) => Value::String(value.to_string()),
        Value::Null | Value::String(_) => value,
    }
}
