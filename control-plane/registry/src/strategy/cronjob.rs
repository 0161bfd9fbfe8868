//! CronJob defaulting and validation, including the schedule and time zone.

use api::{
    schedule::{Schedule, time_zone},
    status::Cause,
};
use serde_json::{Value, json};

use super::{
    Context, Strategy, job, pod_spec,
    rules::{non_negative, one_of, text},
    workload,
};
use crate::tree::{set, set_default};

/// Maximum length of a CronJob name. Job names are limited to 63 characters and add an 11-character suffix.
const NAME_MAX: usize = 52;

pub(crate) struct CronJob;

impl Strategy for CronJob {
    fn defaults(&self, object: &mut Value) {
        set_default(object, &["spec", "concurrencyPolicy"], "Allow");
        set_default(object, &["spec", "suspend"], false);
        set_default(object, &["spec", "successfulJobsHistoryLimit"], 3);
        set_default(object, &["spec", "failedJobsHistoryLimit"], 1);
        let Some(spec) = object.pointer_mut("/spec/jobTemplate/spec") else { return };
        job::policy_defaults(spec);
        if let Some(template) = spec.get_mut("template").filter(|t| t.is_object()) {
            pod_spec::template_defaults(template);
        }
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({}));
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let mut messages = workload::warnings_of_job(old, new, "spec.jobTemplate.spec");
        messages.extend(workload::warning_of_name(old, new));
        messages
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let name = api::meta::name(object);
        if name.len() > NAME_MAX {
            let why = format!("must be no more than {NAME_MAX} characters");
            causes.push(Cause::invalid("metadata.name", &name.into(), &why));
        }
        schedule(text(object, "/spec/schedule"), causes);
        zone(object.pointer("/spec/timeZone"), causes);
        one_of(
            "spec.concurrencyPolicy",
            object.pointer("/spec/concurrencyPolicy"),
            &["Allow", "Forbid", "Replace"],
            causes,
        );
        for field in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
            non_negative(&format!("spec.{field}"), object.pointer(&format!("/spec/{field}")), causes);
        }
        let spec = object.pointer("/spec/jobTemplate/spec").unwrap_or(&Value::Null);
        job::validate("spec.jobTemplate.spec", spec, causes);
        if let Some(selector) = spec.get("selector") {
            let why = "`selector` will be auto-generated";
            causes.push(Cause::invalid("spec.jobTemplate.spec.selector", selector, why));
        }
        if let Some(manual) = spec.get("manualSelector").filter(|m| **m == json!(true)) {
            let path = "spec.jobTemplate.spec.manualSelector";
            causes.push(Cause::not_supported(path, manual, &["nil", "false"]));
        }
        let path = "spec.jobTemplate.spec.template";
        workload::template(workload::Kind::Job, path, spec.get("template"), causes);
    }
}

fn schedule(text: &str, causes: &mut Vec<Cause>) {
    let path = "spec.schedule";
    if text.is_empty() {
        causes.push(Cause::required(path, ""));
    } else if let Err(api::Invalid(why)) = Schedule::parse(text) {
        causes.push(Cause::invalid(path, &text.into(), &why));
    }
    if text.contains("TZ") {
        let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        causes.push(Cause::invalid(path, &text.into(), why));
    }
}

fn zone(value: Option<&Value>, causes: &mut Vec<Cause>) {
    let Some(value) = value else { return };
    let name = value.as_str().unwrap_or("");
    let why = if name.is_empty() {
        "timeZone must be nil or non-empty string".to_owned()
    } else if name.eq_ignore_ascii_case("local") {
        // "Local" would depend on the machine that runs the controller.
        "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".to_owned()
    } else {
        match time_zone(name) {
            Ok(_) => return,
            Err(why) => why.0,
        }
    };
    causes.push(Cause::invalid("spec.timeZone", value, &why));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_schedules_and_time_zones_are_rejected() {
        let faults = |schedule: &str, zone: Value| {
            let template = json!({"spec": {"template": {"spec": {"restartPolicy": "Never",
                "containers": [{"name": "a", "image": "b"}]}}}});
            let mut cron =
                json!({"metadata": {"name": "c"}, "spec": {"schedule": schedule, "jobTemplate": template}});
            if !zone.is_null() {
                cron["spec"]["timeZone"] = zone;
            }
            CronJob.defaults(&mut cron);
            let mut causes = Vec::new();
            CronJob.validate(&cron, &mut causes);
            causes.into_iter().map(|c| c.message).collect::<Vec<_>>().join("; ")
        };
        let cases = [
            ("0 0 * * *", json!(null), ""),
            ("@every 5m", json!("Asia/Tokyo"), ""),
            ("0 0 0 * * *", json!(null), "expected exactly 5 fields, found 6"),
            (
                "CRON_TZ=Asia/Tokyo 0 0 * * *",
                json!(null),
                "cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
            ),
            ("0 0 * * *", json!("Mars/Olympus"), "unknown time zone Mars/Olympus"),
            ("0 0 * * *", json!("Local"), "timeZone must be an explicit time zone"),
            ("0 0 * * *", json!(""), "timeZone must be nil or non-empty string"),
        ];
        for (schedule, zone, expect) in cases {
            let found = faults(schedule, zone.clone());
            assert!(
                found.contains(expect) && found.is_empty() == expect.is_empty(),
                "{schedule} {zone}: {found}"
            );
        }
    }
}
