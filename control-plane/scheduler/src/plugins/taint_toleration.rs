//! TaintToleration: filters and scores nodes by their untolerated taints.

use client::taints::tolerates;
use k8s_openapi::api::core::v1::Taint;

use super::{Local, Normalize, Reason};
use crate::{cluster::Node, pod::Requirements};

/// Rejects nodes with untolerated `NoSchedule` or `NoExecute` taints, and penalizes `PreferNoSchedule`
/// taints.
pub struct TaintToleration;

impl Local for TaintToleration {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        let hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
        if node.taints.iter().filter(hard).any(|taint| !tolerates(&pod.tolerations, taint)) {
            reasons.push(Reason::unresolvable("node(s) had untolerated taint(s)"));
        }
    }

    fn score(&self, pod: &Requirements, node: &Node) -> Option<i64> {
        let soft = node.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
        let refused = soft.filter(|taint| !tolerates(&pod.tolerations, taint)).count();
        Some(i64::try_from(refused).unwrap_or(i64::MAX))
    }

    fn normalize(&self) -> Normalize {
        Normalize::Less
    }
}
