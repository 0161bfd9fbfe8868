// The review dialog: dry-runs a draft against the latest object and shows the diff before saving.
import { ApiError, hasCode, messageOf } from "../api/client";
import type { KubeObject, Target } from "../api/kinds";
import { useLoad } from "../api/load";
import { patch, read } from "../api/objects";
import { fromYaml, toYaml } from "../api/yaml";
import { Dialog } from "../ui/dialog";
import { Diff } from "../ui/diff";
import { Loading } from "../ui/states";
import { toast } from "../ui/toast";
import { conflicts, isMap, mergePatch } from "./merge";

/** Maximum write attempts on conflicts, which status updates can cause. */
const ATTEMPTS_MAX = 4;

export interface Draft {
  /** The object at the first keystroke. */
  base: KubeObject;
  text: string;
}

async function changesOf({ base, text }: Draft) {
  const [[original], [edited, ...more]] = await Promise.all([fromYaml(toYaml(base)), fromYaml(text)]);
  if (!isMap(original) || !isMap(edited) || !isMap(edited.metadata) || more.length)
    throw new ApiError(400, "The YAML must be one object with metadata.");
  return mergePatch(original, edited);
}

/** Performs a dry run or, with `reviewed`, a real write that overwrites only what the review showed. */
async function write(target: Target, draft: Draft, reviewed?: KubeObject) {
  const changes = await changesOf(draft);
  for (let attempt = 1; ; attempt++) {
    const before = await read(target);
    if (reviewed && conflicts(changes, reviewed, before).length) {
      throw new Error("The same fields were changed concurrently. Nothing was saved. Review the diff again.");
    }
    const metadata = {
      ...(changes.metadata as object),
      uid: draft.base.metadata.uid,
      resourceVersion: before.metadata.resourceVersion,
    };
    try {
      const after = await patch(target, { ...changes, metadata }, { dryRun: !reviewed });
      return { before, after, overwritten: conflicts(changes, draft.base, before) };
    } catch (error) {
      if (!hasCode(error, 409) || attempt === ATTEMPTS_MAX) throw error;
    }
  }
}

/** Strips the copy of the object that precedes a strict decoding error. */
export const briefly = (message: string) => message.replace(/^.*: strict decoding error: /s, "");

/** Serializes an object without the fields in which a dry run differs from the real write. */
export function shown(object: KubeObject) {
  const unset = { uid: undefined, creationTimestamp: undefined };
  const metadata = { ...object.metadata, ...unset, generation: undefined, resourceVersion: undefined };
  return toYaml({ ...object, metadata });
}

export function Review(props: { target: Target; draft: Draft; onSaved: () => void; onClose: () => void }) {
  const { target, draft } = props;
  const { value: trial, error } = useLoad(() => write(target, draft), []);
  async function save() {
    await write(target, draft, trial?.before);
    props.onSaved();
    toast(`Saved ${target.name}.`);
  }
  const overwrites = Boolean(trial?.overwritten.length);
  return (
    <Dialog
      title={`Save ${target.name}?`}
      confirm={overwrites ? "Overwrite" : "Save"}
      danger={overwrites}
      wide
      disabled={!trial}
      onConfirm={save}
      onClose={props.onClose}
    >
      {trial ? (
        <>
          <p class="muted">The dry run succeeded. These changes, including defaults, will be applied:</p>
          {overwrites && (
            <p class="notice warn">
              Another client has changed <code>{trial.overwritten.join(", ")}</code> since you started
              editing. Saving overwrites those changes.
            </p>
          )}
          <Diff before={shown(trial.before)} after={shown(trial.after)} />
        </>
      ) : error ? (
        <pre class="notice bad" role="alert">
          {briefly(messageOf(error))}
        </pre>
      ) : (
        <Loading />
      )}
    </Dialog>
  );
}
