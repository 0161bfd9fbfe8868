// The YAML tab. It tracks the live object until the first keystroke starts a draft.
import { signal } from "@preact/signals";
import { useMemo, useState } from "preact/hooks";
import { token } from "../api/client";
import type { KubeObject } from "../api/kinds";
import { permissionTo } from "../api/objects";
import { useCanI } from "../api/rights";
import { toYaml } from "../api/yaml";
import { selectedTime } from "../location";
import { is } from "../object/references";
import type { TabProps } from "../pages";
import { Empty } from "../ui/states";
import { type Draft, Review } from "./review";
import { Editor } from "./view";

/** Drafts by object UID. They survive navigation and are cleared when the session changes. */
const drafts = signal<Record<string, Draft | undefined>>({});
token.subscribe(() => (drafts.value = {}));
addEventListener(
  "beforeunload",
  (event) => Object.values(drafts.value).some(Boolean) && event.preventDefault(),
);

export function YamlTab({ target, object }: TabProps) {
  const [isRevealed, setRevealed] = useState(false);
  const [isReviewing, setReviewing] = useState(false);
  const isEditable = useCanI(permissionTo("patch", target)) && !selectedTime.value;
  const live = useMemo(() => toYaml(object), [object?.metadata.resourceVersion]);
  if (!object) return null;
  if (is(object, "Secret") && !isRevealed) {
    return (
      <Empty icon="lock" title="The YAML contains Secret values">
        <button onClick={() => setRevealed(true)}>Show</button>
      </Empty>
    );
  }

  const { uid } = object.metadata;
  const draft = isEditable ? drafts.value[uid] : undefined;
  const keep = (draft?: Draft) => (drafts.value = { ...drafts.value, [uid]: draft });
  const edit = (text: string, base: KubeObject = drafts.value[uid]?.base ?? object) => keep({ base, text });
  const hint = !isEditable
    ? selectedTime.value
      ? "Historical views are read-only."
      : "You do not have permission to edit this object."
    : draft
      ? "Unsaved changes. Concurrent changes to other fields are preserved."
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
