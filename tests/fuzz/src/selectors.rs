//! Label and field selectors of a query.

use api::selector::{FieldSelector, LabelSelector};
use serde_json::json;

/// A comma behind a selector means "and", whatever the selector ends with: callers narrow selectors that way.
pub fn labels(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let Ok(selector) = LabelSelector::parse(&text) else { return };
    if selector.is_empty() {
        return;
    }
    let narrowed = LabelSelector::parse(&format!("{text},a=b")).expect("both halves are selectors");
    for labels in [json!({}), json!({"a": "b"}), json!({"a": "c", "n": "5"}), json!({"a": "b", "n": "5"})] {
        assert_eq!(narrowed.matches_value(&labels), selector.matches_value(&labels) && labels["a"] == "b");
    }
}

/// Each operator.
pub fn label_seeds() -> Vec<Vec<u8>> {
    crate::texts(&["a=b", "a==b,n!=", "a in (b, c),!x", "example.com/a notin (b,),n", " n>1 , n<10 "])
}

/// The terms of a selector, written out again, are the same selector.
pub fn fields(input: &[u8]) {
    let Ok(selector) = FieldSelector::parse(&String::from_utf8_lossy(input)) else { return };
    let terms = selector.terms().iter().map(|term| {
        let value = term.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        format!("{}{}{value}", term.field, if term.equal { "==" } else { "!=" })
    });
    let written = terms.collect::<Vec<_>>().join(",");
    assert_eq!(FieldSelector::parse(&written).ok().as_ref(), Some(&selector));
}

/// Each operator and escape.
pub fn field_seeds() -> Vec<Vec<u8>> {
    crate::texts(&["metadata.name=a", "spec.nodeName==,status.phase!=Failed", r"a=b\,c\=d\\,,e=f"])
}
