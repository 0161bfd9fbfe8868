//! Checks that the typed structs decode everything that the API accepts (invariant C5). Samples are generated
//! from the schema table, so new fields are covered automatically.

use std::collections::BTreeSet;

use api::{
    GroupVersionKind,
    schema::{self, Format, Shape, Table, TypeId},
};
use client::{error::chain, typed};
use k8s_openapi::{
    Resource, apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    kube_aggregator::pkg::apis::apiregistration::v1::APIService,
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// The scalar values used in a sample. Every sample contains all of the kind's objects, lists and maps.
#[derive(Clone, Copy, Debug)]
enum Scalars {
    Absent,
    /// Null scalars, list items and map values.
    Null,
    Least,
    Greatest,
}

fn sample(table: &Table, ty: TypeId, scalars: Scalars, above: &mut Vec<TypeId>) -> Option<Value> {
    // The CRD schema type is recursive.
    if above.contains(&ty) {
        return None;
    }
    above.push(ty);
    let null = matches!(scalars, Scalars::Null).then_some(Value::Null);
    let with_null = |item: Option<Value>| -> Vec<Value> {
        item.into_iter().flat_map(|item| [Some(item), null.clone()]).flatten().collect()
    };
    let pick = |least: Value, greatest: Value| match scalars {
        Scalars::Absent => None,
        Scalars::Null => Some(Value::Null),
        Scalars::Least => Some(least),
        Scalars::Greatest => Some(greatest),
    };
    let value = match &table.get(ty).shape {
        Shape::Object { fields, .. } => {
            let fields =
                fields.iter().filter_map(|f| Some((f.name.clone(), sample(table, f.ty, scalars, above)?)));
            Some(Value::Object(fields.collect()))
        }
        Shape::List { item, .. } => Some(with_null(sample(table, *item, scalars, above)).into()),
        Shape::Map { value, .. } => {
            let values = with_null(sample(table, *value, scalars, above));
            Some(Value::Object(["a", "b"].map(String::from).into_iter().zip(values).collect::<Map<_, _>>()))
        }
        Shape::String { format: Some(Format::Time | Format::MicroTime), .. } => {
            pick(json!("0000-01-01T00:00:00Z"), json!("9999-12-30T00:00:00.999999999Z"))
        }
        Shape::String { .. } => pick(json!(""), json!("\u{0}\u{10ffff}\"")),
        Shape::Integer { bits: 32 } | Shape::IntOrString => pick(json!(i32::MIN), json!(i32::MAX)),
        Shape::Integer { .. } => pick(json!(i64::MIN), json!(i64::MAX)),
        Shape::Number => pick(json!(f64::MIN), json!(u64::MAX)),
        Shape::Boolean => pick(json!(false), json!(true)),
        Shape::Quantity => pick(json!(-1.5), json!("9e30")),
        Shape::Bytes => pick(json!(""), json!("//\n8=")),
        // The schema table accepts any value for these union types. CRD validation checks them instead.
        Shape::Any if table.get(ty).name.contains("JSONSchemaProps") => None,
        Shape::Any => pick(json!(false), json!({"a": [null, 1.5]})),
    };
    above.pop();
    value
}

fn decodes<K: Resource + DeserializeOwned>() -> GroupVersionKind {
    let (table, kind) = (Table::builtin(), GroupVersionKind::from_api_version(K::API_VERSION, K::KIND));
    let ty = table.kind(&kind).unwrap();
    for scalars in [Scalars::Absent, Scalars::Null, Scalars::Least, Scalars::Greatest] {
        let mut object = sample(table, ty, scalars, &mut Vec::new()).unwrap();
        (object["apiVersion"], object["kind"]) = (K::API_VERSION.into(), K::KIND.into());
        schema::check(table, ty, &mut object, true).unwrap();
        schema::apply_defaults(table, ty, &mut object);
        if let Err(why) = typed::decode::<K>(object.to_string().as_bytes()) {
            panic!("{kind:?} with {scalars:?} scalars: {}", chain(&why));
        }
    }
    kind
}

macro_rules! each_decodes {
    ($($group:ident::$version:ident: $($kind:ident)+;)+) => {
        BTreeSet::from([$($(decodes::<k8s_openapi::api::$group::$version::$kind>(),)+)+])
    };
}

#[test]
fn schema_valid_objects_of_every_kind_decode() {
    let mut tried = each_decodes! {
        admissionregistration::v1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding
            MutatingWebhookConfiguration ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
            ValidatingWebhookConfiguration;
        apps::v1: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
        authentication::v1: SelfSubjectReview TokenRequest TokenReview;
        authorization::v1: LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview
            SubjectAccessReview;
        autoscaling::v1: HorizontalPodAutoscaler Scale;
        autoscaling::v2: HorizontalPodAutoscaler;
        batch::v1: CronJob Job;
        certificates::v1: CertificateSigningRequest ClusterTrustBundle PodCertificateRequest;
        coordination::v1: Lease;
        core::v1: Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node
            PersistentVolume PersistentVolumeClaim Pod PodTemplate ReplicationController ResourceQuota
            Secret Service ServiceAccount;
        discovery::v1: EndpointSlice;
        events::v1: Event;
        flowcontrol::v1: FlowSchema PriorityLevelConfiguration;
        networking::v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
        node::v1: RuntimeClass;
        policy::v1: Eviction PodDisruptionBudget;
        rbac::v1: ClusterRole ClusterRoleBinding Role RoleBinding;
        resource::v1: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
        scheduling::v1: PriorityClass;
        storage::v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment
            VolumeAttributesClass;
        storagemigration::v1: StorageVersionMigration;
    };
    tried.extend([
        decodes::<CustomResourceDefinition>(),
        decodes::<APIService>(),
        decodes::<crate::pods::Pod>(),
    ]);
    let table = Table::builtin();
    for (kind, ty) in table.kinds().filter(|(kind, _)| matches!(kind.version.as_str(), "v1" | "v2")) {
        let metadata = table.field(ty, "metadata").map(|field| table.get(field.ty).short_name());
        assert!(metadata != Some("ObjectMeta") || tried.contains(kind), "{kind:?} is not tried");
    }
}
