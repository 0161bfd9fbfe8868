// Pure conversions from ClusterProfiles and Placements to view models. Member-reported values are untrusted.
import type { KubeObject } from "../api/kinds";
import { type Condition, conditionsOf } from "../object/health";

export const GROUP = "multicluster.kontiki.io";

export interface Cluster {
  name: string;
  isHub: boolean;
  /** Whether this is the cluster that serves this console. */
  isOwn: boolean;
  /** `Unknown` on a member that cannot reach the hub, because its copies of the profiles are stale. */
  state: "Healthy" | "Unreachable" | "Unknown";
  since?: string;
  version?: string;
  podCidrs: string[];
  /** The host and port of the cluster's HTTPS console. */
  console?: string;
}

/** A cluster set problem to show in the overview. */
export interface ClusterSetProblem {
  severity: "critical" | "warning";
  summary: string;
  cause: string;
  since?: string;
}

export const isClusterName = (text: string) => /^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$/.test(text);

/** Returns the host of an HTTPS URL. Rejects shell metacharacters, because the host is used in a command line. */
export function consoleHost(claim = ""): string | undefined {
  if (!URL.canParse(claim)) return undefined;
  const { protocol, username, password, host } = new URL(claim);
  const isPlain = /^([a-z0-9][-a-z0-9.]{0,252}|\[[0-9a-f:]+\])(:\d+)?$/.test(host);
  return protocol === "https:" && !username && !password && isPlain ? host : undefined;
}

/** Returns the sign-in command for a cluster. It verifies `host` against the cluster CA before revealing a code. */
export const signInCommand = (name: string, host: string) =>
  `kontiki console --context ${name} --console-address ${host.startsWith("[") ? `'${host}'` : host}`;

export const condition = (object: KubeObject, type: string): Condition | undefined =>
  conditionsOf(object).find((each) => each.type === type);

export function clustersOf(profiles: KubeObject[], own: string): Cluster[] {
  const link = profiles.flatMap((one) => (one.metadata.name === own && condition(one, "HubReachable")) || []);
  const lost = link.find(({ status }) => status === "False");
  return profiles
    .filter(({ metadata }) => isClusterName(metadata.name))
    .map((profile) => {
      const properties: { name: string; value: string }[] = profile.status?.properties ?? [];
      const property = (name: string) => properties.find((one) => one.name === `${name}.${GROUP}`)?.value;
      const health = condition(profile, "ControlPlaneHealthy");
      return {
        name: profile.metadata.name,
        isHub: property("hub") === "true",
        isOwn: profile.metadata.name === own,
        state: lost || !health ? "Unknown" : health.status === "True" ? "Healthy" : "Unreachable",
        since: (lost ?? health)?.lastTransitionTime,
        version: profile.status?.version?.kubernetes,
        podCidrs: property("pod-cidrs")?.split(",") ?? [],
        console: consoleHost(property("console")),
      };
    });
}

/** Returns each cluster of a Placement with its state and its total replicas across Deployments. */
export function sharesOf(placement: KubeObject): { name: string; state: string; replicas?: number }[] {
  const clusters: { name: string; state: string }[] = placement.status?.clusters ?? [];
  const workloads: { shares?: Record<string, number> }[] = placement.status?.workloads ?? [];
  const shares = workloads.flatMap(({ shares }) => Object.entries(shares ?? {}));
  return clusters.map(({ name, state }) => ({
    name,
    state,
    replicas: workloads.length
      ? shares.reduce((sum, [cluster, share]) => (cluster === name ? sum + share : sum), 0)
      : undefined,
  }));
}

export const clusterSetProblems = (clusters: Cluster[], placements: KubeObject[]): ClusterSetProblem[] => [
  ...clusters.flatMap((cluster) => clusterProblem(cluster) ?? []),
  ...placements.flatMap((placement) => placementProblem(placement) ?? []),
];

function clusterProblem({ name, state, since, isOwn }: Cluster): ClusterSetProblem | undefined {
  if (state === "Unreachable") {
    const cause = "It has stopped renewing its Lease on the hub. Its pods may still be running.";
    return { severity: "critical", summary: `Cluster ${name} is unreachable.`, cause, since };
  }
  if (state !== "Unknown" || !isOwn || !since) return undefined;
  const cause = "This cluster keeps running but receives no updates from other clusters.";
  return { severity: "critical", summary: "The hub of the cluster set is unreachable.", cause, since };
}

function placementProblem(placement: KubeObject): ClusterSetProblem | undefined {
  const { status, lastTransitionTime: since } = condition(placement, "FailedOver") ?? {};
  if (status !== "True") return undefined;
  const cause = sharesOf(placement).flatMap(({ name, state }) =>
    state === "FailedOver"
      ? `Other clusters have taken over the replicas of ${name}.`
      : state === "Returning"
        ? `Cluster ${name} is back; the others keep its share until the quiet period ends.`
        : [],
  );
  const { namespace, name } = placement.metadata;
  const summary = `Placement ${namespace}/${name} has failed over.`;
  return { severity: "warning", summary, cause: cause.join(" "), since };
}
