// The page of one object: its heading, its actions and its tabs.
import { hasCode } from "../api/client";
import { type KubeObject, objectHref, tablePage, type Target, title } from "../api/kinds";
import { LIVE_MS, useLoad } from "../api/load";
import { read } from "../api/objects";
import { href, moment, param } from "../location";
import { type Tab, TABS } from "../pages";
import { Badge, Heading, ObjectLink } from "../ui/parts";
import { Await, Empty, lazy } from "../ui/states";
import { Actions } from "./actions";
import { health } from "./health";
import { Summary } from "./summary";

const SUMMARY: Tab = { id: "", title: "Summary", View: Summary };
const YAML: Tab = {
  id: "yaml",
  title: "YAML",
  View: lazy(async () => (await import("../editor/tab")).YamlTab),
};

export function ObjectPage({ target }: { target: Target }) {
  const { kind, namespace, name } = target;
  const loaded = useLoad<KubeObject | null>(
    (signal) => read(target, signal).catch((error) => (hasCode(error, 404) ? null : Promise.reject(error))),
    [],
    { everyMs: LIVE_MS, keep: true },
  );
  const object = loaded.value ?? undefined;
  const tabs = [SUMMARY, YAML, ...TABS].filter((tab) => tab.applies?.(kind) ?? true);
  const tab = tabs.find(({ id }) => id === param("tab")) ?? SUMMARY;
  const state = object && health(object);
  const above = (
    <>
      <a href={href(tablePage(kind))}>{title(kind)}</a>
      {namespace && (
        <>
          {" / "}
          <ObjectLink kind="namespaces" name={namespace} />
        </>
      )}
    </>
  );
  return (
    <>
      <Heading title={name} above={above} beside={state && <Badge tone={state.tone}>{state.text}</Badge>}>
        {object && !moment.value && <Actions key={object.metadata.uid} target={target} object={object} />}
      </Heading>
      <nav class="tabs" aria-label="Views of this object">
        {tabs.map((each) => (
          <a href={objectHref(target, { tab: each.id })} aria-current={each === tab ? "page" : undefined}>
            {each.title}
          </a>
        ))}
      </nav>
      <Await of={loaded}>
        {() =>
          object || tab.outlives ? (
            <tab.View target={target} object={object} />
          ) : (
            <Empty title={`There ${moment.value ? "was" : "is"} no ${kind.kind} of this name`}>
              If it was deleted, <a href={objectHref(target, { tab: "history" })}>its history</a> says by
              whom, and can bring it back.
            </Empty>
          )
        }
      </Await>
    </>
  );
}
