//! CEL as Kubernetes v1.36 uses it: rules of custom resources (`x-kubernetes-validations`), admission policies, match
//! conditions of webhooks.
//!
//! An expression comes from a user and runs within every write. So it is checked when it is written, in upstream's
//! words, and it ends in bounded time and memory, whatever it says.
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
//! let answer = rule.evaluate(&Bindings::new().json("self", &object), &mut budget)?;
//! assert_eq!(answer.as_bool(), Some(true));
//!
//! let wrong = Expression::compile("self.replicas == 'a'", &environment, &Type::Bool);
//! assert!(wrong.unwrap_err().to_string().contains("found no matching overload for '_==_' applied to '(int, string)'"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # How others use it
//!
//! - **Custom resources:** [`rules::Rules::compile`] when a definition is written, [`rules::Rules::check`] when an object
//!   is. Nothing else is needed.
//! - **Admission policies:** compile against [`Type::Dyn`] for `object`, `oldObject`, `params` and so on, because that is
//!   how upstream evaluates them. Compile a second time against [`Type::of_kind`] for the warnings in a policy's status.
//!   `variables` is a [`Type::record`], whose values [`Bindings::fields`] takes as they were answered;
//!   [`Expression::reads`] tells which of them an expression needs.
//! - **Devices:** [`devices::Selector`].
//! - **Mutations:** [`Environment::with_mutations`], with [`Type::apply_configuration`] or a list of
//!   [`Type::JSON_PATCH`] as the answer.
//!
//! # Promises
//!
//! 1. No text makes the compiler or an evaluation overflow a stack of 2 MiB: trees, types and values have a largest depth.
//! 2. An evaluation ends when it has cost 1,000,000 units, as upstream's does, or when it has built or compared more bytes
//!    than [the limits](https://kubernetes.io/docs/reference/using-api/cel/#resource-constraints) can mean.
//! 3. Costs are upstream's, estimated and counted: they decide which definitions a cluster accepts.
//!
//! # What is different from upstream
//!
//! Syntax faults name the same place, but not always the same expected tokens: upstream's come from a parser generator.
//! The order of maps is that of their keys; upstream's is random.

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
