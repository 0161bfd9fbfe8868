// What is wrong first; then servers and nodes.
import { hasCode, json, messageOf } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import { clusters, usePlacements } from "../clusters/load";
import { troublesOf } from "../clusters/set";
import { bytes, count } from "../format";
import { href, moment, namespace } from "../location";
import { Age, Badge, Card, Heading, ObjectLink } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import { Table } from "../ui/table";
import { Revisions } from "./history";
import { type Problem, ProblemRow } from "./problem";
import "./overview.css";

/** So many problems load their changes and last lines without being asked. */
const EXPLAINED = 5;
/** One lost cluster makes all Placements fail over, and they must not bury the other problems. */
const TROUBLES_SHOWN = 20;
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

/** A part is null if the user may not list it. */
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
  if (!moment.value) return <Present />;
  return (
    <>
      <Heading title="Overview" />
      <p class="notice">
        Problems are known only of the present. These changes led up to the moment that you chose.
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
  const unseen = [!pods && "all pods", !nodes && "nodes and servers"].filter(Boolean).join(", nor ");
  const troubles = troublesOf(clusters.value, usePlacements().value?.items ?? []);
  return (
    <Card title="What is wrong">
      {!problems.length && !troubles.length && (
        <Empty icon="check" title={unseen ? "Nothing is wrong with what you may see" : "Nothing is wrong"}>
          {unseen
            ? `You may not list ${unseen}.`
            : "Pods, rollouts, deletions, nodes, servers, certificates and backups were checked."}
        </Empty>
      )}
      <ul class="entries flush">
        {troubles.slice(0, TROUBLES_SHOWN).map(({ since = null, ...trouble }) => (
          <ProblemRow
            key={trouble.summary}
            problem={{ ...trouble, since, reason: "", object: null, pod: null, uses: [] }}
            to={href("/clusters")}
          />
        ))}
        {problems.map((problem, index) => (
          <ProblemRow key={key(problem)} problem={problem} isExplained={index < EXPLAINED} />
        ))}
      </ul>
      {(more || troubles.length > TROUBLES_SHOWN) && (
        <p class="notice warn">There are more problems than these. Choose a namespace to see its own.</p>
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
      title="Alerts of Prometheus"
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
  const made = backup?.last ? <Age time={backup.last} suffix=" ago" /> : "none yet";
  return (
    <Card
      title="Servers"
      tools={
        backup && (
          <span class="muted">
            Backup of {answering}: {made}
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
                <Badge tone="bad">No answer</Badge>
              ) : (
                <Badge tone={leads ? "accent" : "neutral"}>
                  {leads ? "Leader" : votes ? "Follower" : "Learner"}
                </Badge>
              ),
          },
          {
            title: "Lag, in entries",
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
      tools={total > items.length && <span class="muted">The {items.length} that are worst off</span>}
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
