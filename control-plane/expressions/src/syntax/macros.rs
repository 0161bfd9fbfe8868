//! Table-driven macro expansion. Macros expand to folds and plain expressions, so later passes need not
//! handle them.

use super::source::Issue;
use super::tree::{Call, Fold, Kind, Literal, Node, Tree};

/// The accumulator's name, which user expressions cannot reference.
const ACCUMULATOR: &str = "@result";
const OLD_ACCUMULATOR: &str = "__result__";
const UNUSED: &str = "#unused";

/// The optional macros that are enabled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Macros {
    /// `cel.bind(name, value, expression)`.
    pub bind: bool,
}

type Expand = fn(&mut Tree, u32, Option<Node>, Vec<Node>) -> Result<Node, Issue>;

/// Each macro's name, allowed argument counts, whether it has a receiver, and expansion function.
const MACROS: &[(&str, &[usize], bool, Expand)] = &[
    ("has", &[1], false, has),
    ("all", &[2, 3], true, all),
    ("exists", &[2, 3], true, exists),
    ("exists_one", &[2, 3], true, exists_one),
    ("existsOne", &[2, 3], true, exists_one),
    ("map", &[2, 3], true, map),
    ("filter", &[2], true, filter),
    ("transformList", &[3, 4], true, transform_list),
    ("transformMap", &[3, 4], true, transform_map),
    ("transformMapEntry", &[3, 4], true, transform_map_entry),
    ("optMap", &[2], true, opt_map),
    ("optFlatMap", &[2], true, opt_flat_map),
    ("sortBy", &[2], true, sort_by),
];

/// Expands a call if it is a macro, and otherwise returns a plain call node.
pub(super) fn expand(tree: &mut Tree, macros: Macros, at: u32, call: Call) -> Result<Node, Issue> {
    let on_value = call.target.is_some();
    let bind = macros.bind && call.function == "bind" && call.args.len() == 3;
    if bind && matches!(call.target.as_deref(), Some(Node { kind: Kind::Ident(name), .. }) if name == "cel") {
        return bound(tree, at, call.args);
    }
    let found = MACROS
        .iter()
        .find(|(name, counts, member, _)| {
            *name == call.function && *member == on_value && counts.contains(&call.args.len())
        })
        .map(|(.., expand)| expand);
    match found {
        Some(expand) => expand(tree, at, call.target.map(|target| *target), call.args),
        None => tree.node(at, Kind::Call(call)),
    }
}

fn range(target: Option<Node>) -> Node {
    target.expect("the macro table requires a receiver")
}

/// Converts the arguments to an array. Their count was checked against the macro table.
fn take<const N: usize>(args: Vec<Node>) -> [Node; N] {
    <[Node; N]>::try_from(args).unwrap_or_else(|_| unreachable!("the argument count was checked"))
}

fn name(tree: &Tree, node: &Node, fault: &str) -> Result<String, Issue> {
    let at = tree.at(node.id);
    let Kind::Ident(name) = &node.kind else { return Err(Issue::new(at, fault)) };
    if [ACCUMULATOR, OLD_ACCUMULATOR].contains(&name.as_str()) {
        return Err(Issue::new(at, "iteration variable overwrites accumulator variable"));
    }
    Ok(name.clone())
}

const SIMPLE: &str = "argument must be a simple name";
const IDENTIFIER: &str = "argument is not an identifier";

/// The one or two iteration variables of a comprehension.
struct Variables {
    first: String,
    second: Option<String>,
}

impl Variables {
    /// Removes the iteration variables from the front of `args`.
    fn split(tree: &Tree, args: &mut Vec<Node>, two: bool) -> Result<Self, Issue> {
        let first = args.remove(0);
        let first_name = name(tree, &first, SIMPLE)?;
        if !two {
            return Ok(Self { first: first_name, second: None });
        }
        let second = args.remove(0);
        let second_name = name(tree, &second, SIMPLE)?;
        if first_name == second_name {
            return Err(Issue::new(tree.at(second.id), format!("duplicate variable name: {second_name}")));
        }
        Ok(Self { first: first_name, second: Some(second_name) })
    }
}

/// The parts of a fold that differ between macros.
struct Parts {
    init: Node,
    condition: Node,
    step: Node,
    result: Node,
}

fn fold(tree: &mut Tree, at: u32, range: Node, variables: Variables, parts: Parts) -> Result<Node, Issue> {
    let Parts { init, condition, step, result } = parts;
    let Variables { first: variable, second } = variables;
    let accumulator = ACCUMULATOR.to_owned();
    let fold = Fold { range, variable, second, accumulator, init, condition, step, result, bind: false };
    tree.node(at, Kind::Fold(Box::new(fold)))
}

fn accumulator(tree: &mut Tree, at: u32) -> Result<Node, Issue> {
    tree.ident(at, ACCUMULATOR)
}

fn has(tree: &mut Tree, at: u32, _: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    let [argument] = take(args);
    let argument_at = tree.at(argument.id);
    match argument.kind {
        Kind::Select { operand, field, present: false } => {
            tree.node(at, Kind::Select { operand, field, present: true })
        }
        _ => Err(Issue::new(argument_at, "invalid argument to has() macro")),
    }
}

fn all(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    expand_quantifier(tree, at, range(target), args, true)
}

fn exists(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    expand_quantifier(tree, at, range(target), args, false)
}

/// Expands `all`, or `exists` if `all` is false. The fold stops at the first decisive predicate result.
fn expand_quantifier(
    tree: &mut Tree,
    at: u32,
    range: Node,
    mut args: Vec<Node>,
    all: bool,
) -> Result<Node, Issue> {
    let two = args.len() == 3;
    let variables = Variables::split(tree, &mut args, two)?;
    let [predicate] = take(args);
    let mut undecided = accumulator(tree, at)?;
    if !all {
        undecided = tree.call(at, "!_", vec![undecided])?;
    }
    let so_far = accumulator(tree, at)?;
    let parts = Parts {
        init: tree.literal(at, Literal::Bool(all))?,
        condition: tree.call(at, "@not_strictly_false", vec![undecided])?,
        step: tree.call(at, if all { "_&&_" } else { "_||_" }, vec![so_far, predicate])?,
        result: accumulator(tree, at)?,
    };
    fold(tree, at, range, variables, parts)
}

fn exists_one(tree: &mut Tree, at: u32, target: Option<Node>, mut args: Vec<Node>) -> Result<Node, Issue> {
    let two = args.len() == 3;
    let variables = Variables::split(tree, &mut args, two)?;
    let [predicate] = take(args);
    let one = tree.literal(at, Literal::Int(1))?;
    let so_far = accumulator(tree, at)?;
    let more = tree.call(at, "_+_", vec![so_far, one])?;
    let same = accumulator(tree, at)?;
    let one = tree.literal(at, Literal::Int(1))?;
    let count = accumulator(tree, at)?;
    let parts = Parts {
        init: tree.literal(at, Literal::Int(0))?,
        condition: tree.literal(at, Literal::Bool(true))?,
        step: tree.call(at, "_?_:_", vec![predicate, more, same])?,
        result: tree.call(at, "_==_", vec![count, one])?,
    };
    fold(tree, at, range(target), variables, parts)
}

/// Creates a fold that builds a list or map, applying `step` only to elements that pass `filter`.
fn build(
    tree: &mut Tree,
    at: u32,
    range: Node,
    variables: Variables,
    empty: Kind,
    (filter, step): (Option<Node>, Node),
) -> Result<Node, Issue> {
    let step = match filter {
        None => step,
        Some(filter) => {
            let same = accumulator(tree, at)?;
            tree.call(at, "_?_:_", vec![filter, step, same])?
        }
    };
    let parts = Parts {
        init: tree.node(at, empty)?,
        condition: tree.literal(at, Literal::Bool(true))?,
        step,
        result: accumulator(tree, at)?,
    };
    fold(tree, at, range, variables, parts)
}

fn empty_list() -> Kind {
    Kind::List { elements: Vec::new(), optional: Vec::new() }
}

/// Builds `accumulator + [element]`.
fn append(tree: &mut Tree, at: u32, element: Node) -> Result<Node, Issue> {
    let so_far = accumulator(tree, at)?;
    let list = tree.node(at, Kind::List { elements: vec![element], optional: Vec::new() })?;
    tree.call(at, "_+_", vec![so_far, list])
}

fn map(tree: &mut Tree, at: u32, target: Option<Node>, mut args: Vec<Node>) -> Result<Node, Issue> {
    let first = name(tree, &args.remove(0), IDENTIFIER)?;
    let transform = args.pop().expect("the argument count was checked");
    let step = append(tree, at, transform)?;
    let variables = Variables { first, second: None };
    build(tree, at, range(target), variables, empty_list(), (args.pop(), step))
}

fn filter(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    let [variable, predicate] = take(args);
    let first = name(tree, &variable, IDENTIFIER)?;
    let step = append(tree, at, variable)?;
    let variables = Variables { first, second: None };
    build(tree, at, range(target), variables, empty_list(), (Some(predicate), step))
}

fn transform_list(
    tree: &mut Tree,
    at: u32,
    target: Option<Node>,
    mut args: Vec<Node>,
) -> Result<Node, Issue> {
    let variables = Variables::split(tree, &mut args, true)?;
    let transform = args.pop().expect("the argument count was checked");
    let step = append(tree, at, transform)?;
    build(tree, at, range(target), variables, empty_list(), (args.pop(), step))
}

fn transform_map(tree: &mut Tree, at: u32, target: Option<Node>, mut args: Vec<Node>) -> Result<Node, Issue> {
    let variables = Variables::split(tree, &mut args, true)?;
    let transform = args.pop().expect("the argument count was checked");
    let so_far = accumulator(tree, at)?;
    let key = tree.ident(at, &variables.first)?;
    let step = tree.call(at, "cel.@mapInsert", vec![so_far, key, transform])?;
    build(tree, at, range(target), variables, Kind::Map(Vec::new()), (args.pop(), step))
}

fn transform_map_entry(
    tree: &mut Tree,
    at: u32,
    target: Option<Node>,
    mut args: Vec<Node>,
) -> Result<Node, Issue> {
    let variables = Variables::split(tree, &mut args, true)?;
    let transform = args.pop().expect("the argument count was checked");
    let so_far = accumulator(tree, at)?;
    let step = tree.call(at, "cel.@mapInsert", vec![so_far, transform])?;
    build(tree, at, range(target), variables, Kind::Map(Vec::new()), (args.pop(), step))
}

/// Builds a node that evaluates `result` with `variable` bound to `value`.
fn with(tree: &mut Tree, at: u32, variable: String, value: Node, result: Node) -> Result<Node, Issue> {
    let fold = Fold {
        range: tree.node(at, empty_list())?,
        variable: UNUSED.to_owned(),
        second: None,
        init: value,
        condition: tree.literal(at, Literal::Bool(false))?,
        step: tree.ident(at, &variable)?,
        accumulator: variable,
        result,
        bind: true,
    };
    tree.node(at, Kind::Fold(Box::new(fold)))
}

fn bound(tree: &mut Tree, at: u32, args: Vec<Node>) -> Result<Node, Issue> {
    let [variable, value, result] = take(args);
    let Kind::Ident(variable) = variable.kind else {
        return Err(Issue::new(tree.at(variable.id), "cel.bind() variable names must be simple identifiers"));
    };
    with(tree, at, variable, value, result)
}

fn opt_map(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    optional(tree, at, range(target), args, "optMap")
}

fn opt_flat_map(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    optional(tree, at, range(target), args, "optFlatMap")
}

/// Expands to `target.hasValue() ? <result with the value> : optional.none()`.
fn optional(tree: &mut Tree, at: u32, target: Node, args: Vec<Node>, function: &str) -> Result<Node, Issue> {
    let [variable, result] = take(args);
    let Kind::Ident(variable) = variable.kind else {
        let message = format!("{function}() variable name must be a simple identifier");
        return Err(Issue::new(tree.at(variable.id), message));
    };
    let again = tree.copy(&target)?;
    let value = tree.member(at, "value", again, Vec::new())?;
    let mut result = with(tree, at, variable, value, result)?;
    if function == "optMap" {
        result = tree.call(at, "optional.of", vec![result])?;
    }
    let condition = tree.member(at, "hasValue", target, Vec::new())?;
    let none = tree.call(at, "optional.none", Vec::new())?;
    tree.call(at, "_?_:_", vec![condition, result, none])
}

fn sort_by(tree: &mut Tree, at: u32, target: Option<Node>, args: Vec<Node>) -> Result<Node, Issue> {
    const INPUT: &str = "@__sortBy_input__";
    let target = range(target);
    if matches!(target.kind, Kind::Literal(_) | Kind::Map(_) | Kind::Record { .. }) {
        let message =
            "sortBy can only be applied to a list, identifier, comprehension, call or select expression";
        return Err(Issue::new(tree.at(target.id), message));
    }
    let input = tree.ident(at, INPUT)?;
    let keys = map(tree, at, Some(input), args)?;
    let input = tree.ident(at, INPUT)?;
    let sorted = tree.member(at, "@sortByAssociatedKeys", input, vec![keys])?;
    with(tree, at, INPUT.to_owned(), target, sorted)
}
