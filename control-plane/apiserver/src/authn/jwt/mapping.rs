//! Claim mappings.
//!
//! Maps token claims to a user, without I/O. Expressions are compiled when the configuration is loaded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::status::Cause;
use expressions::{Bindings, Budget, Environment, Expression, Type};
use registry::Caller;
use serde_json::{Value, json};

use super::{
    Claims,
    config::{ClaimMappings, ClaimRule, Source, UserRule},
    error::MappingError,
};
use crate::authn::{CREDENTIAL_ID, Identity};

/// The source of a mapped value.
enum From {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

/// A validation expression and its failure message.
struct Rule {
    expression: Expression,
    text: String,
    message: String,
}

/// The compiled claim mappings and validation rules of an issuer.
pub struct Mapping {
    username: Option<From>,
    groups: Option<From>,
    uid: Option<From>,
    extra: Vec<(String, Expression)>,
    required: Vec<(String, String)>,
    of_claims: Vec<Rule>,
    of_user: Vec<Rule>,
}

/// Compiles expressions and collects validation errors.
pub struct Compiler<'a> {
    path: &'a str,
    faults: &'a mut Vec<Cause>,
    claims: Environment,
    user: Environment,
}

impl<'a> Compiler<'a> {
    /// Creates a compiler that reports errors under the field path `path`.
    pub fn new(path: &'a str, faults: &'a mut Vec<Cause>) -> Self {
        let text = json!({"type": "string"});
        let texts = json!({"type": "array", "items": text});
        let user = json!({"type": "object", "properties": {
            "username": text, "uid": text, "groups": texts, "extra": {"type": "object", "additionalProperties": texts},
        }});
        let user = Type::of_schema(&user, false).expect("an object schema has a CEL type");
        Self {
            path,
            faults,
            claims: Environment::new()
                .with_escaped_keys()
                .variable("claims", Type::map(Type::String, Type::Dyn)),
            user: Environment::new().with_escaped_keys().variable("user", user),
        }
    }

    fn refuse(&mut self, field: &str, value: &str, why: &str) {
        self.faults.push(Cause::invalid(format!("{}.{field}", self.path), &json!(value), why));
    }

    fn require(&mut self, field: &str, why: &str) {
        self.faults.push(Cause::required(format!("{}.{field}", self.path), why));
    }

    fn duplicate(&mut self, field: &str, value: &str) {
        self.faults.push(Cause::duplicate(format!("{}.{field}", self.path), &json!(value)));
    }

    fn compile(&mut self, of_user: bool, text: &str, wanted: &Type, field: &str) -> Option<Expression> {
        let environment = if of_user { &self.user } else { &self.claims };
        match Expression::compile(text, environment, wanted) {
            Ok(expression) => Some(expression),
            Err(why) => {
                self.refuse(field, text, &why.to_string());
                None
            }
        }
    }

    fn source(&mut self, source: Source, field: &str, is_required: bool) -> Option<From> {
        match (source.claim.is_empty(), source.expression.is_empty()) {
            (false, false) => self.refuse(field, "", "claim and expression can't both be set"),
            (true, true) if is_required => self.require(field, "claim or expression is required"),
            (true, true) => {}
            (true, false) => {
                if source.prefix.is_some() {
                    self.refuse(&format!("{field}.prefix"), "", "prefix can't be set when expression is set");
                }
                let compiled =
                    self.compile(false, &source.expression, &Type::Dyn, &format!("{field}.expression"));
                return compiled.map(From::Expression);
            }
            (false, true) => {
                // Without a prefix, anyone who controls the JWT claim can impersonate any user. The `prefix`
                // field is therefore required, and must be set to an empty string to opt out.
                if source.prefix.is_none() && field != "claimMappings.uid" {
                    self.require(&format!("{field}.prefix"), "prefix is required when claim is set. It can be set to an empty string to disable prefixing");
                }
                return Some(From::Claim { name: source.claim, prefix: source.prefix.unwrap_or_default() });
            }
        }
        None
    }
}

impl Mapping {
    /// Compiles the claim mappings and validation rules of an issuer.
    pub fn compile(
        mappings: ClaimMappings,
        of_claims: Vec<ClaimRule>,
        of_user: Vec<UserRule>,
        compiler: &mut Compiler<'_>,
    ) -> Self {
        let (required, of_claims) = claim_rules(of_claims, compiler);
        let username = compiler.source(mappings.username, "claimMappings.username", true);
        let groups = compiler.source(mappings.groups, "claimMappings.groups", false);
        let uid = compiler.source(mappings.uid, "claimMappings.uid", false);
        let mut extra: Vec<(String, Expression)> = Vec::new();
        for (at, one) in mappings.extra.into_iter().enumerate() {
            let field = format!("claimMappings.extra[{at}]");
            check_key(&one.key, &format!("{field}.key"), compiler);
            if extra.iter().any(|(known, _)| *known == one.key) {
                compiler.duplicate(&format!("{field}.key"), &one.key);
            }
            if one.value_expression.is_empty() {
                compiler.require(&format!("{field}.valueExpression"), "");
                continue;
            }
            let compiled = compiler.compile(
                false,
                &one.value_expression,
                &Type::Dyn,
                &format!("{field}.valueExpression"),
            );
            extra.extend(compiled.map(|expression| (one.key, expression)));
        }
        let mapping = Self {
            username,
            groups,
            uid,
            extra,
            required,
            of_claims,
            of_user: user_rules(of_user, compiler),
        };
        if mapping.trusts_unverified_addresses() {
            compiler.refuse("claimMappings.username.expression", "", "claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression");
        }
        mapping
    }

    /// Whether the username expression uses `claims.email` while no expression checks
    /// `claims.email_verified`.
    fn trusts_unverified_addresses(&self) -> bool {
        let Some(From::Expression(username)) = &self.username else { return false };
        let mut all = self.extra.iter().map(|(_, expression)| expression);
        let mut rules = self.of_claims.iter().map(|rule| &rule.expression);
        let verifies = |expression: &Expression| expression.reads("claims.email_verified");
        username.reads("claims.email") && !verifies(username) && !all.any(verifies) && !rules.any(verifies)
    }

    /// Returns the name of the claim that holds the groups, unless an expression computes them.
    pub(super) fn groups_claim(&self) -> Option<&str> {
        match self.groups.as_ref()? {
            From::Claim { name, .. } => Some(name),
            From::Expression(_) => None,
        }
    }

    /// Validates the claims and maps them to a user.
    pub(crate) fn identity(&self, claims: Claims) -> Result<Identity, MappingError> {
        let id = claims.get("jti").and_then(Value::as_str).filter(|id| !id.is_empty());
        let id = id.map(|id| format!("JTI={id}"));
        let mut claims = Value::Object(claims);
        convert_to_doubles(&mut claims);
        let mut extra = BTreeMap::new();
        extra.extend(id.map(|id| (CREDENTIAL_ID.to_owned(), vec![id])));
        let user = self.username(&claims)?;
        let groups = match &self.groups {
            Some(from) => {
                let is_claim = matches!(from, From::Claim { .. });
                texts(&value(from, &claims, "groups", false)?, prefix(from), "group", is_claim)?
            }
            None => Vec::new(),
        };
        let uid = match &self.uid {
            Some(from) => match value(from, &claims, "uid", true)? {
                Value::Null if matches!(from, From::Claim { .. }) => String::new(),
                uid => text(&uid, "uid")?,
            },
            None => String::new(),
        };
        for (key, expression) in &self.extra {
            let values = texts(&evaluate(expression, "claims", &claims, "extra")?, "", "extra", false)?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }
        self.check_required(&claims)?;
        check_rules(&self.of_claims, "claims", &claims, "claim validation expression")?;
        let presented = json!({"username": user, "uid": uid, "groups": groups, "extra": extra});
        check_rules(&self.of_user, "user", &presented, "user info validation rule")?;
        if let Some(name) = groups.iter().chain([&user]).find(|name| api::identity::is_reserved(name)) {
            return Err(MappingError::Reserved(name.clone()));
        }
        let caller = Caller { user, uid, groups, extra, ..Caller::default() };
        Ok(Identity { caller }.authenticated())
    }

    fn username(&self, claims: &Value) -> Result<String, MappingError> {
        let from = self.username.as_ref().ok_or(MappingError::NoUsername)?;
        let name = text(&value(from, claims, "username", true)?, "username")?;
        if let From::Claim { name: claim, .. } = from
            && claim == "email"
            && claims.get("email_verified").is_some_and(|verified| *verified != Value::Bool(true))
        {
            return Err(MappingError::UnverifiedEmail);
        }
        if name.is_empty() && matches!(from, From::Expression(_)) {
            return Err(MappingError::EmptyUsername);
        }
        Ok(format!("{}{name}", prefix(from)))
    }

    fn check_required(&self, claims: &Value) -> Result<(), MappingError> {
        for (claim, wanted) in &self.required {
            let Some(found) = claims.get(claim) else {
                return Err(MappingError::RequiredMissing(claim.clone()));
            };
            if found.as_str() != Some(wanted) {
                return Err(MappingError::RequiredDiffers {
                    claim: claim.clone(),
                    found: found.to_string(),
                    wanted: wanted.clone(),
                });
            }
        }
        Ok(())
    }
}

/// Upstream's expressions see every number in a claim as a double, as in `claims.exp - 60.0`.
fn convert_to_doubles(value: &mut Value) {
    match value {
        Value::Number(number) => *value = number.as_f64().into(),
        Value::Array(items) => items.iter_mut().for_each(convert_to_doubles),
        Value::Object(fields) => fields.values_mut().for_each(convert_to_doubles),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

fn prefix(from: &From) -> &str {
    match from {
        From::Claim { prefix, .. } => prefix,
        From::Expression(_) => "",
    }
}

fn value(from: &From, claims: &Value, what: &'static str, is_required: bool) -> Result<Value, MappingError> {
    match from {
        From::Expression(expression) => evaluate(expression, "claims", claims, what),
        From::Claim { name, .. } => match claims.get(name) {
            None if is_required => Err(MappingError::Missing { what, claim: name.clone() }),
            found => Ok(found.cloned().unwrap_or_default()),
        },
    }
}

fn evaluate(
    expression: &Expression,
    name: &str,
    of: &Value,
    what: &'static str,
) -> Result<Value, MappingError> {
    let result = expression.evaluate(&Bindings::new().json(name, of), &mut Budget::new(Budget::OBJECT));
    let result = result.and_then(|result| result.to_json());
    result.map_err(|why| MappingError::Expression { what, cause: Arc::new(why) })
}

fn text(value: &Value, what: &'static str) -> Result<String, MappingError> {
    value.as_str().map(str::to_owned).ok_or(MappingError::NotString(what))
}

/// Accepts a string or a list of strings, because some issuers send a single group as a string. As upstream,
/// a claim's empty and null items yield the bare prefix, while an expression's empty items are dropped.
fn texts(
    value: &Value,
    prefix: &str,
    what: &'static str,
    is_claim: bool,
) -> Result<Vec<String>, MappingError> {
    let all = match value {
        Value::Null => return Ok(Vec::new()),
        Value::String(_) => std::slice::from_ref(value),
        Value::Array(all) => all,
        _ => return Err(MappingError::NotStrings(what)),
    };
    let all: Option<Vec<&str>> =
        all.iter().map(|one| if is_claim && one.is_null() { Some("") } else { one.as_str() }).collect();
    let all = all.ok_or(MappingError::NotStrings(what))?;
    Ok(all
        .into_iter()
        .filter(|one| is_claim || !one.is_empty())
        .map(|one| format!("{prefix}{one}"))
        .collect())
}

fn check_rules(rules: &[Rule], name: &str, of: &Value, what: &'static str) -> Result<(), MappingError> {
    for rule in rules {
        if evaluate(&rule.expression, name, of, what)? != Value::Bool(true) {
            let message = if rule.message.is_empty() {
                format!("validation expression '{}' failed", rule.text)
            } else {
                rule.message.clone()
            };
            return Err(MappingError::Rule { what, message });
        }
    }
    Ok(())
}

fn claim_rules(rules: Vec<ClaimRule>, compiler: &mut Compiler<'_>) -> (Vec<(String, String)>, Vec<Rule>) {
    let (mut required, mut compiled) = (Vec::new(), Vec::new());
    let mut seen = BTreeSet::new();
    for (at, rule) in rules.into_iter().enumerate() {
        let field = format!("claimValidationRules[{at}]");
        let text = format!("{}{}", rule.claim, rule.expression);
        match (rule.claim.is_empty(), rule.expression.is_empty()) {
            (false, false) => compiler.refuse(&field, &rule.claim, "claim and expression can't both be set"),
            (true, true) => compiler.require(&field, "claim or expression is required"),
            (is_expression, _) if !seen.insert((is_expression, text)) => {
                let name = if is_expression { "expression" } else { "claim" };
                compiler.duplicate(
                    &format!("{field}.{name}"),
                    if is_expression { &rule.expression } else { &rule.claim },
                );
            }
            (false, true) => {
                if !rule.message.is_empty() {
                    compiler.refuse(
                        &format!("{field}.message"),
                        &rule.message,
                        "may not be specified when claim is set",
                    );
                }
                required.push((rule.claim, rule.required_value));
            }
            (true, false) => {
                if !rule.required_value.is_empty() {
                    let why = "may not be specified when expression is set";
                    compiler.refuse(&format!("{field}.requiredValue"), &rule.required_value, why);
                }
                let expression =
                    compiler.compile(false, &rule.expression, &Type::Bool, &format!("{field}.expression"));
                compiled.extend(expression.map(|expression| Rule {
                    expression,
                    text: rule.expression,
                    message: rule.message,
                }));
            }
        }
    }
    (required, compiled)
}

fn user_rules(rules: Vec<UserRule>, compiler: &mut Compiler<'_>) -> Vec<Rule> {
    let mut compiled: Vec<Rule> = Vec::new();
    for (at, rule) in rules.into_iter().enumerate() {
        let field = format!("userValidationRules[{at}].expression");
        if rule.expression.is_empty() {
            compiler.require(&field, "");
            continue;
        }
        if compiled.iter().any(|known| known.text == rule.expression) {
            compiler.duplicate(&field, &rule.expression);
            continue;
        }
        let expression = compiler.compile(true, &rule.expression, &Type::Bool, &field);
        compiled.extend(expression.map(|expression| Rule {
            expression,
            text: rule.expression,
            message: rule.message,
        }));
    }
    compiled
}

fn check_key(key: &str, field: &str, compiler: &mut Compiler<'_>) {
    let (domain, path) = key.split_once('/').unwrap_or((key, ""));
    if key.is_empty() {
        compiler.require(field, "");
    } else if path.is_empty() || !api::names::is_dns_subdomain(domain) {
        compiler.refuse(field, key, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    }
    if key != key.to_lowercase() {
        compiler.refuse(field, key, "must be lowercase");
    }
    if ["kubernetes.io", "k8s.io"].iter().any(|own| domain == *own || domain.ends_with(&format!(".{own}"))) {
        compiler.refuse(
            field,
            key,
            "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use",
        );
    }
}
