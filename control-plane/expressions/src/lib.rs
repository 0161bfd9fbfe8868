//! CEL as used in Kubernetes v1.36: custom resource validation rules (`x-kubernetes-validations`), admission
//! policies and webhook match conditions.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! Expressions are user input and run on every write. They are therefore type-checked up front, and always
//! evaluate in bounded time and memory. Type errors have the same messages as in Kubernetes.
//!
//! ```text
//! text --syntax--> tree --check--> types --cost--> estimate
//!                                    \--plan--> steps --evaluate(bindings, budget)--> value
//! ```
//!
//! ```
//! use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};
//! use serde_json::json;
//!
//! let schema = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
//! let of = Type::of_schema(&schema, true).expect("expressions can see objects");
//! let environment = Environment::new().variable("self", of);
//! let rule = Expression::compile("self.replicas <= 10", &environment, &Type::Bool)?;
//!
//! let object = json!({"replicas": 3});
//! let mut budget = Budget::new(Budget::OBJECT);
//! let result = rule.evaluate(&Bindings::new().json("self", &object), &mut budget)?;
//! assert_eq!(result.as_bool(), Some(true));
//!
//! let wrong = Expression::compile("self.replicas == 'a'", &environment, &Type::Bool);
//! assert!(wrong.unwrap_err().to_string().contains("found no matching overload for '_==_' applied to '(int, string)'"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Usage
//!
//! - **Custom resources:** call [`rules::Rules::compile`] when a CRD is written, and [`rules::Rules::check`]
//!   when an object is written.
//! - **Admission policies:** declare `object`, `oldObject`, `params` and so on as [`Type::Dyn`], as upstream
//!   does for evaluation. Compile a second time against [`Type::of_kind`] for the warnings in a policy's
//!   status. Declare `variables` as a [`Type::record`] and bind the evaluation results with
//!   [`Bindings::fields`]; [`Expression::reads`] reports which of them an expression needs.
//! - **Devices:** [`devices::Selector`].
//! - **Mutations:** [`Environment::with_mutations`], with [`Type::apply_configuration`] or a list of
//!   [`Type::JSON_PATCH`] as the result type.
//!
//! # Guarantees
//!
//! 1. No input overflows a 2 MiB stack during compilation or evaluation: syntax trees, types and values have
//!    a maximum depth.
//! 2. Evaluation aborts at a cost of 1,000,000 units, as upstream, or after building or comparing more bytes
//!    than [the cost limits](https://kubernetes.io/docs/reference/using-api/cel/#resource-constraints) are
//!    meant to allow.
//! 3. Estimated and runtime costs match upstream, because they determine which CRDs a cluster accepts.
//!
//! # Differences from upstream
//!
//! Syntax errors report the same position, but not always the same expected tokens, because upstream uses a
//! generated parser. Maps iterate in key order, whereas upstream's order is random.

mod authorizer;
mod bindings;
mod check;
mod cost;
pub mod devices;
mod environment;
mod expression;
mod library;
mod limits;
mod notation;
mod plan;
pub mod rules;
mod syntax;
mod types;
mod value;

pub use authorizer::{Authorizer, Check, Decision};
pub use bindings::Bindings;
pub use environment::Environment;
pub use expression::{Budget, CompileError, EvaluationError, Expression};
pub use types::Type;
pub use value::Value;
