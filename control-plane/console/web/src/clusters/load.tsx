// The cluster set, as far as this cluster knows it and the user may see it. No request goes to another cluster.
import { signal } from "@preact/signals";
import { useEffect } from "preact/hooks";
import { hasCode } from "../api/client";
import { findKind } from "../api/kinds";
import { type Loaded, useLoad } from "../api/load";
import { list, type Listed, read } from "../api/objects";
import { useMay } from "../api/rights";
import { namespace } from "../location";
import { type Cluster, clustersOf, GROUP } from "./set";

export const PROFILES = { group: "multicluster.x-k8s.io", namespace: "kontiki-clusterset" };
const OWN_NAME = { group: "about.k8s.io", resource: "clusterproperties", name: "cluster.clusterset.k8s.io" };
const REFRESH_MS = 5_000;

/** Empty in a cluster that is in no set, and for a user who may not list its profiles. */
export const clusters = signal<Cluster[]>([]);

/** Keeps `clusters` fresh. It asks for nothing that the cluster does not serve or the user may not read. */
export const FollowClusters = () => (findKind(PROFILES.group, "clusterprofiles") ? <Follow /> : null);

function Follow() {
  const isAllowed = useMay({ verb: "list", resource: "clusterprofiles", ...PROFILES });
  const mayName = useMay({ verb: "get", ...OWN_NAME });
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
  // What is known stays while it is loaded anew, so that the bar does not jump.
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

/** The Placements of the chosen namespace. The value is null outside the hub, and for a user who may not list them. */
export function usePlacements(): Loaded<Listed | null> {
  const kind = clusters.value.length ? findKind(GROUP, "placements") : undefined;
  const right = { verb: "list", group: GROUP, resource: "placements", namespace: namespace.value };
  const isAllowed = useMay(...(kind ? [right] : []));
  return useLoad(
    async (signal) => (kind && isAllowed ? list(kind, namespace.value, {}, signal) : null),
    [Boolean(kind), isAllowed, namespace.value],
    { everyMs: kind && isAllowed ? REFRESH_MS : 0 },
  );
}
