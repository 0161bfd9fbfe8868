// The page that creates or applies objects from YAML.
import { signal } from "@preact/signals";
import { useState } from "preact/hooks";
import { messageOf, token } from "../api/client";
import { objectHref } from "../api/kinds";
import { useLoad } from "../api/load";
import { count } from "../format";
import { go, namespace, selectedTime } from "../location";
import { is } from "../object/references";
import { Dialog } from "../ui/dialog";
import { Diff } from "../ui/diff";
import { Heading } from "../ui/parts";
import { Empty, Loading } from "../ui/states";
import { toast } from "../ui/toast";
import { applyAll, describe, plan, type Step } from "./manifests";
import { briefly, shown } from "./review";
import { Editor } from "./view";

/** The draft survives navigation and is cleared when the session changes. */
const draft = signal("");
token.subscribe(() => (draft.value = ""));
addEventListener("beforeunload", (event) => draft.value && event.preventDefault());

export function CreatePage() {
  const [isReviewing, setReviewing] = useState(false);
  const fallback = namespace.value || "default";
  if (selectedTime.value) return <Empty icon="clock" title="Objects can be created only in the live view" />;
  return (
    <>
      <Heading title="Create or apply" />
      <div class="card editor">
        <header>
          <span class="muted grow">
            Paste YAML or JSON, or drop a file. The default namespace is <code>{fallback}</code>.
          </span>
          <button class="primary" disabled={!draft.value.trim()} onClick={() => setReviewing(true)}>
            Review
          </button>
        </header>
        <Editor text={draft.value} onChange={(text) => (draft.value = text)} />
        {isReviewing && <Review fallback={fallback} onClose={() => setReviewing(false)} />}
      </div>
    </>
  );
}

function Review({ fallback, onClose }: { fallback: string; onClose: () => void }) {
  const { value: steps, error } = useLoad((signal) => plan(draft.peek(), fallback, signal), []);
  async function confirm() {
    const text = draft.peek();
    const [first, ...more] = await applyAll(steps ?? []);
    toast(`Applied ${count(more.length + 1, "object")}.`);
    // The user may have closed the dialog and continued to type.
    if (draft.peek() !== text) return;
    draft.value = "";
    if (first && !more.length) go(objectHref(first));
  }
  const overwrites = steps?.some((step) => step.conflict !== undefined);
  return (
    <Dialog
      title={steps ? `Apply ${count(steps.length, "object")}?` : "Apply"}
      confirm={overwrites ? "Overwrite" : "Apply"}
      danger={overwrites}
      wide
      disabled={!steps || steps.some((step) => step.error && !step.mayDepend)}
      onConfirm={confirm}
      onClose={onClose}
    >
      {steps ? (
        steps.map((step) => <Outcome step={step} />)
      ) : error ? (
        <pre class="notice bad" role="alert">
          {messageOf(error)}
        </pre>
      ) : (
        <Loading />
      )}
    </Dialog>
  );
}

function Outcome({ step }: { step: Step }) {
  const { before, after, conflict, error, mayDepend } = step;
  if (!after) {
    return (
      <pre class={mayDepend ? "notice warn" : "notice bad"} role="alert">
        {describe(step)}: {briefly(messageOf(error))}
        {mayDepend && "\nIt may need an object above, so it is checked when it is applied."}
      </pre>
    );
  }
  return (
    <>
      {/* The diff of a Secret contains its stored values. */}
      <details open={!is(after, "Secret")}>
        <summary>
          {before ? "Update" : "Create"} {describe(step)}
        </summary>
        <Diff before={before ? shown(before) : ""} after={shown(after)} />
      </details>
      {conflict && <pre class="notice warn">{conflict}</pre>}
    </>
  );
}
