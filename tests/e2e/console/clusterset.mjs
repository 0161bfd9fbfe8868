// A cluster set fixture: the objects that the controllers would write to hub `a` after cluster `c` failed.

const OWN = "multicluster.kontiki.io";
const KINDS = {
  ClusterProfile: ["clusterprofiles", "multicluster.x-k8s.io", "v1alpha1", "Namespaced"],
  ClusterProperty: ["clusterproperties", "about.k8s.io", "v1beta1", "Cluster"],
  Placement: ["placements", OWN, "v1alpha1", "Namespaced"],
};

const object = (kind, metadata, rest) => ({
  apiVersion: KINDS[kind].slice(1, 3).join("/"),
  kind,
  metadata,
  ...rest,
});

const condition = (type, status, reason) => ({
  type,
  status,
  reason,
  lastTransitionTime: new Date().toISOString(),
});

const profile = (name, health, properties) =>
  object(
    "ClusterProfile",
    { name, namespace: "kontiki-clusterset" },
    {
      status: {
        conditions: [condition("ControlPlaneHealthy", health)],
        version: { kubernetes: "1.37.0" },
        properties: Object.entries(properties).map(([key, value]) => ({ name: `${key}.${OWN}`, value })),
      },
    },
  );

export const definitions = Object.entries(KINDS).map(([kind, [plural, group, name, scope]]) => ({
  apiVersion: "apiextensions.k8s.io/v1",
  kind: "CustomResourceDefinition",
  metadata: {
    name: `${plural}.${group}`,
    annotations: { "api-approved.kubernetes.io": "unapproved, a test" },
  },
  spec: {
    group,
    scope,
    names: { kind, plural },
    versions: [
      {
        name,
        served: true,
        storage: true,
        schema: { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } },
      },
    ],
  },
}));

/** Cluster `b` advertises its console at `origin`, and `c` advertises a `javascript:` URL. */
export const members = (origin) => [
  { apiVersion: "v1", kind: "Namespace", metadata: { name: "kontiki-clusterset" } },
  object("ClusterProperty", { name: "cluster.clusterset.k8s.io" }, { spec: { value: "a" } }),
  profile("a", "True", { "pod-cidrs": "10.201.0.0/16", hub: "true" }),
  profile("b", "True", { "pod-cidrs": "10.202.0.0/16", console: origin }),
  profile("c", "False", { "pod-cidrs": "10.203.0.0/16", console: "javascript:alert(1)" }),
  object(
    "Placement",
    { name: "web", namespace: "shop" },
    {
      spec: { strategy: "Divide" },
      status: {
        replicas: 6,
        readyReplicas: 6,
        conditions: [condition("Ready", "True", "Placed"), condition("FailedOver", "True")],
        clusters: ["a", "b", "c"].map((name) => ({ name, state: name === "c" ? "FailedOver" : "Healthy" })),
        workloads: [{ name: "web", shares: { a: 3, b: 3, c: 2 } }],
      },
    },
  ),
];
