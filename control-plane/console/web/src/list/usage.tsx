// The CPU and memory columns of the pod table, from the metrics API.
import { hasCode, json } from "../api/client";
import type { Kind } from "../api/kinds";
import { useLoad } from "../api/load";
import { LIST_MAX } from "../api/objects";
import type { Row, TablePage } from "../api/table";
import { bytes, quantity } from "../format";
import { selectedTime } from "../location";
import type { Column } from "../ui/table";

/** Servers cache usage for 10 seconds. */
const REFRESH_MS = 15_000;
/** Maximum concurrent requests for single pods. Each may wait seconds for its node. */
const PARALLEL_MAX = 10;

/** A table page, and the query that selected its pods. */
interface Selection extends TablePage {
  query: { namespace: string; labelSelector: string; fieldSelector: string };
}

interface PodMetrics {
  metadata: { namespace: string; name: string };
  containers: { usage: { cpu?: string; memory?: string } }[];
}

const keyOf = ({ namespace, name }: { namespace?: string; name: string }) => `${namespace}/${name}`;
const pathOf = (namespace?: string) =>
  `/apis/metrics.k8s.io/v1beta1${namespace ? `/namespaces/${encodeURIComponent(namespace)}` : ""}/pods`;

/** The metrics API has no pagination, and metrics-server cannot select pods by their fields. */
const canList = ({ total, query }: Selection) => total <= LIST_MAX && !query.fieldSelector;

async function readUsage(page: Selection, signal: AbortSignal): Promise<PodMetrics[]> {
  const { namespace, labelSelector } = page.query;
  if (canList(page)) {
    const options = { query: { labelSelector }, signal };
    return (await json<{ items: PodMetrics[] }>(pathOf(namespace), options)).items;
  }
  const found: PodMetrics[] = [];
  const pending = [...page.rows];
  async function work() {
    for (let row = pending.shift(); row; row = pending.shift()) {
      try {
        found.push(await json<PodMetrics>(`${pathOf(row.namespace)}/${row.name}`, { signal }));
      } catch (error) {
        if (!hasCode(error, 404)) throw error;
      }
    }
  }
  await Promise.all(Array.from({ length: PARALLEL_MAX }, work));
  return found;
}

/** Returns no columns for other kinds, for a past time, or if the user may not read the metrics. */
export function useUsageColumns(kind: Kind, page?: Selection): Column<Row>[] {
  const pods = !kind.group && kind.resource === "pods" && !selectedTime.value ? page : undefined;
  const { value, error } = useLoad(
    async (signal) => (pods ? readUsage(pods, signal) : []),
    pods ? [pods.query.namespace, pods.query.labelSelector, canList(pods) || pods.rows.map(keyOf)] : [],
    { everyMs: pods ? REFRESH_MS : 0, keep: true },
  );
  if (!pods || hasCode(error, 403)) return [];
  // After an error, the previous values are too old to show as current.
  const usage = new Map((error ? [] : (value ?? [])).map((pod) => [keyOf(pod.metadata), pod.containers]));
  const column = (title: string, of: "cpu" | "memory", format: (sum: number) => string): Column<Row> => ({
    title,
    class: "number",
    cell(row) {
      const sum = usage.get(keyOf(row))?.reduce((sum, each) => sum + quantity(each.usage[of] ?? "0"), 0);
      return sum === undefined ? <span class="muted">–</span> : format(sum);
    },
  });
  return [column("CPU", "cpu", (cores) => `${Math.round(cores * 1000)}m`), column("Memory", "memory", bytes)];
}
