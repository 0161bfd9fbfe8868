// Before a draft is saved: a dry run on the newest object, and the difference that it would make.
import { parse } from "yaml";
import { ApiError, hasCode, messageOf } from "../api/client";
import type { KubeObject, Target } from "../api/kinds";
import { useLoad } from "../api/load";
import { patch, read } from "../api/objects";
import { toYaml } from "../api/yaml";
import { Dialog } from "../ui/dialog";
import { Diff } from "../ui/diff";
import { Loading } from "../ui/states";
import { toast } from "../ui/toast";
import { conflicts, isMap, mergePatch } from "./merge";

/** How often a write is tried whose object changes between reading and writing, as its status does. */
const ATTEMPTS_MAX = 4;

export interface Draft {
  /** The object at the first keystroke. */
  base: KubeObject;
  text: string;
}

function changesOf({ base, text }: Draft) {
  try {
    const edited: unknown = parse(text);
    if (!isMap(edited) || !isMap(edited.metadata)) throw new Error("This is not an object with metadata.");
    return mergePatch(parse(toYaml(base)), edited);
  } catch (error) {
    throw new ApiError(400, messageOf(error));
  }
}

/** A dry run, or with `reviewed` a real write that overwrites no more than the review has shown. */
async function write(target: Target, draft: Draft, reviewed?: KubeObject) {
  const changes = changesOf(draft);
  for (let attempt = 1; ; attempt++) {
    const before = await read(target);
    if (reviewed && conflicts(changes, reviewed, before).length) {
      throw new Error(
        "Somebody has just changed the same fields. Nothing was saved; look at the difference again.",
      );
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

/** The server quotes the whole object before it names an unknown field. */
const briefly = (message: string) => message.replace(/^.*: strict decoding error: /s, "");

const shown = (object: KubeObject) =>
  toYaml({ ...object, metadata: { ...object.metadata, generation: undefined, resourceVersion: undefined } });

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
          <p class="muted">The server accepts this in a dry run. With its defaults, this is what changes:</p>
          {overwrites && (
            <p class="notice warn">
              Somebody else has changed <code>{trial.overwritten.join(", ")}</code> since you began. Saving
              overwrites that.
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
