//! Fuzzes label and field selectors.

use api::selector::{FieldSelector, LabelSelector};
use serde_json::json;

/// Appending a comma and a requirement to any selector must narrow it, because callers rely on that.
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

/// Seeds that cover each label selector operator.
pub fn label_seeds() -> Vec<Vec<u8>> {
    crate::texts(&["a=b", "a==b,n!=", "a in (b, c),!x", "example.com/a notin (b,),n", " n>1 , n<10 "])
}

/// A parsed field selector round-trips through its terms.
pub fn fields(input: &[u8]) {
    let Ok(selector) = FieldSelector::parse(&String::from_utf8_lossy(input)) else { return };
    let terms = selector.terms().iter().map(|term| {
        let value = term.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        format!("{}{}{value}", term.field, if term.equal { "==" } else { "!=" })
    });
    let written = terms.collect::<Vec<_>>().join(",");
    assert_eq!(FieldSelector::parse(&written).ok().as_ref(), Some(&selector));
}

/// Seeds that cover each field selector operator and escape.
pub fn field_seeds() -> Vec<Vec<u8>> {
    crate::texts(&["metadata.name=a", "spec.nodeName==,status.phase!=Failed", r"a=b\,c\=d\\,,e=f"])
}
