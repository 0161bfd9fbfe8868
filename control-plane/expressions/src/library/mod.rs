//! The function library, declared as tables. Each table entry has a name, signatures, a cost model and an
//! implementation. Built-in operators are declared in the same way.

mod authorizer;
mod conversions;
mod formats;
mod lists;
mod network;
mod operators;
mod optionals;
mod patches;
mod quantities;
mod regexes;
mod semver;
mod sets;
mod signature;
mod strings;
mod templates;
mod timestamps;
mod url;

use std::collections::HashMap;
use std::sync::LazyLock;

pub(crate) use conversions::CONSTANT;
pub(crate) use operators::{index, index_optional};
pub(crate) use patches::MUTATIONS_ONLY;
pub(crate) use templates::arguments as template_arguments;

use crate::cost::Cost;
use crate::types::Type;
use crate::value::{EvalResult, Meter, Value};

/// A function implementation. It must leave its arguments unchanged when it returns `Failure::Overload`.
pub(crate) type Run = for<'a> fn(&mut Meter, &mut [Value<'a>]) -> EvalResult<'a>;

/// The overloads of a function that share a cost model and an implementation.
pub(crate) struct Row {
    pub name: &'static str,
    /// `(string, int) bool` is called as `f(a, b)`, and `string.(int) bool` as `a.f(b)`. Capital letters are
    /// type parameters; `@comparable` expands to each comparable type.
    signatures: &'static [&'static str],
    pub cost: Cost,
    pub run: Run,
}

const fn row(name: &'static str, signatures: &'static [&'static str], cost: Cost, run: Run) -> Row {
    Row { name, signatures, cost, run }
}

/// One signature of a function.
pub(crate) struct Overload {
    pub row: &'static Row,
    pub member: bool,
    /// The argument types, starting with the receiver for a method.
    pub arguments: Vec<Type>,
    pub result: Type,
}

const TABLES: [&[Row]; 17] = [
    operators::ROWS,
    conversions::ROWS,
    timestamps::ROWS,
    optionals::ROWS,
    strings::ROWS,
    templates::ROWS,
    lists::ROWS,
    sets::ROWS,
    regexes::ROWS,
    url::ROWS,
    network::ROWS,
    quantities::ROWS,
    semver::ROWS,
    formats::ROWS,
    authorizer::ROWS,
    patches::ROWS,
    lists::EXTENDED,
];

static FUNCTIONS: LazyLock<HashMap<&'static str, Vec<Overload>>> = LazyLock::new(|| {
    let mut functions: HashMap<_, Vec<Overload>> = HashMap::new();
    for row in TABLES.into_iter().flatten() {
        let overloads = row.signatures.iter().flat_map(|text| signature::parse(text));
        let overloads =
            overloads.map(|(member, arguments, result)| Overload { row, member, arguments, result });
        functions.entry(row.name).or_default().extend(overloads);
    }
    functions
});

/// Returns all overloads of a function, or `None` if the name is unknown.
pub(crate) fn find(name: &str) -> Option<&'static [Overload]> {
    FUNCTIONS.get(name).map(Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_signature_is_understood() {
        let overloads: usize = FUNCTIONS.values().map(Vec::len).sum();
        assert!(overloads > 250, "{overloads}");
    }
}
