//! Table columns for storage resources.

use serde_json::Value;

use super::{
    AGE, CREATED_AT, Column, NAME, Row, Tables, boolean,
    cell::{self, flag, items, text},
    number as numeric, text as column, wide,
};

pub(super) const TABLES: Tables = &[
    ("", "persistentvolumes", VOLUMES),
    ("", "persistentvolumeclaims", CLAIMS),
    ("storage.k8s.io", "storageclasses", CLASSES),
    ("storage.k8s.io", "csinodes", CSI_NODES),
    ("storage.k8s.io", "csidrivers", CSI_DRIVERS),
    ("storage.k8s.io", "csistoragecapacities", &[NAME, CREATED_AT]),
    ("storage.k8s.io", "volumeattachments", ATTACHMENTS),
    ("storage.k8s.io", "volumeattributesclasses", &[NAME, DRIVER_NAME, AGE]),
];

const DRIVER_NAME: Column = column("DriverName", "The driver.", |row| text(row.object, "/driverName").into());
const MODE: Column =
    wide("VolumeMode", "Filesystem or Block.", |row| cell::or_unset(row.object, "/spec/volumeMode"));
const ATTRIBUTES_CLASS: Column = column("VolumeAttributesClass", "The class of attributes.", |row| {
    cell::or_unset(row.object, "/spec/volumeAttributesClassName")
});

fn class(object: &Value) -> String {
    match object.pointer("/metadata/annotations/volume.beta.kubernetes.io~1storage-class") {
        Some(Value::String(class)) => class.clone(),
        _ => text(object, "/spec/storageClassName").to_owned(),
    }
}

fn phase(object: &Value) -> Value {
    if cell::is_deleted(object) { "Terminating".into() } else { text(object, "/status/phase").into() }
}

const VOLUMES: &[Column] = &[
    NAME,
    column("Capacity", "Size.", |row| cell::plain(row.object.pointer("/spec/capacity/storage")).into()),
    column("Access Modes", "The access modes of the volume.", |row| {
        cell::access_modes(row.object.pointer("/spec/accessModes")).into()
    }),
    column("Reclaim Policy", "What happens to the volume when it is released.", |row| {
        text(row.object, "/spec/persistentVolumeReclaimPolicy").into()
    }),
    column("Status", "The phase of the volume.", |row| phase(row.object)),
    column("Claim", "The claim it is bound to.", |row| {
        let of = |field: &str| text(row.object, &format!("/spec/claimRef/{field}")).to_owned();
        let is_claimed = cell::has(row.object, "/spec/claimRef");
        if is_claimed { format!("{}/{}", of("namespace"), of("name")).into() } else { "".into() }
    }),
    column("StorageClass", "The StorageClass of the volume.", |row| class(row.object).into()),
    ATTRIBUTES_CLASS,
    column("Reason", "The reason for the current phase.", |row| text(row.object, "/status/reason").into()),
    AGE,
    MODE,
];

fn when_bound(row: Row<'_>, of: impl FnOnce(&Value) -> String) -> Value {
    if text(row.object, "/spec/volumeName").is_empty() { "".into() } else { of(row.object).into() }
}

const CLAIMS: &[Column] = &[
    NAME,
    column("Status", "The phase of the claim.", |row| phase(row.object)),
    column("Volume", "The volume it is bound to.", |row| text(row.object, "/spec/volumeName").into()),
    column("Capacity", "Size of the volume.", |row| {
        when_bound(row, |o| o["status"]["capacity"]["storage"].as_str().unwrap_or("0").to_owned())
    }),
    column("Access Modes", "The access modes of the volume.", |row| {
        when_bound(row, |o| cell::access_modes(o.pointer("/status/accessModes")))
    }),
    column("StorageClass", "The StorageClass of the claim.", |row| class(row.object).into()),
    ATTRIBUTES_CLASS,
    AGE,
    MODE,
];

const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

const CLASSES: &[Column] = &[
    Column { cell: |row| cell::class_name(row, &DEFAULT_CLASS), ..NAME },
    column("Provisioner", "The volume provisioner.", |row| text(row.object, "/provisioner").into()),
    column("ReclaimPolicy", "What happens to released volumes.", |row| {
        match text(row.object, "/reclaimPolicy") {
            "" => "Delete".into(),
            policy => policy.into(),
        }
    }),
    column("VolumeBindingMode", "When volumes are bound.", |row| {
        match text(row.object, "/volumeBindingMode") {
            "" => "Immediate".into(),
            mode => mode.into(),
        }
    }),
    column("AllowVolumeExpansion", "Whether volumes can grow.", |row| {
        flag(row.object, "/allowVolumeExpansion").into()
    }),
    AGE,
];

const CSI_NODES: &[Column] = &[
    NAME,
    numeric("Drivers", "Number of drivers on the node.", |row| {
        cell::count(items(row.object, "/spec/drivers")).into()
    }),
    AGE,
];

const CSI_DRIVERS: &[Column] = &[
    NAME,
    boolean("AttachRequired", "Whether volumes are attached.", |row| {
        row.object.pointer("/spec/attachRequired").and_then(Value::as_bool).unwrap_or(true).into()
    }),
    boolean("PodInfoOnMount", "Whether pod information is passed to the driver on mount.", |row| {
        flag(row.object, "/spec/podInfoOnMount").into()
    }),
    boolean("StorageCapacity", "Whether capacity is tracked.", |row| {
        flag(row.object, "/spec/storageCapacity").into()
    }),
    column("TokenRequests", "The audiences of the tokens passed to the driver.", |row| {
        let all = items(row.object, "/spec/tokenRequests").map(|t| text(t, "/audience"));
        let all: Vec<&str> = all.collect();
        if all.is_empty() { cell::UNSET.into() } else { all.join(",").into() }
    }),
    boolean("RequiresRepublish", "Whether volumes are republished periodically.", |row| {
        flag(row.object, "/spec/requiresRepublish").into()
    }),
    column("Modes", "The supported volume lifecycle modes.", |row| {
        let all =
            items(row.object, "/spec/volumeLifecycleModes").filter_map(Value::as_str).collect::<Vec<_>>();
        if all.is_empty() { cell::NONE.into() } else { all.join(",").into() }
    }),
    AGE,
];

const ATTACHMENTS: &[Column] = &[
    NAME,
    Column {
        format: "name",
        ..column("Attacher", "The driver.", |row| text(row.object, "/spec/attacher").into())
    },
    column("PV", "The volume.", |row| text(row.object, "/spec/source/persistentVolumeName").into()),
    column("Node", "The node.", |row| text(row.object, "/spec/nodeName").into()),
    boolean("Attached", "Whether it is attached.", |row| flag(row.object, "/status/attached").into()),
    AGE,
];
