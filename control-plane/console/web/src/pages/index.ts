// The pages beside the tables, and the tabs of an object. A new one is a row here.
import type { ComponentChildren } from "preact";
import type { Kind, KubeObject, Target } from "../api/kinds";
import { clusters } from "../clusters/load";
import { ClustersPage } from "../clusters/page";
import type { IconName } from "../ui/icon";
import { lazy } from "../ui/states";
import { HistoryPage, HistoryTab } from "./history";
import { OverviewPage } from "./overview";
import { Slider } from "./slider";

const WORKLOADS = [
  "/pods",
  "apps/deployments",
  "apps/statefulsets",
  "apps/daemonsets",
  "apps/replicasets",
  "batch/jobs",
  "batch/cronjobs",
];
const oneOf =
  (...names: string[]) =>
  (kind: Kind) =>
    names.includes(`${kind.group}/${kind.resource}`);

export interface Page {
  path: string;
  title: string;
  icon: IconName;
  /** Whether the navigation and the search have it; always, if this is absent. */
  isOffered?: () => boolean;
  View: (props: object) => ComponentChildren;
}

/** `object` is missing if there is none at the console's moment; it is replaced whenever it changes. */
export interface TabProps {
  target: Target;
  object?: KubeObject;
}

export interface Tab {
  /** The value of the parameter `tab`. */
  id: string;
  title: string;
  applies?: (kind: Kind) => boolean;
  /** Whether it has something to show of an object that is gone. */
  outlives?: boolean;
  View: (props: TabProps) => ComponentChildren;
}

/** In the order of the navigation. */
export const PAGES: Page[] = [
  { path: "/", title: "Overview", icon: "pulse", View: OverviewPage },
  { path: "/history", title: "History", icon: "clock", View: HistoryPage },
  { path: "/logs", title: "Logs", icon: "lines", View: lazy(async () => (await import("./logs")).LogsPage) },
  {
    path: "/clusters",
    title: "Clusters",
    icon: "globe",
    isOffered: () => clusters.value.length > 0,
    View: ClustersPage,
  },
];

export const offeredPages = () => PAGES.filter((page) => page.isOffered?.() ?? true);

/** After the summary and the YAML, which every object has. */
export const TABS: Tab[] = [
  { id: "history", title: "History", outlives: true, View: HistoryTab },
  {
    id: "logs",
    title: "Logs",
    applies: oneOf(...WORKLOADS),
    outlives: true,
    View: lazy(async () => (await import("./logs")).LogsTab),
  },
  {
    id: "charts",
    title: "Charts",
    applies: oneOf("/nodes", ...WORKLOADS),
    outlives: true,
    View: lazy(async () => (await import("./charts")).ChartsTab),
  },
  {
    id: "shell",
    title: "Shell",
    applies: oneOf("/pods"),
    View: lazy(async () => (await import("./shell")).ShellTab),
  },
];

/** Shown in the bar above every page. */
export const BAR: ((props: object) => ComponentChildren)[] = [Slider];
