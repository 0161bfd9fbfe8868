import { stringify } from "yaml";
import { type KubeObject, LAST_APPLIED } from "./kinds";

/** Serializes to kubectl-compatible YAML, omitting `managedFields` and the last-applied annotation. */
export function toYaml(value: unknown): string {
  const shown = structuredClone(value) as { metadata?: Partial<KubeObject["metadata"]> } | undefined;
  delete shown?.metadata?.managedFields;
  delete shown?.metadata?.annotations?.[LAST_APPLIED];
  const options = { compat: "yaml-1.1", lineWidth: 0, indentSeq: false, sortMapEntries: true };
  return shown == null ? "" : stringify(shown, options);
}
