// Renders a revision with its changed fields, and the restore dialog.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import {
  type Changed,
  type Operation,
  report,
  restore,
  type Revision,
  type Step,
  describe,
} from "../api/history";
import { useLoad } from "../api/load";
import { count } from "../format";
import type { Query } from "../location";
import { Dialog } from "../ui/dialog";
import { Age, Badge, ObjectLink, type Tone } from "../ui/parts";
import { Await } from "../ui/states";
import { toast } from "../ui/toast";
import "./changes.css";

/** Number of changed fields shown until the list is expanded. */
const FIELDS_SHOWN = 4;
/** Maximum dry-run steps to list. */
const STEPS_SHOWN = 200;
const STEP_TONES: Record<Step["action"], Tone> = {
  create: "good",
  update: "accent",
  delete: "bad",
  skip: "neutral",
};

const show = (value: unknown) => (typeof value === "string" && value ? value : JSON.stringify(value));

function Fields({ of: { changes = [], omitted = 0 } }: { of: Changed }) {
  const [isWhole, setWhole] = useState(false);
  const shown = isWhole ? changes : changes.slice(0, FIELDS_SHOWN);
  if (!changes.length) return null;
  return (
    <ul class="fields mono">
      {shown.map((change) => (
        <li>
          <span>{change.path}</span>
          {change.hidden && <span class="muted">changed (no permission to view values)</span>}
          {change.old !== undefined && <del class="bad">{show(change.old)}</del>}
          {change.old !== undefined && <span class="muted">→</span>}
          {change.new !== undefined && <ins class="good">{show(change.new)}</ins>}
          {change.old !== undefined && change.new === undefined && <span class="muted">removed</span>}
        </li>
      ))}
      {shown.length < changes.length ? (
        <li>
          <button type="button" class="quiet" onClick={() => setWhole(true)}>
            Show {count(changes.length - shown.length, "more field")}
          </button>
        </li>
      ) : (
        omitted > 0 && <li class="muted">and {count(omitted, "more field")}</li>
      )}
    </ul>
  );
}

/** Shows the user, action, object and time of a revision. `children` are its action buttons. */
export const Change = ({ of, children }: { of: Revision; children?: ComponentChildren }) => (
  <div class="change">
    <div class="grow">
      <p>
        <strong class={of.user.startsWith("system:") ? "muted" : undefined}>
          {of.user || "Unknown user"}
        </strong>{" "}
        {of.action === "updated" ? "changed" : of.action}{" "}
        <ObjectLink {...of} tab="history">
          {describe(of)}
        </ObjectLink>{" "}
        <span class="muted">
          {of.time && <Age time={of.time} suffix=" ago" />}
          {of.impersonator && `, impersonated by ${of.impersonator}`}
          {of.note && `; ${of.note}`}
        </span>
      </p>
      <Fields of={of} />
    </div>
    <div class="row">{children}</div>
  </div>
);

export interface Restoration {
  title: string;
  confirm: string;
  operation: Operation;
  query: Query;
}

/** Shows the dry run of a rollback or undelete, and runs it on confirmation. */
export function Restore({
  title,
  confirm,
  operation,
  query,
  onClose,
}: Restoration & { onClose: () => void }) {
  const plan = useLoad((signal) => report(operation, { ...query, dryRun: true }, signal), [operation, query]);
  const writes = (all: Step[]) => all.filter((step) => step.action !== "skip").length;
  async function run() {
    const done = await restore(operation, { ...query, unchangedSince: plan.value?.plannedAt });
    toast(`Restored ${count(writes(done), "object")}.`);
  }
  return (
    <Dialog wide {...{ title, confirm, onClose }} onConfirm={run} disabled={!writes(plan.value?.steps ?? [])}>
      <Await of={plan}>
        {({ steps: all }) => (
          <>
            <p class="muted">
              {writes(all)
                ? "Nothing has been changed yet. The dry run planned these steps:"
                : all.length
                  ? "Nothing would be restored:"
                  : "There is nothing to do."}
            </p>
            <ol class="steps">
              {all.slice(0, STEPS_SHOWN).map((step) => (
                <li>
                  <Badge tone={STEP_TONES[step.action]}>{step.action}</Badge> {describe(step)}{" "}
                  <span class="muted">{step.note && `(${step.note})`}</span>
                  {step.error && <p class="notice bad">{step.error}</p>}
                  <Fields of={step} />
                </li>
              ))}
            </ol>
            {all.length > STEPS_SHOWN && <p>And {count(all.length - STEPS_SHOWN, "more step")}.</p>}
          </>
        )}
      </Await>
    </Dialog>
  );
}
