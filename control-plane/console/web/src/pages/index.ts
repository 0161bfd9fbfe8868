// Registers the top-level pages and object tabs. Add new ones here.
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
  /** Whether the page appears in navigation and search. Defaults to true. */
  isOffered?: () => boolean;
  View: (props: object) => ComponentChildren;
}

/** `object` is undefined if it does not exist at the selected time, and is replaced on every change. */
export interface TabProps {
  target: Target;
  object?: KubeObject;
}

export interface Tab {
  /** The value of the parameter `tab`. */
  id: string;
  title: string;
  applies?: (kind: Kind) => boolean;
  /** Whether the tab is also available for a deleted object. */
  supportsDeleted?: boolean;
  View: (props: TabProps) => ComponentChildren;
}

/** Top-level pages, in navigation order. */
export const PAGES: Page[] = [
  { path: "/", title: "Overview", icon: "pulse", View: OverviewPage },
  { path: "/history", title: "History", icon: "clock", View: HistoryPage },
  { path: "/logs", title: "Logs", icon: "lines", View: lazy(async () => (await import("./logs")).LogsPage) },
  {
    path: "/create",
    title: "Create",
    icon: "plus",
    View: lazy(async () => (await import("../editor/create")).CreatePage),
  },
  {
    path: "/clusters",
    title: "Clusters",
    icon: "globe",
    isOffered: () => clusters.value.length > 0,
    View: ClustersPage,
  },
];

export const offeredPages = () => PAGES.filter((page) => page.isOffered?.() ?? true);

/** Tabs shown after Summary and YAML, which every object has. */
export const TABS: Tab[] = [
  { id: "history", title: "History", supportsDeleted: true, View: HistoryTab },
  {
    id: "logs",
    title: "Logs",
    applies: oneOf(...WORKLOADS),
    supportsDeleted: true,
    View: lazy(async () => (await import("./logs")).LogsTab),
  },
  {
    id: "charts",
    title: "Charts",
    applies: oneOf("/nodes", ...WORKLOADS),
    supportsDeleted: true,
    View: lazy(async () => (await import("./charts")).ChartsTab),
  },
  {
    id: "shell",
    title: "Shell",
    applies: oneOf("/pods"),
    View: lazy(async () => (await import("./shell")).ShellTab),
  },
];

/** Components in the toolbar above every page. */
export const BAR: ((props: object) => ComponentChildren)[] = [Slider];
