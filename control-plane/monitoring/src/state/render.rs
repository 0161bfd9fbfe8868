//! Renders the objects of one resource as metrics text, driven by a table of metric families.

use std::io;

use bytes::Bytes;
use prometheus_text::{Format, Kind, Labels, Page};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    gzip::{Blocks, Writer},
    limits::BATCH_OBJECTS,
};

/// The metric families of one resource.
pub(super) struct Table {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) resource: &'static str,
    /// The part of the metric names that follows `kube_`.
    pub(super) kind: &'static str,
    /// The label that holds the object's name.
    pub(super) label: &'static str,
    /// The name suffix and data source of each family.
    pub(super) families: &'static [(&'static str, Source)],
}

/// The data source of a metric family. Paths are dot-separated field names.
pub(super) enum Source {
    /// A number or a boolean; 0 if it is absent.
    Number(&'static str),
    /// A timestamp in Unix seconds. No series is emitted if it is absent.
    Time(&'static str),
    /// An info metric with value 1, whose labels are read from these field paths.
    Info(&'static [(&'static str, &'static str)]),
    /// One series per state, set to 1 if the field has that state. Holds the label, the path and the states.
    States(&'static str, &'static str, &'static [&'static str]),
    /// A help text and a function that computes the series.
    Computed(&'static str, fn(&Value, &mut Series<'_, '_>)),
}

/// Collects the series of one object.
pub(super) struct Series<'a, 'b> {
    family: &'a mut prometheus_text::Family<'b>,
    identity: &'a [(&'a str, &'a str)],
}

impl Series<'_, '_> {
    pub(super) fn add(&mut self, labels: Labels<'_>, value: f64) {
        self.family.value(&[self.identity, labels].concat(), value);
    }

    pub(super) fn flag(&mut self, labels: Labels<'_>, is: bool) {
        self.add(labels, f64::from(u8::from(is)));
    }
}

/// An object without its managed fields and annotations, which often make up most of its size.
#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
    #[serde(default)]
    spec: Value,
    #[serde(default)]
    status: Value,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: Value,
    name: Value,
    uid: Value,
    generation: Value,
    labels: Value,
    owner_references: Value,
    creation_timestamp: Value,
    deletion_timestamp: Value,
}

fn parse(json: &[u8]) -> Option<Value> {
    let Object { metadata, spec, status } = api::json::trusted::from_slice(json).ok()?;
    let parts = [("metadata", serde_json::to_value(metadata).ok()?), ("spec", spec), ("status", status)];
    Some(Value::Object(parts.into_iter().map(|(name, part)| (name.to_owned(), part)).collect::<Map<_, _>>()))
}

/// Renders and compresses all families. Skips objects that cannot be parsed (invariant C5).
pub(super) fn render_compressed(table: &Table, objects: impl Iterator<Item = Bytes>) -> io::Result<Blocks> {
    let mut encoders: Vec<_> = table.families.iter().map(|_| Writer::new()).collect();
    let (mut objects, mut is_first) = (objects.filter_map(|json| parse(&json)), true);
    loop {
        let batch: Vec<Value> = objects.by_ref().take(BATCH_OBJECTS).collect();
        for ((ending, source), encoder) in table.families.iter().zip(&mut encoders) {
            let text = family(table, ending, source, &batch);
            // Emit the `HELP` and `TYPE` lines, which are the first two, only once per metric family.
            let text = if is_first { text.as_str() } else { text.splitn(3, '\n').nth(2).unwrap_or_default() };
            encoder.write(text)?;
        }
        if batch.len() < BATCH_OBJECTS {
            break;
        }
        is_first = false;
    }
    let mut all = Blocks::default();
    for encoder in encoders {
        all.append(encoder)?;
    }
    Ok(all)
}

fn family(table: &Table, ending: &str, source: &Source, objects: &[Value]) -> String {
    let name = if ending.is_empty() {
        format!("kube_{}", table.kind)
    } else {
        format!("kube_{}_{ending}", table.kind)
    };
    let kind = if ending.ends_with("_total") { Kind::Counter } else { Kind::Gauge };
    let mut page = Page::new(Format::Plain);
    let mut family = page.family(&name, kind, &source.help());
    for object in objects {
        let identity =
            [("namespace", text(object, "metadata.namespace")), (table.label, text(object, "metadata.name"))];
        let identity = &identity[usize::from(identity[0].1.is_empty())..];
        source.write(object, &mut Series { family: &mut family, identity });
    }
    page.end()
}

impl Source {
    fn help(&self) -> String {
        match self {
            Self::Number(path) => format!("The field {path}."),
            Self::Time(path) => format!("The field {path}, as a Unix timestamp."),
            Self::Info(_) => "Always 1; the labels describe the object.".to_owned(),
            Self::States(label, path, _) => format!("Whether {path} is this {label}."),
            Self::Computed(help, _) => (*help).to_owned(),
        }
    }

    fn write(&self, object: &Value, series: &mut Series<'_, '_>) {
        match self {
            Self::Number(path) => series.add(&[], number(object, path)),
            Self::Time(path) => {
                if let Ok(time) = text(object, path).parse::<jiff::Timestamp>() {
                    series.add(&[], time.as_second() as f64);
                }
            }
            Self::Info(paths) => {
                let labels: Vec<(&str, &str)> =
                    paths.iter().map(|(label, path)| (*label, text(object, path))).collect();
                series.add(&labels, 1.0);
            }
            Self::States(label, path, states) => {
                for state in *states {
                    series.flag(&[(*label, *state)], text(object, path) == *state);
                }
            }
            Self::Computed(_, compute) => compute(object, series),
        }
    }
}

/// Returns the field at `path`, or null if it is absent.
pub(super) fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(value, |value, field| &value[field])
}

pub(super) fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    at(value, path).as_str().unwrap_or_default()
}

pub(super) fn number(value: &Value, path: &str) -> f64 {
    let value = at(value, path);
    value.as_f64().unwrap_or_else(|| f64::from(u8::from(value.as_bool() == Some(true))))
}

pub(super) fn items<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    at(value, path).as_array().map(Vec::as_slice).unwrap_or_default()
}
