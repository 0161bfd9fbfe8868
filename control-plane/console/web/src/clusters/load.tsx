// Loads the cluster set from the local API server. Never contacts another cluster.
import { signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { hasCode } from "../api/client";
import { findKind } from "../api/kinds";
import { type Loaded, useLoad } from "../api/load";
import { list, type ObjectList, read } from "../api/objects";
import { useCanI } from "../api/rights";
import { namespace } from "../location";
import { type Cluster, clustersOf, GROUP } from "./set";

export const PROFILES = { group: "multicluster.x-k8s.io", namespace: "kontiki-clusterset" };
const OWN_NAME = { group: "about.k8s.io", resource: "clusterproperties", name: "cluster.clusterset.k8s.io" };
const REFRESH_MS = 5_000;

/** The cluster set members. Empty outside a cluster set, or if the user cannot list ClusterProfiles. */
export const clusters = signal<Cluster[]>([]);

/** Keeps `clusters` up to date. Requests only resources that are served and that the user can read. */
export const FollowClusters = () => (findKind(PROFILES.group, "clusterprofiles") ? <Follow /> : null);

function Follow() {
  const isAllowed = useCanI({ verb: "list", resource: "clusterprofiles", ...PROFILES });
  const mayName = useCanI({ verb: "get", ...OWN_NAME });
  const { value } = useLoad(
    async (signal) => {
      const kind = findKind(PROFILES.group, "clusterprofiles");
      if (!kind || !isAllowed) return undefined;
      const { items } = await list(kind, PROFILES.namespace, {}, signal);
      return clustersOf(items, mayName && items.length ? await ownName(signal) : "");
    },
    [isAllowed, mayName],
    { everyMs: REFRESH_MS },
  );
  // Keep the previous value while reloading, so that the toolbar does not shift.
  useEffect(() => void (value && (clusters.value = value)), [value]);
  useEffect(() => () => void (clusters.value = []), []);
  return null;
}

async function ownName(signal: AbortSignal): Promise<string> {
  const kind = findKind(OWN_NAME.group, OWN_NAME.resource);
  try {
    return kind ? (await read({ kind, name: OWN_NAME.name }, signal)).spec?.value : "";
  } catch (error) {
    if (hasCode(error, 404)) return "";
    throw error;
  }
}

/** Loads the Placements in the selected namespace. Null outside the hub, or if the user cannot list them. */
export function usePlacements(): Loaded<ObjectList | null> {
  const kind = clusters.value.length ? findKind(GROUP, "placements") : undefined;
  const permission = { verb: "list", group: GROUP, resource: "placements", namespace: namespace.value };
  const isAllowed = useCanI(...(kind ? [permission] : []));
  return useLoad(
    async (signal) => (kind && isAllowed ? list(kind, namespace.value, {}, signal) : null),
    [Boolean(kind), isAllowed, namespace.value],
    { everyMs: kind && isAllowed ? REFRESH_MS : 0 },
  );
}
