import { stringify } from "yaml";

/** YAML that kubectl reads back as the same value, without the managed fields of an object. */
export function toYaml(value: unknown): string {
  const shown = structuredClone(value) as { metadata?: { managedFields?: unknown } } | undefined;
  delete shown?.metadata?.managedFields;
  const options = { compat: "yaml-1.1", lineWidth: 0, indentSeq: false, sortMapEntries: true };
  return shown == null ? "" : stringify(shown, options);
}
