// The cluster's name in the bar, and the way to the same view in another cluster's own console. Only the view goes along.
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

/** The parameter `cluster` tells the other console which cluster was meant. */
export const switchHref = ({ name, console }: Cluster) =>
  `https://${console}${here({ cluster: name, offset: undefined })}`;

/** The cluster that the user has switched to, if the address says so. */
export const meantCluster = () => (isClusterName(param("cluster")) ? param("cluster") : "");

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
            Each cluster has its own console, sign-in and rights, and gives its own address: look at the host.
            Never paste one cluster's code into another's console.{" "}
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
      <span class="grow muted">{isOwn ? "This cluster" : (console ?? "No address of a console")}</span>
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

/** A member may give another member's address as its own, so that somebody acts in the wrong cluster. */
export function WrongCluster() {
  const [own, meant] = [clusters.value.find(({ isOwn }) => isOwn), meantCluster()];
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
