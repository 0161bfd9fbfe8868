// What ClusterProfiles and Placements say, in the terms of the pages. Pure. A member's claims about itself are hostile text.
import type { KubeObject } from "../api/kinds";
import { type Condition, conditionsOf } from "../object/health";

export const GROUP = "multicluster.kontiki.io";

export interface Cluster {
  name: string;
  isHub: boolean;
  /** Whether this console is its own. */
  isOwn: boolean;
  /** `Unknown` in a member that has lost the hub: its profiles are copies that nobody renews. */
  state: "Healthy" | "Unreachable" | "Unknown";
  since?: string;
  version?: string;
  podCidrs: string[];
  /** The host and port of its console, which speaks HTTPS. */
  console?: string;
}

/** A sentence for the overview. */
export interface Trouble {
  severity: "critical" | "warning";
  summary: string;
  cause: string;
  since?: string;
}

export const isClusterName = (text: string) => /^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$/.test(text);

/** Only the host of an HTTPS address counts. It is shown and put into a command line, so it has no sign that a shell reads. */
export function consoleHost(claim = ""): string | undefined {
  if (!URL.canParse(claim)) return undefined;
  const { protocol, username, password, host } = new URL(claim);
  const isPlain = /^([a-z0-9][-a-z0-9.]{0,252}|\[[0-9a-f:]+\])(:\d+)?$/.test(host);
  return protocol === "https:" && !username && !password && isPlain ? host : undefined;
}

/** The command that signs in to one cluster. It checks with that cluster's CA who answers at `host`, and only then gives out a code. */
export const signInCommand = (name: string, host: string) =>
  `kontiki console --context ${name} --address ${host.startsWith("[") ? `'${host}'` : host}`;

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

/** The clusters of a Placement, each with its state and its replicas of all Deployments together. */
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

export const troublesOf = (clusters: Cluster[], placements: KubeObject[]): Trouble[] => [
  ...clusters.flatMap((cluster) => clusterTrouble(cluster) ?? []),
  ...placements.flatMap((placement) => placementTrouble(placement) ?? []),
];

function clusterTrouble({ name, state, since, isOwn }: Cluster): Trouble | undefined {
  if (state === "Unreachable") {
    const cause = "It does not renew its Lease at the hub. Its pods may still run.";
    return { severity: "critical", summary: `Cluster ${name} is unreachable.`, cause, since };
  }
  if (state !== "Unknown" || !isOwn || !since) return undefined;
  const cause = "This cluster goes on as it is, and learns of no change in the others.";
  return { severity: "critical", summary: "The hub of the cluster set is unreachable.", cause, since };
}

function placementTrouble(placement: KubeObject): Trouble | undefined {
  const { status, lastTransitionTime: since } = condition(placement, "FailedOver") ?? {};
  if (status !== "True") return undefined;
  const cause = sharesOf(placement).flatMap(({ name, state }) =>
    state === "FailedOver"
      ? `Other clusters run the share of ${name}.`
      : state === "Returning"
        ? `Cluster ${name} is back; the others keep its share until the quiet time is over.`
        : [],
  );
  const { namespace, name } = placement.metadata;
  const summary = `Placement ${namespace}/${name} has failed over.`;
  return { severity: "warning", summary, cause: cause.join(" "), since };
}
