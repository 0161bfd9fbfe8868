// The YAML of an object. It follows the object until the first keystroke, and is then a draft.
import { EditorState, Transaction } from "@codemirror/state";
import { EditorView } from "@codemirror/view";
import { signal } from "@preact/signals";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { token } from "../api/client";
import type { Kind, KubeObject } from "../api/kinds";
import { rightTo } from "../api/objects";
import { useMay } from "../api/rights";
import { toYaml } from "../api/yaml";
import { moment } from "../location";
import { is } from "../object/references";
import type { TabProps } from "../pages";
import { Empty } from "../ui/states";
import { extensions } from "./codemirror";
import { type Draft, Review } from "./review";

/** By uid. They outlive a look at another page, but not the session. */
const drafts = signal<Record<string, Draft | undefined>>({});
token.subscribe(() => (drafts.value = {}));
addEventListener(
  "beforeunload",
  (event) => Object.values(drafts.value).some(Boolean) && event.preventDefault(),
);

export function YamlTab({ target, object }: TabProps) {
  const [isRevealed, setRevealed] = useState(false);
  const [isReviewing, setReviewing] = useState(false);
  const isEditable = useMay(rightTo("patch", target)) && !moment.value;
  const live = useMemo(() => toYaml(object), [object?.metadata.resourceVersion]);
  if (!object) return null;
  if (is(object, "Secret") && !isRevealed) {
    return (
      <Empty icon="lock" title="This shows the values of the Secret">
        <button onClick={() => setRevealed(true)}>Show</button>
      </Empty>
    );
  }

  const { uid } = object.metadata;
  const draft = isEditable ? drafts.value[uid] : undefined;
  const keep = (draft?: Draft) => (drafts.value = { ...drafts.value, [uid]: draft });
  const edit = (text: string, base: KubeObject = drafts.value[uid]?.base ?? object) => keep({ base, text });
  const hint = !isEditable
    ? moment.value
      ? "The past cannot be edited."
      : "You may not change this object."
    : draft
      ? "Not saved yet. What others change meanwhile is kept."
      : "Type to edit. Ctrl-Space completes fields.";

  return (
    <div class="card editor">
      <header>
        <span class="muted grow">{hint}</span>
        {draft && <button onClick={() => keep()}>Discard</button>}
        {isEditable && (
          <button class="primary" disabled={!draft} onClick={() => setReviewing(true)}>
            Review changes
          </button>
        )}
      </header>
      <Editor kind={target.kind} text={draft?.text ?? live} onChange={isEditable ? edit : undefined} />
      {isReviewing && draft && (
        <Review target={target} draft={draft} onSaved={() => keep()} onClose={() => setReviewing(false)} />
      )}
    </div>
  );
}

function Editor({ kind, text, onChange }: { kind: Kind; text: string; onChange?: (text: string) => void }) {
  const parent = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(undefined);
  const newest = useRef(onChange);
  newest.current = onChange;

  useLayoutEffect(() => {
    const state = EditorState.create({
      doc: text,
      extensions: extensions(kind, onChange && ((text) => newest.current?.(text))),
    });
    view.current = new EditorView({ state, parent: parent.current! });
    return () => view.current?.destroy();
  }, [!onChange]);

  useLayoutEffect(() => {
    const shown = view.current?.state;
    if (!shown || shown.doc.toString() === text) return;
    view.current?.dispatch({
      changes: { from: 0, to: shown.doc.length, insert: text },
      selection: { anchor: Math.min(shown.selection.main.head, text.length) },
      userEvent: "follow",
      annotations: Transaction.addToHistory.of(false),
    });
  }, [text]);

  return <div ref={parent} class="flush" />;
}
