// What may be written at a place in a YAML text, by the kind's OpenAPI schema.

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
 * The keys above the end of `lines`, outermost first. It goes by indentation, because a text that is being typed
 * seldom parses.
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

/** The schema itself, of what it refers to, or of the items if it is a list. */
export function resolve(schemas: Schemas, schema?: Schema): Schema | undefined {
  // References of a hostile schema could go in a circle.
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
