//! Runs the validation, defaulting and warning cases in `validation.txt`.

use api::{GroupVersionResource, objects::Target};
use registry::{WriteOptions, Written};
use serde_json::Value;

use crate::support::{World, world};

/// Sets the value at a JSON pointer, creating missing parents. Decoding treats `null` as absent.
fn set(object: &mut Value, pointer: &str, value: Value) {
    let place = pointer.split('/').skip(1).fold(object, |at, step| match step.parse::<usize>() {
        Ok(index) => &mut at[index],
        Err(_) => &mut at[step.replace("~1", "/")],
    });
    *place = value;
}

/// Whether a result matches the expectation on a script line.
fn is_expected(result: &Result<Written, api::Status>, expected: &str) -> bool {
    let (verb, rest) = expected.split_once(' ').unwrap_or((expected, ""));
    match (verb, result) {
        ("refuses", Err(status)) => status.to_string().contains(&format!("{rest}: ")),
        ("accepts", Ok(written)) => written.warnings.is_empty(),
        ("warns", Ok(written)) => written.warnings.iter().any(|warning| warning.contains(rest)),
        ("stores", Ok(written)) => {
            let (pointer, value) = rest.split_once(' ').unwrap();
            let stored: Value = serde_json::from_slice(&written.json).unwrap();
            *stored.pointer(pointer).unwrap_or(&Value::Null) == serde_json::from_str::<Value>(value).unwrap()
        }
        _ => false,
    }
}

#[tokio::test]
async fn validation_results_match_upstream() {
    let world = world().await;
    let dry_run = WriteOptions { dry_run: true, ..World::strict() };
    let mut wrong = Vec::new();
    for (number, paragraph) in include_str!("validation.txt").split("\n\n").enumerate().skip(1) {
        let name = format!("stored-{number}");
        let mut lines = paragraph.lines();
        let (place, seed) = lines.next().unwrap().split_once(' ').unwrap();
        let [group, version, namespace, plural] = place.split('/').collect::<Vec<_>>()[..] else {
            panic!("{place}")
        };
        let target =
            |name: &str| Target::new(GroupVersionResource::new(group, version, plural), namespace, name);
        let mut seed: Value = serde_saphyr::from_str(seed).unwrap();
        set(&mut seed, "/metadata/name", name.as_str().into());
        let stored = world.create_at(&target(""), seed.clone()).await.unwrap();
        set(&mut seed, "/metadata/name", "new".into());
        for line in lines {
            let (change, expected) = line.split_once(" => ").unwrap();
            let [verb, pointer, value] = change.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let mut object = if verb == "create" { seed.clone() } else { stored.clone() };
            set(&mut object, pointer, serde_saphyr::from_str(value).unwrap());
            let result = match verb {
                "create" => world.registry.create(&world.caller, &target(""), object, &dry_run).await,
                _ => world.registry.update(&world.caller, &target(&name), object, &dry_run).await,
            };
            if !is_expected(&result, expected) {
                let result = result.map(|written| (written.warnings, written.json));
                wrong.push(format!("{plural}: {line}\n    {result:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
