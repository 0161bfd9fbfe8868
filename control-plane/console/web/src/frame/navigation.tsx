import { messageOf } from "../api/client";
import { findKind, type Kind, kinds, tablePage, title } from "../api/kinds";
import { useLoad } from "../api/load";
import { readSession, signOut } from "../api/session";
import { href, path } from "../location";
import { offeredPages } from "../pages";
import { Icon, type IconName, Logo } from "../ui/icon";
import { toast } from "../ui/toast";

/** Commonly used kinds, as `RESOURCE.GROUP`. The rest are on the "All kinds" page. */
const SECTIONS = {
  Workloads: [
    "pods",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "cronjobs.batch",
  ],
  Network: ["services", "ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io"],
  "Configuration and storage": ["configmaps", "secrets", "persistentvolumeclaims"],
  "Volume backups": ["volumebackups.kontiki.io", "volumeoperations.kontiki.io", "backuplocations.kontiki.io"],
  Cluster: ["nodes", "namespaces", "events"],
};
const CUSTOM_KINDS_MAX = 12;

const isCustom = ({ group }: Kind) =>
  group.includes(".") && !group.endsWith(".k8s.io") && group !== "kontiki.io";

function named(name: string): Kind[] {
  const [resource = "", ...group] = name.split(".");
  const kind = findKind(group.join("."), resource);
  return kind ? [kind] : [];
}

export function Navigation() {
  const session = useLoad(readSession, [], { keep: true }).value;
  return (
    <div class="navigation">
      <a class="brand" href={href("/")}>
        <Logo />
        Kontiki
      </a>
      <nav aria-label="Pages">
        {offeredPages().map((page) => (
          <Entry to={page.path} text={page.title} icon={page.icon} />
        ))}
        <Entry to="/kinds" text="All kinds" icon="grid" />
        {Object.entries(SECTIONS).map(([name, members]) => (
          <Section name={name} members={members.flatMap(named)} />
        ))}
        <Section name="Custom resources" members={kinds.value.filter(isCustom).slice(0, CUSTOM_KINDS_MAX)} />
      </nav>
      <div class="user">
        <span class="grow" title={session?.groups.join(", ")}>
          {session?.user}
        </span>
        <button
          class="quiet"
          aria-label="Sign out"
          title="Sign out"
          onClick={() => signOut().catch((error) => toast(messageOf(error), "bad"))}
        >
          <Icon name="out" />
        </button>
      </div>
    </div>
  );
}

const Section = ({ name, members }: { name: string; members: Kind[] }) =>
  members.length > 0 && (
    <div role="group" aria-label={name}>
      <p aria-hidden="true">{name}</p>
      {members.map((kind) => (
        <Entry to={tablePage(kind)} text={title(kind)} />
      ))}
    </div>
  );

const Entry = ({ to, text, icon }: { to: string; text: string; icon?: IconName }) => (
  <a href={href(to)} aria-current={path.value === to || path.value.startsWith(`${to}/`) ? "page" : undefined}>
    {icon && <Icon name={icon} />}
    {text}
  </a>
);
