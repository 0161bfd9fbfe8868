// The pages beside the tables, and the tabs of an object. A new one is a row here.
import type { ComponentChildren } from "preact";
import type { Kind, KubeObject, Target } from "../api/kinds";
import type { IconName } from "../ui/icon";

export interface Page {
  path: string;
  title: string;
  icon: IconName;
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
export const PAGES: Page[] = [];

/** After the summary and the YAML, which every object has. */
export const TABS: Tab[] = [];

/** Shown in the bar above every page. */
export const BAR: ((props: object) => ComponentChildren)[] = [];
