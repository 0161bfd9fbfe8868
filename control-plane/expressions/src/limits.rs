//! This crate's limits, with their units and rationale. Most match upstream, because they determine which
//! rules a cluster accepts.

/// Maximum length of an expression in code points, as upstream.
pub const CODE_POINTS_MAX: usize = 100_000;
/// Maximum nesting depth after macro expansion. Upstream also allows 250, but before expansion. All passes
/// recurse over the tree and must fit in a 2 MiB stack in debug builds.
pub const DEPTH_MAX: u16 = 250;
/// Maximum number of syntax tree nodes after macro expansion. In `a.optMap(..).optMap(..)`, each call doubles
/// the size of the tree.
pub const NODES_MAX: usize = 200_000;
/// Maximum errors reported per expression, as upstream.
pub const ISSUES_MAX: usize = 100;
/// Maximum length in code points of a source line quoted in an error, as upstream.
pub const QUOTED_LINE_MAX: usize = 16_384;

/// Maximum number of components in one inferred type. A type can double in size with each nested
/// comprehension. Values whose type exceeds the limit are checked at runtime instead.
pub const TYPE_WEIGHT_MAX: u32 = 1_000;
/// Maximum nesting depth of a type. Only adversarial expressions exceed it.
pub const TYPE_DEPTH_MAX: u16 = 200;
/// Maximum number of type inference steps per expression. This many steps take a fraction of a second.
pub const INFERENCE_STEPS_MAX: u32 = 4_000_000;

/// Maximum cost of one evaluation, as upstream: about 0.1 s.
pub const CALL_COST_MAX: u64 = 1_000_000;
/// Maximum number of bytes that one evaluation may build or compare. The Kubernetes cost model charges a list
/// by its number of elements, even if they are long strings, so the cost limit alone bounds neither time nor
/// memory. A realistic rule on the largest object (3 MiB) stays far below this limit.
pub const WORK_MAX: u64 = 128 * 1024 * 1024;
/// Work charged against [`WORK_MAX`] for each evaluation step. This bounds loops of constants and branches,
/// which cost nothing in the Kubernetes cost model.
pub const STEP_WORK: usize = 8;
/// Maximum length of a timestamp or duration field. A limit is needed because parsing these fields costs
/// nothing in the Kubernetes cost model. Realistic values have at most 40 bytes.
pub const TIME_BYTES_MAX: usize = 1024;
/// Maximum nesting depth of lists, maps and optionals built by an expression.
pub const VALUE_DEPTH_MAX: u16 = 250;
/// Maximum constant regular expressions per expression.
pub const PATTERNS_MAX: usize = 64;
/// Maximum compiled size of a computed regular expression, enough for dozens of repetitions of a Unicode class.
/// The limit on parsing a pattern, constant or computed, is derived from it.
pub const PATTERN_BYTES_MAX: usize = 2 << 20;
/// Like [`PATTERN_BYTES_MAX`], for device selectors, which tenants write.
pub const SMALL_PATTERN_BYTES_MAX: usize = 128 << 10;
/// Maximum compiled size of a constant regular expression, the same as for a `pattern` in a CRD schema.
/// `[\p{L}\p{N}]{1,256}` takes 13 MB.
pub const CONSTANT_PATTERN_BYTES_MAX: usize = 32 << 20;
/// Like [`CONSTANT_PATTERN_BYTES_MAX`], for device selectors. It fits `.{1,253}`, and attributes are shorter.
pub const SMALL_CONSTANT_PATTERN_BYTES_MAX: usize = 512 << 10;
/// Maximum compilation cost of an expression's constant patterns, or of the patterns computed under one
/// [`Budget`](crate::Budget). It allows thousands of typical patterns. See [`api::pattern::Budget`].
pub const PATTERNS_COST_MAX: usize = 64 << 20;
/// Maximum compilation cost of the patterns that one evaluation computes: hundreds of typical ones.
pub const CALL_PATTERNS_COST_MAX: usize = 16 << 20;
/// In a device selector, searching one byte of text costs a unit for this many bytes of automaton.
pub const SEARCH_BYTES_PER_COST: usize = 256;
/// Maximum runtime-compiled regular expressions cached per evaluation.
pub const REGEX_CACHE_MAX: usize = 32;

/// Maximum estimated cost of one CRD validation rule, as upstream.
pub const RULE_COST_MAX: u64 = 10_000_000;
/// Maximum total estimated cost of a CRD schema's rules, as upstream.
pub const SCHEMA_COST_MAX: u64 = 100_000_000;
/// Maximum rules reported when a schema exceeds its cost limit, as upstream.
pub const EXPENSIVE_RULES_MAX: usize = 4;
/// The maximum request size. As upstream, cost estimation derives from it the size of values whose schema
/// declares no limit.
pub const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// Maximum size of a `messageExpression` result, as upstream.
pub const MESSAGE_BYTES_MAX: usize = 5 * 1024;
/// Maximum schema nesting depth. The API server rejects deeper schemas earlier.
pub const SCHEMA_DEPTH_MAX: usize = 128;
