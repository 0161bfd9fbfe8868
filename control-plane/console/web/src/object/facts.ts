// The summary fields of each kind. To add a kind, add an entry to `FACTS`.
import type { KubeObject } from "../api/kinds";
import { bytes } from "../format";
import { is, selectorOf } from "./references";

type Facts = Record<string, unknown>;

/** Nodes report sizes in Ki or in bytes. */
const size = (amount = "") =>
  /^\d+(Ki)?$/.test(amount) ? bytes(parseInt(amount) * (amount.endsWith("Ki") ? 1024 : 1)) : amount;

const workload = (object: KubeObject): Facts => ({
  Replicas: object.spec.replicas,
  Strategy: (object.spec.strategy ?? object.spec.updateStrategy)?.type,
  Selector: selectorOf(object),
});

const FACTS: Record<string, (object: KubeObject) => Facts> = {
  Deployment: workload,
  StatefulSet: workload,
  DaemonSet: workload,
  ReplicaSet: workload,
  Pod: ({ spec, status }) => ({
    Addresses: status?.podIPs?.map(({ ip }: any) => ip),
    "Quality of service": status?.qosClass,
    "Restart policy": spec.restartPolicy,
  }),
  Job: ({ spec, status }) => ({
    Completions: spec.completions,
    Succeeded: status?.succeeded,
    Failed: status?.failed,
  }),
  CronJob: ({ spec, status }) => ({
    Schedule: spec.schedule,
    "Time zone": spec.timeZone,
    "Last success": status?.lastSuccessfulTime,
  }),
  Service: (object) => ({
    Type: object.spec.type,
    "Cluster IP": object.spec.clusterIPs,
    External:
      object.status?.loadBalancer?.ingress?.map(({ ip, hostname }: any) => ip ?? hostname) ??
      object.spec.externalName,
    Ports: object.spec.ports?.map(
      ({ port, targetPort, protocol }: any) => `${port} → ${targetPort}/${protocol}`,
    ),
    Selector: selectorOf(object),
  }),
  Ingress: ({ spec }) => ({
    Class: spec?.ingressClassName,
    Hosts: spec?.rules?.map(({ host }: any) => host ?? "*"),
  }),
  HTTPRoute: ({ spec }) => ({ Hosts: spec.hostnames }),
  Node: ({ spec, status }) => ({
    Addresses: status?.addresses?.map(({ address }: any) => address),
    "Pod CIDR": spec?.podCIDRs,
    CPU: status?.allocatable?.cpu,
    Memory: size(status?.allocatable?.memory),
    Disk: size(status?.allocatable?.["ephemeral-storage"]),
    "Max pods": status?.allocatable?.pods,
    Taints: spec?.taints?.map(({ key, effect }: any) => `${key}:${effect}`),
    System: [
      status?.nodeInfo?.osImage,
      status?.nodeInfo?.kernelVersion,
      status?.nodeInfo?.architecture,
    ].filter(Boolean),
    Version: status?.nodeInfo?.kubeletVersion,
  }),
  PersistentVolumeClaim: ({ spec, status }) => ({
    Size: (status?.capacity ?? spec.resources?.requests)?.storage,
    Class: spec.storageClassName,
    Access: spec.accessModes,
  }),
  PersistentVolume: ({ spec }) => ({
    Size: spec.capacity?.storage,
    Class: spec.storageClassName,
    "Reclaim policy": spec.persistentVolumeReclaimPolicy,
  }),
  Secret: ({ type }) => ({ Type: type }),
};

/** Returns an object's summary fields, falling back to the scalar fields of its spec and status. */
export function factsOf(object: KubeObject): [string, string][] {
  const known = is(object, ...Object.keys(FACTS)) ? FACTS[object.kind]?.(object) : undefined;
  const plain = (part: unknown) =>
    Object.entries(typeof part === "object" && part ? part : {}).filter(
      ([, value]) => typeof value !== "object",
    );
  return (known ? Object.entries(known) : [...plain(object.spec), ...plain(object.status)])
    .map(([name, value]): [string, string] => [
      name,
      Array.isArray(value) ? value.join(", ") : String(value ?? ""),
    ])
    .filter(([, text]) => text);
}
