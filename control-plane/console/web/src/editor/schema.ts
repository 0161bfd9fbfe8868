// Finds the OpenAPI schema for a position in a YAML document.

export interface Schema {
  $ref?: string;
  allOf?: Schema[];
  type?: string;
  description?: string;
  enum?: unknown[];
  items?: Schema;
  properties?: Record<string, Schema>;
  additionalProperties?: Schema;
  "x-kubernetes-group-version-kind"?: { group: string; version: string; kind: string }[];
}

export type Schemas = Record<string, Schema>;

/**
 * Returns the parent keys of the last line, outermost first. Uses indentation, because partly typed YAML
 * rarely parses.
 */
export function keysAbove(lines: string[]): string[] {
  const keys: string[] = [];
  let indent = /^[ -]*/.exec(lines.at(-1) ?? "")![0].length;
  for (const line of lines.slice(0, -1).reverse()) {
    const [, lead, key] = /^([ -]*)"?([^\s#"][^"]*?)"?:(\s|$)/.exec(line) ?? [];
    if (lead === undefined || key === undefined || lead.length >= indent) continue;
    keys.unshift(key);
    indent = lead.length;
  }
  return keys;
}

/** Resolves references and unwraps arrays to their item schema. */
export function resolve(schemas: Schemas, schema?: Schema): Schema | undefined {
  // Limit the depth, because an untrusted schema may have circular references.
  for (let step = 0; schema && step < 8; step++) {
    const next = schema.$ref
      ? schemas[schema.$ref.split("/").at(-1)!]
      : schema.allOf?.[0]?.$ref
        ? schema.allOf[0]
        : schema.items;
    if (!next) break;
    schema = next;
  }
  return schema;
}

export const schemaAt = (schemas: Schemas, root: Schema | undefined, keys: string[]) =>
  keys.reduce(
    (schema, key) => resolve(schemas, schema?.properties?.[key] ?? schema?.additionalProperties),
    root,
  );
