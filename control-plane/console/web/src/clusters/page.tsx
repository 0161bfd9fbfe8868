// The Clusters page: cluster set members and, on the hub, Placements with their replica shares.
import type { KubeObject } from "../api/kinds";
import { LIST_MAX } from "../api/objects";
import { Age, Badge, Card, Heading, ObjectLink, type Tone } from "../ui/parts";
import { Await, Empty } from "../ui/states";
import { Table } from "../ui/table";
import { clusters, PROFILES, usePlacements } from "./load";
import { type Cluster, condition, GROUP, sharesOf } from "./set";
import { State, switchHref } from "./switcher";

/** Badge tone and suffix for the share of an unhealthy cluster. */
const SHARES = new Map<string, [Tone, string]>([
  ["Unreachable", ["bad", ", unreachable"]],
  ["FailedOver", ["bad", ", failed over"]],
  ["Returning", ["warn", ", returning"]],
]);

export function ClustersPage() {
  const placements = usePlacements();
  const hub = clusters.value.find(({ isHub }) => isHub);
  return (
    <>
      <Heading title="Clusters" />
      {clusters.value.length ? (
        <Card title="Cluster set members">
          <Members />
        </Card>
      ) : (
        <Empty title="No clusters to show">
          This cluster is not in a cluster set, or you do not have permission to list ClusterProfiles.
        </Empty>
      )}
      {hub && !hub.isOwn && !placements.value && (
        <p class="muted">Placements are managed on the hub cluster, {hub.name}.</p>
      )}
      {Boolean(placements.value ?? placements.error) && (
        <Card
          title="Placements"
          tools={placements.value?.more && <span class="muted">Showing the first {LIST_MAX}</span>}
        >
          <Await of={placements}>{(listed) => <Placements items={listed?.items ?? []} />}</Await>
        </Card>
      )}
    </>
  );
}

const Members = () => (
  <Table
    label="Clusters"
    rows={clusters.value}
    rowKey={({ name }) => name}
    columns={[
      { title: "Name", cell: ({ name }) => <ObjectLink {...PROFILES} kind="ClusterProfile" name={name} /> },
      {
        title: "Role",
        cell: ({ isHub }) => (isHub ? <Badge tone="accent">Hub</Badge> : <Badge>Member</Badge>),
      },
      { title: "State", cell: State },
      { title: "Since", class: "muted", cell: ({ since }) => <Age time={since} /> },
      { title: "Version", cell: ({ version }) => version },
      { title: "Pod CIDRs", class: "mono", cell: ({ podCidrs }) => podCidrs.join(", ") },
      { title: "Console", class: "wrap", cell: ConsoleLink },
    ]}
  />
);

const ConsoleLink = (cluster: Cluster) =>
  cluster.console && !cluster.isOwn ? (
    <a href={switchHref(cluster)} rel="noreferrer">
      {cluster.console}
    </a>
  ) : (
    <span class="muted">{cluster.isOwn ? "This cluster" : "–"}</span>
  );

const Placements = ({ items }: { items: KubeObject[] }) =>
  items.length ? (
    <Table
      label="Placements"
      rows={items}
      rowKey={({ metadata }) => metadata.uid}
      columns={[
        { title: "Namespace", cell: ({ metadata }) => metadata.namespace },
        {
          title: "Name",
          cell: ({ metadata }) => <ObjectLink {...metadata} group={GROUP} kind="Placement" />,
        },
        { title: "Strategy", cell: ({ spec }) => spec?.strategy },
        { title: "State", cell: Readiness },
        {
          title: "Ready",
          class: "number",
          cell: ({ status }) =>
            status?.replicas ? `${status.readyReplicas ?? 0} / ${status.replicas}` : "–",
        },
        { title: "Shares", class: "wrap", cell: Shares },
      ]}
    />
  ) : (
    <Empty title="No Placements" />
  );

function Readiness(placement: KubeObject) {
  const { status, reason = "Pending", message } = condition(placement, "Ready") ?? {};
  return (
    <span title={message}>
      <Badge tone={status === "True" ? "good" : "warn"}>{reason}</Badge>
    </span>
  );
}

const Shares = (placement: KubeObject) => (
  <span class="row">
    {sharesOf(placement).map(({ name, state, replicas }) => {
      const [tone, remark] = SHARES.get(state) ?? ["neutral", ""];
      return <Badge tone={tone}>{`${name}${replicas === undefined ? "" : `: ${replicas}`}${remark}`}</Badge>;
    })}
  </span>
);
