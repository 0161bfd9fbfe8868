import { stringify } from "yaml";
import { exactJson } from "./client";
import { type KubeObject, LAST_APPLIED } from "./kinds";

/** Parses YAML documents on the server, which reads scalars as kubectl does. For example, `0400` is octal. */
export const fromYaml = (text: string) =>
  exactJson<unknown[]>("/kontiki/v1/yaml", { headers: { "Content-Type": "application/yaml" }, body: text });

/** Serializes to kubectl-compatible YAML, omitting `managedFields` and the last-applied annotation. */
export function toYaml(value: unknown): string {
  const shown = structuredClone(value) as { metadata?: Partial<KubeObject["metadata"]> } | undefined;
  delete shown?.metadata?.managedFields;
  delete shown?.metadata?.annotations?.[LAST_APPLIED];
  const options = { compat: "yaml-1.1", lineWidth: 0, indentSeq: false, sortMapEntries: true };
  return shown == null ? "" : stringify(shown, options);
}
