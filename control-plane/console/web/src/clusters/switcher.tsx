// The cluster switcher, which links to the same view in another cluster's console. No credentials are passed.
import { useState } from "preact/hooks";
import { here, href, param } from "../location";
import { Modal } from "../ui/dialog";
import { Icon } from "../ui/icon";
import { Badge } from "../ui/parts";
import { clusters } from "./load";
import { type Cluster, isClusterName } from "./set";
import "./clusters.css";

const TONES = { Healthy: "good", Unreachable: "bad", Unknown: "neutral" } as const;

export const State = ({ state }: Cluster) => <Badge tone={TONES[state]}>{state}</Badge>;

/** Links to this view in another console. The `cluster` parameter names the intended cluster. */
export const switchHref = ({ name, console }: Cluster) =>
  `https://${console}${here({ cluster: name, offset: undefined })}`;

/** Returns the intended cluster from the URL, or "". */
export const intendedCluster = () => (isClusterName(param("cluster")) ? param("cluster") : "");

export function Switcher() {
  const [isOpen, setOpen] = useState(false);
  const close = () => setOpen(false);
  if (!clusters.value.length) return null;
  const own = clusters.value.find(({ isOwn }) => isOwn);
  return (
    <>
      <button class="scope cluster" onClick={() => setOpen(true)}>
        {own && <span class="muted">Cluster</span>}
        <span>{own?.name ?? "Clusters"}</span>
        <Icon name="chevron" />
      </button>
      {isOpen && (
        <Modal label="Switch to another cluster" class="switcher" onClose={close}>
          <ul>
            {clusters.value.map((cluster) => (
              <li key={cluster.name}>
                <Choice {...cluster} />
              </li>
            ))}
          </ul>
          <p class="muted">
            Each cluster has its own console, sign-in and permissions. Clusters report their own addresses, so
            check the host name. Never paste one cluster's code into another's console.{" "}
            <a href={href("/clusters")} onClick={close}>
              See all clusters
            </a>
          </p>
        </Modal>
      )}
    </>
  );
}

function Choice(cluster: Cluster) {
  const { name, isOwn, console } = cluster;
  const text = (
    <>
      <strong>{name}</strong>
      <span class="grow muted">{isOwn ? "This cluster" : (console ?? "No console address")}</span>
      <State {...cluster} />
    </>
  );
  return console && !isOwn ? (
    <a href={switchHref(cluster)} rel="noreferrer">
      {text}
    </a>
  ) : (
    <div aria-current={isOwn || undefined}>{text}</div>
  );
}

/** Warns if this is not the intended cluster. A malicious member could advertise another member's address. */
export function WrongCluster() {
  const [own, meant] = [clusters.value.find(({ isOwn }) => isOwn), intendedCluster()];
  if (!own || !meant || own.name === meant) return null;
  return (
    <p class="banner bad">
      <Icon name="alert" />
      <span>
        <strong>This is cluster {own.name}.</strong> The link was meant for cluster {meant}.
      </span>
    </p>
  );
}
