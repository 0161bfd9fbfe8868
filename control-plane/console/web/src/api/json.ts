// JSON with exact 64-bit integers. An integer that a `number` would round becomes a `bigint`.

/** Access to the source text of JSON values, which TypeScript declares only for a later target. */
const source = JSON as unknown as {
  parse(text: string, reviver: (key: string, value: unknown, context?: { source?: string }) => unknown): any;
  rawJSON(text: string): unknown;
};

/** The shortest integer that can be rounded. Most documents have none, and skip the slow reviver. */
const LONG_INTEGER = /\d{16}/;

export function parseExact(text: string) {
  if (!LONG_INTEGER.test(text)) return JSON.parse(text);
  return source.parse(text, (_, value, context) => {
    const digits = context?.source ?? "";
    return /^-?\d+$/.test(digits) && !Number.isSafeInteger(value) ? BigInt(digits) : value;
  });
}

export const stringifyExact = (document: unknown) =>
  JSON.stringify(document, (_, value) => (typeof value === "bigint" ? source.rawJSON(`${value}`) : value));
