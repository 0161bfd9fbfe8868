//! Device selectors for DeviceClasses and ResourceClaims: CEL expressions over the variable `device`.
//!
//! Attributes and capacities are grouped by domain: `device.attributes["gpu.example.com"].model`. An
//! unqualified name belongs to the driver's domain. An unknown domain yields an empty map, so `has()` works
//! on any device.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::quantity::Quantity;

use crate::limits::CALL_COST_MAX;
use crate::notation::semver;
use crate::types::{ANY, Form, Schema};
use crate::value::{Failure, Map, Opaque, Value};
use crate::{Bindings, Budget, CompileError, Environment, EvaluationError, Expression, Type};

/// Maximum combined attributes and capacities per device, as upstream. Used for cost estimation.
pub const ENTRIES_MAX: usize = 32;
/// Maximum length of a driver name, as upstream.
pub const DRIVER_BYTES_MAX: usize = 63;
/// Maximum length of a string or version attribute, as upstream.
pub const VALUE_BYTES_MAX: usize = 64;

/// The value of an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attribute<'a> {
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A string.
    String(&'a str),
    /// A semantic version.
    Version(&'a str),
}

/// The device properties available to a selector.
#[derive(Clone, Debug, Default)]
pub struct Device<'a> {
    /// The name of the device's driver.
    pub driver: &'a str,
    /// Whether several requests may share the device.
    pub allows_multiple_allocations: bool,
    /// The attributes, by name with an optional domain prefix.
    pub attributes: Vec<(&'a str, Attribute<'a>)>,
    /// The capacities, by name with an optional domain prefix.
    pub capacity: Vec<(&'a str, Quantity)>,
}

/// A compiled selector.
#[derive(Debug)]
pub struct Selector(Expression);

impl Selector {
    /// Compiles a selector. The result type must be `bool` or `any`, because attribute types are known only
    /// at runtime.
    pub fn compile(text: &str) -> Result<Self, CompileError> {
        let mut environment = Environment::new().with_bind().variable("device", device_type());
        // Unlike rules and policies, selectors are written by tenants.
        environment.small_patterns = true;
        let expression = Expression::compile(text, &environment, &Type::Dyn)?;
        match expression.result_type() {
            Type::Bool | Type::Named(ANY) => Ok(Self(expression)),
            other => {
                Err(CompileError::ResultType { wanted: format!("bool or the unknown type, not {other}") })
            }
        }
    }

    /// Whether the estimated cost exceeds the per-evaluation limit.
    pub fn is_too_complex(&self) -> bool {
        self.0.cost() > CALL_COST_MAX
    }

    /// The cost of compiling the constant regular expressions, in the units of [`api::pattern::Budget`].
    pub fn pattern_cost(&self) -> usize {
        self.0.pattern_cost
    }

    /// Evaluates the selector for a device. Fails if the result is not a boolean.
    pub fn matches(&self, device: &Device<'_>, budget: &mut Budget) -> Result<bool, EvaluationError> {
        let attributes = device.attributes.iter().map(|(name, value)| (*name, attribute(*value)));
        let capacity = device
            .capacity
            .iter()
            .map(|(name, amount)| (*name, Ok(Value::Opaque(Opaque::Quantity(*amount)))));
        let fields = [
            ("driver", Value::text(device.driver)),
            ("allowMultipleAllocations", Value::Bool(device.allows_multiple_allocations)),
            ("attributes", by_domain(device.driver, attributes)),
            ("capacity", by_domain(device.driver, capacity)),
        ];
        let bindings =
            Bindings::new().fields("device", fields.map(|(name, value)| (name.to_owned(), Ok(value))));
        let result = self.0.evaluate(&bindings, budget)?;
        result.as_bool().ok_or_else(|| {
            let found = result.type_name();
            EvaluationError::Failed(format!("CEL result of type {found} could not be converted to bool"))
        })
    }
}

/// Whether `text` is a valid value for a version attribute.
pub fn is_version(text: &str) -> bool {
    semver::parse(text).is_ok()
}

fn attribute(attribute: Attribute<'_>) -> Result<Value<'static>, Failure> {
    Ok(match attribute {
        Attribute::Bool(value) => Value::Bool(value),
        Attribute::Int(value) => Value::Int(value),
        Attribute::String(text) => Value::text(text),
        Attribute::Version(text) => {
            Value::Opaque(Opaque::Semver(Arc::new(semver::parse(text).map_err(Failure::message)?)))
        }
    })
}

fn by_domain<'a>(
    driver: &'a str,
    entries: impl Iterator<Item = (&'a str, Result<Value<'static>, Failure>)>,
) -> Value<'static> {
    let mut domains: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, value) in entries {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().push((name.to_owned(), value));
    }
    let domains =
        domains.into_iter().map(|(domain, entries)| (domain.to_owned(), Map::Evaluated(Arc::new(entries))));
    Value::Map(Map::Domains(Arc::new(domains.collect())))
}

fn device_type() -> Type {
    let sized =
        |form, size: usize| Arc::new(Schema { form, nullable: false, size_max: size as u64, bytes_min: 1 });
    let map = |values| sized(Form::Map { values }, ENTRIES_MAX);
    let fields = [
        ("driver", sized(Form::Text, DRIVER_BYTES_MAX)),
        ("allowMultipleAllocations", sized(Form::Boolean, 1)),
        ("attributes", map(map(sized(Form::Plain(Type::Named(ANY)), VALUE_BYTES_MAX)))),
        ("capacity", map(map(sized(Form::Plain(Type::Named("kubernetes.Quantity")), 1)))),
    ];
    Type::record("kubernetes.DRADevice", fields.map(|(name, of)| (name.to_owned(), Type::Schema(of))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluate(text: &str) -> Result<bool, String> {
        let device = Device {
            driver: "gpu.example.com",
            allows_multiple_allocations: false,
            attributes: vec![
                ("model", Attribute::String("a100")),
                ("healthy", Attribute::Bool(true)),
                ("firmware", Attribute::Version("1.10.0")),
                ("example.com/numa", Attribute::Int(1)),
            ],
            capacity: vec![("memory", "40Gi".parse().unwrap())],
        };
        let selector = Selector::compile(text).map_err(|why| why.to_string())?;
        assert!(!selector.is_too_complex(), "{text}");
        selector.matches(&device, &mut Budget::new(Budget::OBJECT)).map_err(|why| why.to_string())
    }

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        for (text, expect) in [
            ("device.driver == 'gpu.example.com' && !device.allowMultipleAllocations", true),
            ("device.attributes['gpu.example.com'].model.matches('^a[0-9]+$')", true),
            ("device.driver.matches('^.{1,253}$')", true),
            ("device.attributes['gpu.example.com'].healthy", true),
            ("device.attributes['gpu.example.com'].firmware.isGreaterThan(semver('1.9.0'))", true),
            ("device.attributes['example.com'].numa == 0", false),
            ("device.capacity['gpu.example.com'].memory.compareTo(quantity('32Gi')) >= 0", true),
            ("cel.bind(gpu, device.attributes['gpu.example.com'], gpu.healthy && gpu.model == 'a100')", true),
            ("has(device.attributes['other.com'].model)", false),
            ("device.attributes['other.com'].?healthy.orValue(false)", false),
            ("cel.bind(gpu, device.attributes['gpu.example.com'], gpu['healthy'])", true),
            ("device.driver == '' ? false : device.attributes['gpu.example.com'].healthy", true),
            ("device.attributes['example.com'].numa + 1 in [1, 2]", true),
            ("'other.com' in device.attributes", false),
            ("device.attributes.exists(domain, 'numa' in device.attributes[domain])", true),
        ] {
            assert_eq!(evaluate(text), Ok(expect), "{text}");
        }
    }

    #[test]
    fn invalid_selectors_report_errors() {
        for (text, part) in [
            ("dyn(true)", "must evaluate to bool or the unknown type, not dyn"),
            ("device.attributes['a.com'].b.all(c, c == 1)", "cannot be range of a comprehension"),
            ("device.drivr == ''", "undefined field 'drivr'"),
            ("device.driver", "must evaluate to bool or the unknown type, not string"),
            ("device.attributes['other.com'].model == 'a'", "no such key: model"),
            (
                "device.attributes['example.com'].numa",
                "CEL result of type int could not be converted to bool",
            ),
        ] {
            let why = evaluate(text).unwrap_err();
            assert!(why.contains(part), "{text}: {why}");
        }
        let nested =
            (0..5).fold("true".to_owned(), |inner, n| format!("device.attributes.all(d{n}, {inner})"));
        assert!(Selector::compile(&nested).unwrap().is_too_complex());
    }

    #[test]
    fn selectors_cannot_use_patterns_that_compile_slowly() {
        assert_eq!(evaluate("device.driver.matches('(?i)^GPU')"), Ok(true));
        Selector::compile(r"device.driver.matches(r'(?i)\p{Any}')").unwrap_err();
        Selector::compile(r"device.driver.find(r'(?i)\p{Any}') == ''").unwrap_err();
        let computed = evaluate(r"device.driver.matches(r'(?i)\p{Any}' + device.driver)");
        assert!(computed.unwrap_err().contains("expression too large"));
    }

    #[test]
    fn a_search_is_charged_for_the_size_of_its_pattern() {
        for (length, is_allowed) in [(64, true), (8000, false)] {
            let text = "a".repeat(length);
            for source in [
                format!("[1, 2].all(i, !matches('{text}', 'a[ab]{{999}}c'))"),
                format!("'{text}'.findAll('a*b|a').size() > 0"),
            ] {
                assert_eq!(evaluate(&source).is_ok(), is_allowed, "{length}");
            }
        }
    }

    #[test]
    fn computed_patterns_share_a_budget_across_devices() {
        let selector = Selector::compile(r"''.matches(r'(?i)\p{Any}' + device.driver) || true").unwrap();
        let mut budget = Budget::new(Budget::OBJECT);
        let results: Vec<_> = (0..200).map(|_| selector.matches(&Device::default(), &mut budget)).collect();
        assert_eq!((&results[0], &results[199]), (&Ok(true), &Err(EvaluationError::OutOfBudget)));
    }
}
