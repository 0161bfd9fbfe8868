// Extracts references and selectors from objects.
import type { KubeObject } from "../api/kinds";

export interface Reference {
  group: string;
  kind: string;
  name: string;
  /** Defaults to the namespace of the referring object. */
  namespace?: string;
  /** Whether the referring object works without it. */
  optional?: boolean;
}

export const GATEWAY = "gateway.networking.k8s.io";

/** Whether the object is of one of these built-in kinds; a custom kind may have the same name. */
export const is = (object: KubeObject, ...kinds: string[]) =>
  kinds.includes(object.kind) && /^([a-z]+\/|[a-z.]+\.k8s\.io\/)?v\w+$/.test(object.apiVersion);

/** A pod itself, or the template of a workload's pods. */
export function podOf(
  object: KubeObject,
): { metadata?: { labels?: Record<string, string> }; spec?: any } | undefined {
  if (is(object, "Pod")) return object;
  if (is(object, "CronJob")) return object.spec?.jobTemplate?.spec?.template;
  return is(object, "Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job")
    ? object.spec?.template
    : undefined;
}

/** Returns the label selector of a workload or Service in query syntax, or "" if it has none. */
export function selectorOf(object: KubeObject): string {
  const selector = object.spec?.selector ?? {};
  const { matchLabels = {}, matchExpressions = [] } = is(object, "Service")
    ? { matchLabels: selector }
    : selector;
  const expression = ({ key, operator, values }: any) =>
    values?.length ? `${key} ${operator.toLowerCase()} (${values})` : operator === "Exists" ? key : `!${key}`;
  return [
    ...Object.entries(matchLabels).map(([key, value]) => `${key}=${value}`),
    ...matchExpressions.map(expression),
  ].join();
}

export function selects(service: KubeObject, labels: Record<string, string> = {}): boolean {
  const wanted = Object.entries(service.spec?.selector ?? {});
  return wanted.length > 0 && wanted.every(([key, value]) => labels[key] === value);
}

export const isOwnedBy = (object: KubeObject, owner: KubeObject) =>
  object.metadata.ownerReferences?.some(({ uid }) => uid === owner.metadata.uid) ?? false;

/** Returns the object's references without duplicates. */
export function references(object: KubeObject): Reference[] {
  const found = new Map<string, Reference>();
  function add(kind: string, name?: string, more: Partial<Reference> = {}) {
    const key = `${kind}/${more.namespace}/${name}`;
    if (name && (found.get(key)?.optional ?? !found.has(key)))
      found.set(key, { group: "", kind, name, ...more });
  }
  const named = (kind: string, source?: any) =>
    add(kind, source?.name ?? source?.secretName, { optional: source?.optional });

  const spec = object.spec ?? {};
  const pod = podOf(object)?.spec;
  for (const volume of pod?.volumes ?? []) {
    add("PersistentVolumeClaim", volume.persistentVolumeClaim?.claimName);
    for (const source of [volume, ...(volume.projected?.sources ?? [])]) {
      named("ConfigMap", source.configMap);
      named("Secret", source.secret);
    }
  }
  for (const { env = [], envFrom = [] } of [...(pod?.initContainers ?? []), ...(pod?.containers ?? [])]) {
    for (const source of [...envFrom, ...env.map((variable: any) => variable.valueFrom ?? {})]) {
      named("ConfigMap", source.configMapRef ?? source.configMapKeyRef);
      named("Secret", source.secretRef ?? source.secretKeyRef);
    }
  }
  for (const secret of pod?.imagePullSecrets ?? []) named("Secret", secret);
  add("ServiceAccount", pod?.serviceAccountName);
  add("Node", pod?.nodeName);

  if (is(object, "PersistentVolumeClaim")) add("PersistentVolume", spec.volumeName);
  if (is(object, "PersistentVolume"))
    add("PersistentVolumeClaim", spec.claimRef?.name, { namespace: spec.claimRef?.namespace });
  if (object.apiVersion.startsWith("kontiki.io/")) add("PersistentVolume", spec.volume);
  if (is(object, "HorizontalPodAutoscaler"))
    add(spec.scaleTargetRef?.kind, spec.scaleTargetRef?.name, {
      group: spec.scaleTargetRef?.apiVersion?.split("/").at(-2) ?? "",
    });
  if (is(object, "Ingress")) {
    add("Service", spec.defaultBackend?.service?.name);
    for (const rule of spec.rules ?? [])
      for (const path of rule.http?.paths ?? []) add("Service", path.backend?.service?.name);
    for (const tls of spec.tls ?? []) add("Secret", tls.secretName);
  }
  if (is(object, "HTTPRoute", "GRPCRoute")) {
    for (const { kind = "Gateway", group = GATEWAY, name, namespace } of spec.parentRefs ?? [])
      add(kind, name, { group, namespace });
    for (const rule of spec.rules ?? []) {
      for (const { kind = "Service", group = "", name, namespace } of rule.backendRefs ?? [])
        add(kind, name, { group, namespace });
    }
  }
  return [...found.values()];
}

/** Whether `object` references `other`. */
export const refersTo = (object: KubeObject, other: KubeObject) =>
  references(object).some(
    ({ kind, name, namespace = object.metadata.namespace }) =>
      kind === other.kind && name === other.metadata.name && namespace === other.metadata.namespace,
  );
