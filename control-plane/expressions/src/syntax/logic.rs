//! Long chains of `&&` and `||` become balanced trees, so that they do not nest deeply.

use super::source::Issue;
use super::tree::{Node, Tree};

/// The operands of a chain of `&&` or `||`, and the source positions of its operators.
pub(super) struct Chain {
    pub function: &'static str,
    pub terms: Vec<Node>,
    pub operators: Vec<u32>,
}

impl Chain {
    pub fn into_node(self, tree: &mut Tree) -> Result<Node, Issue> {
        let mut terms: Vec<Option<Node>> = self.terms.into_iter().map(Some).collect();
        balance(tree, self.function, &mut terms, &self.operators)
    }
}

/// Builds a balanced tree with logarithmic recursion depth. `terms` has one more element than `operators`.
fn balance(
    tree: &mut Tree,
    function: &str,
    terms: &mut [Option<Node>],
    operators: &[u32],
) -> Result<Node, Issue> {
    if operators.is_empty() {
        return Ok(terms[0].take().expect("each term is taken once"));
    }
    let middle = operators.len() / 2;
    let (left, right) = terms.split_at_mut(middle + 1);
    let left = balance(tree, function, left, &operators[..middle])?;
    let right = balance(tree, function, right, &operators[middle + 1..])?;
    tree.call(operators[middle], function, vec![left, right])
}
