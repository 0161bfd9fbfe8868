// The Overview page: problems, followed by servers and nodes.
import { hasCode, json, messageOf } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import { clusters, usePlacements } from "../clusters/load";
import { clusterSetProblems } from "../clusters/set";
import { bytes, count } from "../format";
import { href, selectedTime, namespace } from "../location";
import { Age, Badge, Card, Heading, ObjectLink } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import { Table } from "../ui/table";
import { Revisions } from "./history";
import { type Problem, ProblemRow } from "./problem";
import "./overview.css";

/** Number of problems whose changes and recent logs load automatically. */
const EXPLAINED = 5;
/** Maximum cluster set problems shown. One lost cluster fails over all Placements, which could bury the rest. */
const CLUSTER_SET_PROBLEMS_MAX = 20;
const ALERTS_MS = 15_000;
const ALERTS_SHOWN = 50;

interface Gauge {
  used: number | null;
  capacity: number;
}

type Node = { name: string; ready: boolean; cordoned: boolean } & Record<
  "pods" | "cpu" | "memory" | "disk",
  Gauge
>;

/** A section is null if the user cannot list its objects. */
interface Overview {
  problems: Problem[];
  more: boolean;
  pods: { total: number; failing: number } | null;
  nodes: { total: number; ready: number; items: Node[] } | null;
  servers: {
    answering: string;
    items: { name: string; leads: boolean; votes: boolean; answers: boolean | null; lag: number | null }[];
    backup: { last: string | null } | null;
  } | null;
}

interface Alert {
  name: string;
  state: "firing" | "pending";
  severity: string;
  namespace: string;
  summary: string;
  description: string;
  since: string;
}

export function OverviewPage() {
  if (!selectedTime.value) return <Present />;
  return (
    <>
      <Heading title="Overview" />
      <p class="notice">
        Problems are available only in the live view. These changes led up to the selected time.
      </p>
      <Revisions of={{ namespace: namespace.value }} />
    </>
  );
}

function Present() {
  const query = { namespace: namespace.value };
  const loaded = useLoad((signal) => json<Overview>("/kontiki/v1/overview", { query, signal }), [query], {
    everyMs: LIVE_MS,
  });
  const { pods, nodes } = loaded.value ?? {};
  return (
    <>
      <Heading title="Overview">
        {pods && (
          <a href={href("/r/core/pods")}>
            {count(pods.total, "pod")}
            {pods.failing > 0 && `, ${pods.failing.toLocaleString()} failing`}
          </a>
        )}
        {pods && nodes && <span class="muted">·</span>}
        {nodes && (
          <a href={href("/r/core/nodes")}>
            {nodes.ready.toLocaleString()} of {count(nodes.total, "node")} ready
          </a>
        )}
      </Heading>
      <Await of={loaded}>
        {(overview) => (
          <>
            <Problems {...overview} />
            <Alerts />
            <div class="machines">
              {overview.servers && overview.servers.items.length > 0 && <Servers {...overview.servers} />}
              {overview.nodes && <Nodes {...overview.nodes} />}
            </div>
          </>
        )}
      </Await>
    </>
  );
}

function Problems({ problems, more, pods, nodes }: Overview) {
  const key = ({ object, summary }: Problem) => (object ? JSON.stringify(object) : summary);
  const unseen = [!pods && "all pods", !nodes && "nodes and servers"].filter(Boolean).join(", or ");
  const setProblems = clusterSetProblems(clusters.value, usePlacements().value?.items ?? []);
  return (
    <Card title="Problems">
      {!problems.length && !setProblems.length && (
        <Empty
          icon="check"
          title={unseen ? "No problems found in the resources you can access" : "No problems found"}
        >
          {unseen
            ? `You do not have permission to list ${unseen}.`
            : "Pods, rollouts, deletions, nodes, servers, certificates and backups were checked."}
        </Empty>
      )}
      <ul class="entries flush">
        {setProblems.slice(0, CLUSTER_SET_PROBLEMS_MAX).map(({ since = null, ...setProblem }) => (
          <ProblemRow
            key={setProblem.summary}
            problem={{ ...setProblem, since, reason: "", object: null, pod: null, uses: [] }}
            to={href("/clusters")}
          />
        ))}
        {problems.map((problem, index) => (
          <ProblemRow key={key(problem)} problem={problem} isExplained={index < EXPLAINED} />
        ))}
      </ul>
      {(more || setProblems.length > CLUSTER_SET_PROBLEMS_MAX) && (
        <p class="notice warn">Not all problems are shown. Select a namespace to narrow the list.</p>
      )}
    </Card>
  );
}

function Alerts() {
  const { value, error } = useLoad(
    (signal) => json<{ alerts: Alert[] }>("/kontiki/v1/alerts", { signal }),
    [],
    { everyMs: ALERTS_MS },
  );
  if (hasCode(error, 503)) return <p class="notice warn">Alerts may be missing: {messageOf(error)}</p>;
  const isInScope = (alert: Alert) =>
    !namespace.value || !alert.namespace || alert.namespace === namespace.value;
  const alerts = value?.alerts.filter(isInScope) ?? [];
  if (!alerts.length) return null;
  const tone = ({ state, severity }: Alert) =>
    state === "pending" ? "neutral" : severity === "critical" ? "bad" : "warn";
  return (
    <Card
      title="Prometheus alerts"
      tools={alerts.length > ALERTS_SHOWN && `${ALERTS_SHOWN} of ${alerts.length}`}
    >
      <Table
        label="Alerts"
        rows={alerts.slice(0, ALERTS_SHOWN)}
        columns={[
          { title: "Alert", cell: (alert) => alert.name },
          { title: "State", cell: (alert) => <Badge tone={tone(alert)}>{alert.state}</Badge> },
          { title: "Namespace", cell: (alert) => alert.namespace },
          { title: "Message", class: "wrap", cell: (alert) => alert.description || alert.summary },
          { title: "Since", class: "muted", cell: (alert) => <Age time={alert.since} /> },
        ]}
      />
    </Card>
  );
}

function Servers({ items, answering, backup }: NonNullable<Overview["servers"]>) {
  const lastBackup = backup?.last ? <Age time={backup.last} suffix=" ago" /> : "none yet";
  return (
    <Card
      title="Servers"
      tools={
        backup && (
          <span class="muted">
            Last backup on {answering}: {lastBackup}
          </span>
        )
      }
    >
      <Table
        label="Servers"
        rows={items}
        columns={[
          { title: "Name", cell: (server) => server.name },
          {
            title: "Role",
            cell: ({ answers, leads, votes }) =>
              answers === false ? (
                <Badge tone="bad">Unreachable</Badge>
              ) : (
                <Badge tone={leads ? "accent" : "neutral"}>
                  {leads ? "Leader" : votes ? "Follower" : "Learner"}
                </Badge>
              ),
          },
          {
            title: "Lag (entries)",
            class: "number",
            cell: (server) => server.lag?.toLocaleString() ?? "–",
          },
        ]}
      />
    </Card>
  );
}

function Nodes({ items, total }: NonNullable<Overview["nodes"]>) {
  const cores = (amount: number) => `${Number(amount.toFixed(2))} cores`;
  const state = ({ ready, cordoned }: Node) =>
    ready ? (
      <Badge tone={cordoned ? "warn" : "good"}>{cordoned ? "Cordoned" : "Ready"}</Badge>
    ) : (
      <Badge tone="bad">Not ready</Badge>
    );
  return (
    <Card
      title="Nodes"
      tools={
        total > items.length && <span class="muted">Showing the {items.length} least healthy or busiest</span>
      }
    >
      {items.length ? (
        <Table
          label="Nodes"
          rows={items}
          columns={[
            { title: "Name", cell: (node) => <ObjectLink kind="Node" name={node.name} /> },
            { title: "State", cell: state },
            { title: "CPU", cell: (node) => <Meter {...node.cpu} unit={cores} /> },
            { title: "Memory", cell: (node) => <Meter {...node.memory} unit={bytes} /> },
            { title: "Disk", cell: (node) => <Meter {...node.disk} unit={bytes} /> },
            { title: "Pods", class: "number", cell: ({ pods }) => `${pods.used} / ${pods.capacity}` },
          ]}
        />
      ) : (
        <Empty title="The cluster has no nodes" />
      )}
    </Card>
  );
}

function Meter({ used, capacity, unit }: Gauge & { unit: (amount: number) => string }) {
  if (used === null || !capacity) return <span class="muted">–</span>;
  const percent = Math.min(100, Math.round((100 * used) / capacity));
  return (
    <span class={`meter ${percent < 90 ? "accent" : "bad"}`} title={`${unit(used)} of ${unit(capacity)}`}>
      <span>
        <i style={{ width: `${percent}%` }} />
      </span>
      {percent} %
    </span>
  );
}
